//! Turns a `tls_config` into configurations of rustls.
//!
//! *Invariants:* only complete PEM is loaded, and only a key that matches its certificate. Errors quote no content.
//!
//! *Not here:* when files are read (`transport`), which servers are trusted (`verifier`).

use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;

use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::version::{TLS12, TLS13};

use super::verifier::{Trust, Verifier};
use metrolith_config::http::{TlsConfig, TlsVersion};
use metrolith_env::tls::pem;

/// The ALPN ids.
pub(super) const HTTP_2: &[u8] = b"h2";
const HTTP_1: &[u8] = b"http/1.1";

#[derive(PartialEq)]
struct Pem {
    /// The setting, with its path if it is a file.
    source: String,
    content: Vec<u8>,
}

impl Pem {
    fn read(setting: &str, inline: &str, file: &Option<PathBuf>) -> Result<Option<Self>, String> {
        let Some(file) = file else {
            return Ok((!inline.is_empty()).then(|| Self { source: setting.to_owned(), content: inline.into() }));
        };
        let content = std::fs::read(file).map_err(|e| format!("{setting}_file: read {}: {e}", file.display()))?;
        Ok(Some(Self { source: format!("{setting}_file {}", file.display()), content }))
    }

    fn invalid(&self, reason: impl Display) -> String {
        format!("{}: {reason}", self.source)
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        pem::certificates(&self.content).map_err(|e| self.invalid(e))
    }
}

/// The certificates and the key of a `tls_config` at one time.
#[derive(PartialEq)]
pub(super) struct TlsPems {
    ca: Option<Pem>,
    cert_and_key: Option<(Pem, Pem)>,
}

impl TlsPems {
    /// Blocks while it reads files.
    pub(super) fn read(config: &TlsConfig) -> Result<Self, String> {
        let ca = Pem::read("ca", &config.ca, &config.ca_file)?;
        if config.has_half_a_pair() {
            return Ok(Self { ca, cert_and_key: None });
        }
        let cert = Pem::read("cert", &config.cert, &config.cert_file)?;
        Ok(Self { ca, cert_and_key: cert.zip(Pem::read("key", &config.key.0, &config.key_file)?) })
    }
}

pub(super) struct Tls {
    pub to_server: TlsConnector,
    /// For proxies and mail servers.
    pub without_alpn: TlsConnector,
    pub server_name: Option<ServerName<'static>>,
}

impl Tls {
    pub(super) fn new(config: &TlsConfig, pems: &TlsPems, enable_http2: bool) -> Result<Self, String> {
        let trust = match &pems.ca {
            _ if config.insecure_skip_verify => Trust::Anyone,
            Some(ca) => Trust::only(ca.certificates()?).map_err(|e| ca.invalid(e))?,
            None => Trust::System,
        };
        let provider = Arc::new(aws_lc_rs::default_provider());
        let verifier = Arc::new(Verifier { trust, algorithms: provider.signature_verification_algorithms });
        let versions =
            [config.allows(TlsVersion::Tls13).then_some(&TLS13), config.allows(TlsVersion::Tls12).then_some(&TLS12)];
        let versions: Vec<_> = versions.into_iter().flatten().collect();
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&versions);
        let builder = builder.map_err(|e| e.to_string())?.dangerous().with_custom_certificate_verifier(verifier);
        let without_alpn = match &pems.cert_and_key {
            Some((cert, key)) => {
                let identity = pem::identity(cert.certificates()?, &key.content, &provider);
                let identity =
                    identity.map_err(|e| key.invalid(format!("cannot be used with {}: {e}", cert.source)))?;
                builder.with_client_cert_resolver(Arc::new(identity))
            }
            None => builder.with_no_client_auth(),
        };
        let mut to_server = without_alpn.clone();
        to_server.alpn_protocols = enable_http2.then_some(HTTP_2).into_iter().chain([HTTP_1]).map(Vec::from).collect();
        let name = &config.server_name;
        let server_name = (!name.is_empty()).then(|| ServerName::try_from(name.clone())).transpose();
        let server_name = server_name.map_err(|_| format!("server_name: expected a host name, got {name:?}"))?;
        Ok(Self { to_server: Arc::new(to_server).into(), without_alpn: Arc::new(without_alpn).into(), server_name })
    }
}

/// The TLS of this client, for the commands' client.
pub fn client_config(ca_file: Option<PathBuf>) -> Result<ClientConfig, String> {
    let config = TlsConfig { ca_file, ..TlsConfig::default() };
    Ok(ClientConfig::clone(Tls::new(&config, &TlsPems::read(&config)?, false)?.to_server.config()))
}
