//! Loads a node's certificate, private key and CAs from their files.
//!
//! *Invariants:* only a consistent set is loaded: the key matches the certificate, and the certificate passes this
//! node's own verification.
//!
//! *Not here:* when files are read, connections (`peers::tls`).

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::time_provider::TimeProvider;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{self, ClientConfig, RootCertStore, ServerConfig};

use super::validity::Validity;
use metrolith_config::GrpcTls;
use metrolith_env::Clock;
use metrolith_env::tls::advice::describe_error;
use metrolith_env::tls::pem;
use metrolith_model::error::{HasKind, Kind};

/// The ALPN id of HTTP/2, which third-party clients require.
pub(super) const HTTP_2: &[u8] = b"h2";

/// An invalid TLS setting or file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("setting {setting}, {value}: {reason}")]
pub struct TlsError {
    pub(super) setting: &'static str,
    pub(super) value: String,
    pub(super) reason: String,
}

impl HasKind for TlsError {
    fn kind(&self) -> Kind {
        Kind::Invalid
    }
}

/// The content of a PEM file at the time it was read.
#[derive(PartialEq)]
struct PemFile {
    setting: &'static str,
    path: String,
    pem: Vec<u8>,
}

impl PemFile {
    async fn read(setting: &'static str, path: &str) -> Result<Self, TlsError> {
        let read = tokio::fs::read(path).await;
        let mut file = Self { setting, path: path.to_owned(), pem: Vec::new() };
        let hint = if path.starts_with('/') { "" } else { "; this path is relative to the working directory" };
        file.pem = read.map_err(|e| file.invalid(format!("{e}{hint}")))?;
        Ok(file)
    }

    fn invalid(&self, reason: impl fmt::Display) -> TlsError {
        TlsError { setting: self.setting, value: self.path.clone(), reason: reason.to_string() }
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        pem::certificates(&self.pem).map_err(|e| self.invalid(e))
    }
}

/// The contents of all three files from one reload.
#[derive(PartialEq)]
pub(super) struct TlsFiles {
    certificate: PemFile,
    key: PemFile,
    ca: PemFile,
}

impl TlsFiles {
    pub(super) async fn read(settings: &GrpcTls) -> Result<Self, TlsError> {
        Ok(Self {
            certificate: PemFile::read("grpc_tls.cert_file", &settings.cert_file).await?,
            key: PemFile::read("grpc_tls.key_file", &settings.key_file).await?,
            ca: PemFile::read("grpc_tls.ca_file", &settings.ca_file).await?,
        })
    }
}

/// The TLS configurations for new connections.
#[derive(Clone)]
pub(super) struct Configs {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
}

pub(super) struct TlsKeys {
    pub(super) files: TlsFiles,
    pub(super) configs: Configs,
    pub(super) validity: Option<Validity>,
}

impl TlsKeys {
    /// When the certificate expires, seconds since the Unix epoch.
    pub(super) fn expires(&self) -> i64 {
        self.validity.map_or(i64::MAX, |validity| validity.until_s)
    }

    /// Validates the files and builds the configurations. The certificate must be valid for `name`.
    pub(super) fn new(files: TlsFiles, name: &ServerName<'_>, clock: &Arc<dyn Clock>) -> Result<Self, TlsError> {
        let (certificate, ca) = (&files.certificate, &files.ca);
        let chain = certificate.certificates()?;
        let key = pem::key(&files.key.pem).map_err(|e| files.key.invalid(e))?;
        let mut roots = RootCertStore::empty();
        for root in ca.certificates()? {
            roots.add(root).map_err(|e| ca.invalid(describe_error(&e)))?;
        }
        let (provider, roots) = (Arc::new(aws_lc_rs::default_provider()), Arc::new(roots));
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let verifier = verifier.build().map_err(|e| ca.invalid(e))?;
        let validity = Validity::of_chain(&chain);
        verify_own_certificate(&chain, &*verifier, &roots, name, clock)
            .map_err(|e| certificate.invalid(describe_error(&e)))?;

        let time = Arc::new(TlsClock(Arc::clone(clock)));
        let invalid = |e: rustls::Error| files.key.invalid(describe_error(&e));
        let server = ServerConfig::builder_with_details(Arc::clone(&provider), Arc::clone(&time) as _);
        let server = server.with_protocol_versions(&[&TLS13]).map_err(invalid)?.with_client_cert_verifier(verifier);
        let mut server = server.with_single_cert(chain.clone(), key.clone_key()).map_err(invalid)?;
        // Disable session resumption, which would skip certificate verification.
        server.send_tls13_tickets = 0;
        server.alpn_protocols = vec![HTTP_2.to_vec()];
        let client = ClientConfig::builder_with_details(provider, time);
        let client = client.with_protocol_versions(&[&TLS13]).map_err(invalid)?.with_root_certificates(roots);
        let mut client = client.with_client_auth_cert(chain, key).map_err(invalid)?;
        client.alpn_protocols = vec![HTTP_2.to_vec()];
        let configs = Configs { client: Arc::new(client), server: Arc::new(server) };
        Ok(Self { files, configs, validity })
    }
}

/// Verifies this node's certificate as its peers will, as a client's and as a server's.
fn verify_own_certificate(
    chain: &[CertificateDer<'_>],
    verifier: &dyn ClientCertVerifier,
    roots: &RootCertStore,
    name: &ServerName<'_>,
    clock: &Arc<dyn Clock>,
) -> Result<(), rustls::Error> {
    let (own, intermediates) = (&chain[0], &chain[1..]);
    verifier.verify_client_cert(own, intermediates, now(clock))?;
    let parsed = ParsedCertificate::try_from(own)?;
    let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now(clock), algorithms)?;
    verify_name(own, name)
}

/// Checks that an already verified certificate is valid for `name`.
pub(super) fn verify_name(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), rustls::Error> {
    verify_server_name(&ParsedCertificate::try_from(certificate)?, name)
}

/// Gives rustls the node's clock, against which it checks the validity periods of certificates.
struct TlsClock(Arc<dyn Clock>);

impl TimeProvider for TlsClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(now(&self.0))
    }
}

impl fmt::Debug for TlsClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Time")
    }
}

fn now(clock: &Arc<dyn Clock>) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(clock.now_ms().max(0).unsigned_abs()))
}

#[cfg(test)]
mod tests {
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;
    use metrolith_env::SystemClock;

    #[test]
    fn a_certificate_must_be_valid_for_both_ends_of_a_connection() {
        let (clock, key): (Arc<dyn Clock>, _) = (Arc::new(SystemClock::new()), KeyPair::generate().unwrap());
        let file = |pem: String| PemFile { setting: "file", path: String::new(), pem: pem.into_bytes() };
        let loads = |usages| {
            let mut params = CertificateParams::new(["node".to_owned()]).unwrap();
            params.extended_key_usages = usages;
            let pem = params.self_signed(&key).unwrap().pem();
            let files = TlsFiles { certificate: file(pem.clone()), key: file(key.serialize_pem()), ca: file(pem) };
            TlsKeys::new(files, &ServerName::try_from("node").unwrap(), &clock).is_ok()
        };
        let usages = [vec![], vec![ClientAuth, ServerAuth], vec![ClientAuth], vec![ServerAuth]];
        assert_eq!(usages.map(loads), [true, true, false, false]);
    }

    #[tokio::test]
    async fn a_missing_relative_file_says_where_it_was_sought() {
        let error = PemFile::read("cert_file", "missing.crt").await.err().unwrap();
        assert!(error.reason.contains("working directory"), "{error}");
    }

    #[test]
    fn a_refusal_says_what_to_change() {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let (key, other) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
        let file = |pem: String| PemFile { setting: "file", path: String::new(), pem: pem.into_bytes() };
        let named = |name: &str| CertificateParams::new([name.to_owned()]).unwrap();
        let (mut marked, mut for_servers) = (named("node"), named("node"));
        marked.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        for_servers.extended_key_usages = vec![ServerAuth];
        let name = ServerName::try_from("node").unwrap();
        for (params, own_key, ca_key, expected) in [
            (marked, &key, &key, "basicConstraints=CA:FALSE"),
            (for_servers, &key, &key, "extendedKeyUsage=serverAuth,clientAuth"),
            (named("another"), &key, &key, "that name in subjectAltName"),
            (named("node"), &other, &key, "the key does not match"),
            (named("node"), &key, &other, "if the CA was created anew"),
        ] {
            let [certificate, ca] = [&key, ca_key].map(|key| file(params.self_signed(key).unwrap().pem()));
            let files = TlsFiles { certificate, key: file(own_key.serialize_pem()), ca };
            let error = TlsKeys::new(files, &name, &clock).err().unwrap();
            assert!(error.reason.contains(expected), "{expected}: {error}");
        }
    }
}
