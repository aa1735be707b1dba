//! TLS configuration of the HTTP server.
//!
//! *Invariants:* a key that does not match the certificate is rejected. No cipher suite or curve is used that the file
//! rules out.
//!
//! *Not here:* the certificates of clients (`client_auth`).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use sha2::{Digest, Sha256};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::pki_types::CertificateDer;

use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{NamedGroup, ServerConfig, SupportedProtocolVersion};

use super::client_auth;
use super::restrictions::{Guard, Restrictions};
use super::tls_section::TlsServer;
use metrolith_env::tls::pem;
use metrolith_raft::peers::tls::Validity;

/// Cipher suites that Prometheus knows and that no list changes: those of TLS 1.3, and old ones that are never offered.
const FIXED_SUITES: [&str; 11] = [
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
];

#[derive(Clone)]
pub(super) struct ServerTls {
    pub(super) acceptor: TlsAcceptor,
    /// Digest of the certificate, key and CA files.
    pub(super) digest: [u8; 32],
    pub(super) validity: Option<Validity>,
    /// Every client must show a certificate.
    pub(super) requires_certificates: bool,
    guards: BTreeMap<Guard, bool>,
}

impl ServerTls {
    /// Whether a server with these settings has all the guards of TLS that are in force.
    pub(super) fn upholds(tls: Option<&Self>, in_force: &Restrictions) -> bool {
        let has = |guard| tls.is_some_and(|tls| tls.guards.get(&guard) == Some(&true));
        let guards = [Guard::Tls, Guard::ClientCertificates, Guard::ClientNames];
        guards.into_iter().all(|guard| has(guard) || !in_force.has(guard))
    }

    /// Rejects unknown names, also in a section that leaves TLS off.
    pub(super) fn check_algorithms(tls: &TlsServer) -> Result<(), String> {
        provider(tls).map_err(|e| format!("tls_server_config.{e}")).and(versions(tls)).map(drop)
    }

    /// Reads the certificates and key, resolving paths relative to `dir`.
    pub(super) fn read(tls: &TlsServer, dir: &Path, http2: bool) -> Result<Self, String> {
        let mut digest = Sha256::new();
        // As in Prometheus, a file takes precedence over the inline text.
        let mut read = |key: &str, file: &Path, inline: &str| {
            if file.as_os_str().is_empty() {
                return Ok((!inline.is_empty()).then(|| inline.as_bytes().to_vec()));
            }
            let file = dir.join(file);
            let pem = std::fs::read(&file).map_err(|e| format!("tls_server_config.{key}: {}: {e}", file.display()))?;
            digest.update(&pem);
            Ok::<_, String>(Some(pem))
        };
        let certificate =
            read("cert_file", &tls.cert_file, &tls.cert)?.ok_or("tls_server_config: set cert_file or cert")?;
        let key = read("key_file", &tls.key_file, &tls.key)?.ok_or("tls_server_config: set key_file or key")?;
        let ca = read("client_ca_file", &tls.client_ca_file, &tls.client_ca)?;
        let ca = ca.map(|pem| certificates("client_ca_file", &pem)).transpose()?;
        let chain = certificates("cert_file", &certificate)?;
        let validity = Validity::of_chain(&chain);
        let in_section = |e| format!("tls_server_config.{e}");
        let provider = Arc::new(provider(tls).map_err(in_section)?);
        let identity = pem::identity(chain, &key, &provider).map_err(|e| in_section(format!("key_file: {e}")))?;
        let verifier = client_auth::verifier(tls, ca, &provider).map_err(in_section)?;
        let requires_certificates = verifier.client_auth_mandatory();
        let server = ServerConfig::builder_with_provider(provider).with_protocol_versions(&versions(tls)?);
        let server = server.map_err(|e| format!("tls_server_config: {e}: allow more cipher_suites or versions"))?;
        let mut server = server.with_client_cert_verifier(verifier).with_cert_resolver(Arc::new(identity));
        server.alpn_protocols =
            if http2 { vec![b"h2".to_vec(), b"http/1.1".to_vec()] } else { vec![b"http/1.1".to_vec()] };
        Ok(Self {
            acceptor: Arc::new(server).into(),
            digest: digest.finalize().into(),
            validity,
            requires_certificates,
            guards: tls.guards(),
        })
    }
}

/// The algorithms that `cipher_suites` and `curve_preferences` allow. An empty list allows all.
fn provider(tls: &TlsServer) -> Result<CryptoProvider, String> {
    let mut provider = aws_lc_rs::default_provider();
    let mut suites = Vec::new();
    for name in tls.cipher_suites.iter().filter(|name| !FIXED_SUITES.contains(&name.as_str())) {
        let suite = provider.cipher_suites.iter().find(|suite| suite.suite().as_str() == Some(name));
        suites.push(*suite.ok_or_else(|| format!("cipher_suites: {name:?} is unknown"))?);
    }
    provider
        .cipher_suites
        .retain(|suite| tls.cipher_suites.is_empty() || suite.tls13().is_some() || suites.contains(suite));
    let curve = |name: &String| match name.as_str() {
        "CurveP256" => Ok(NamedGroup::secp256r1),
        "CurveP384" => Ok(NamedGroup::secp384r1),
        "CurveP521" => Ok(NamedGroup::secp521r1),
        "X25519" => Ok(NamedGroup::X25519),
        "X25519MLKEM768" => Ok(NamedGroup::X25519MLKEM768),
        _ => Err(format!("curve_preferences: {name:?} is unknown")),
    };
    let curves = tls.curve_preferences.iter().map(curve).collect::<Result<Vec<_>, _>>()?;
    provider.kx_groups.retain(|group| curves.is_empty() || curves.contains(&group.name()));
    if provider.kx_groups.is_empty() {
        return Err("curve_preferences: CurveP521 is not supported: add X25519, CurveP256 or CurveP384".to_owned());
    }
    Ok(provider)
}

fn certificates(setting: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    pem::certificates(pem).map_err(|e| format!("tls_server_config.{setting}: {e}"))
}

/// The TLS versions from `min_version` to `max_version`. Versions before 1.2 are insecure and are treated as 1.2.
fn versions(tls: &TlsServer) -> Result<Vec<&'static SupportedProtocolVersion>, String> {
    let minor_version = |setting: &str, text: &str, default: u8| match text {
        "" => Ok(default),
        "TLS10" | "TLS11" | "TLS12" => Ok(2),
        "TLS13" => Ok(3),
        _ => Err(format!("tls_server_config.{setting}: expected TLS12 or TLS13, got {text:?}")),
    };
    let (min, max) =
        (minor_version("min_version", &tls.min_version, 2)?, minor_version("max_version", &tls.max_version, 3)?);
    let versions = [(2, &TLS12), (3, &TLS13)].into_iter().filter(|(n, _)| (min..=max).contains(n));
    let versions: Vec<_> = versions.map(|(_, version)| version).collect();
    if versions.is_empty() {
        Err("tls_server_config: min_version is above max_version".to_owned())
    } else {
        Ok(versions)
    }
}
