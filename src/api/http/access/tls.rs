//! TLS configuration of the HTTP server.
//!
//! *Invariants:* a key that does not match the certificate is rejected, and so is a client CA without effect.

use std::path::Path;
use std::sync::Arc;

use sha2::{Digest, Sha256};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{RootCertStore, ServerConfig, SupportedProtocolVersion};

use super::file::TlsServer;

#[derive(Clone)]
pub(super) struct ServerTls {
    pub(super) acceptor: TlsAcceptor,
    /// Digest of the certificate, key and CA files.
    pub(super) digest: [u8; 32],
    verifies_clients: bool,
}

impl ServerTls {
    /// Why the section `next` must not replace these settings on a running node, if it merely omits a protection.
    pub(super) fn objection_to(&self, next: Option<&TlsServer>) -> Option<&'static str> {
        match next {
            None => Some("tls_server_config is missing, so the previous one stays: restart the node to turn off TLS"),
            Some(next) if self.verifies_clients && next.client_auth_type.is_empty() => Some(
                "client_auth_type is missing, so the previous tls_server_config stays: set it to NoClientCert to admit \
                 clients without a certificate",
            ),
            Some(_) => None,
        }
    }

    /// Reads the certificates and key, resolving paths relative to `dir`.
    pub(super) fn read(tls: &TlsServer, dir: &Path, http2: bool) -> Result<Self, String> {
        let mut digest = Sha256::new();
        let mut read = |key: &str, file: &Path| {
            let file = dir.join(file);
            let pem = std::fs::read(&file).map_err(|e| format!("tls_server_config.{key}: {}: {e}", file.display()))?;
            digest.update(&pem);
            Ok::<_, String>(pem)
        };
        let (certificate, key) = (read("cert_file", &tls.cert_file)?, read("key_file", &tls.key_file)?);
        let chain = certificates("cert_file", &certificate)?;
        let key = PrivateKeyDer::from_pem_slice(&key).map_err(|e| format!("tls_server_config.key_file: {e}"))?;
        let provider = Arc::new(aws_lc_rs::default_provider());
        let verifier = match (tls.client_auth_type.as_str(), tls.client_ca_file.as_os_str().is_empty()) {
            ("" | "NoClientCert", true) => WebPkiClientVerifier::no_client_auth(),
            ("" | "NoClientCert", false) => {
                let advice = "set client_auth_type to RequireAndVerifyClientCert, or remove client_ca_file";
                return Err(format!("tls_server_config.client_ca_file: no client would be verified: {advice}"));
            }
            (kind @ ("RequireAndVerifyClientCert" | "VerifyClientCertIfGiven"), false) => {
                let mut roots = RootCertStore::empty();
                for root in certificates("client_ca_file", &read("client_ca_file", &tls.client_ca_file)?)? {
                    roots.add(root).map_err(|e| format!("tls_server_config.client_ca_file: {e}"))?;
                }
                let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider));
                let builder = if kind == "VerifyClientCertIfGiven" { builder.allow_unauthenticated() } else { builder };
                builder.build().map_err(|e| format!("tls_server_config.client_ca_file: {e}"))?
            }
            (_, true) => {
                return Err("tls_server_config.client_ca_file: required to verify client certificates".to_owned());
            }
            (kind, false) => {
                let known = "NoClientCert, VerifyClientCertIfGiven or RequireAndVerifyClientCert";
                return Err(format!("tls_server_config.client_auth_type: expected {known}, got {kind:?}"));
            }
        };
        let verifies_clients = verifier.offer_client_auth();
        let invalid = |e| format!("tls_server_config: {e}");
        let server = ServerConfig::builder_with_provider(provider).with_protocol_versions(&versions(tls)?);
        let server = server.map_err(invalid)?.with_client_cert_verifier(verifier).with_single_cert(chain, key);
        let mut server = server.map_err(invalid)?;
        server.alpn_protocols =
            if http2 { vec![b"h2".to_vec(), b"http/1.1".to_vec()] } else { vec![b"http/1.1".to_vec()] };
        Ok(Self { acceptor: Arc::new(server).into(), digest: digest.finalize().into(), verifies_clients })
    }
}

fn certificates(setting: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match all {
        Ok(all) if !all.is_empty() => Ok(all),
        Ok(_) => Err(format!("tls_server_config.{setting}: the file contains no certificate")),
        Err(e) => Err(format!("tls_server_config.{setting}: {e}")),
    }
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
