//! Verifies the certificates of servers.
//!
//! As in Go, a certificate that is itself among the configured ones is trusted. rustls alone refuses the self-signed
//! certificates of `openssl req -x509`, because they are marked as CAs.
//!
//! *Invariants:* only [`Trust::Anyone`] skips the checks of name, validity period and possession of the key.
//!
//! *Not here:* reading certificates (`tls`).

use std::sync::{Arc, LazyLock};

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms, aws_lc_rs};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use super::ca_flag::is_signed_despite_ca_flag;

/// Loaded at its first use, so that plain HTTP works on a system without CA certificates.
static SYSTEM: LazyLock<Result<rustls_platform_verifier::Verifier, Error>> =
    LazyLock::new(|| rustls_platform_verifier::Verifier::new(Arc::new(aws_lc_rs::default_provider())));

#[derive(Debug)]
pub(super) enum Trust {
    Anyone,
    System,
    /// These certificates, and those that they sign.
    Only {
        certificates: Vec<CertificateDer<'static>>,
        roots: RootCertStore,
    },
}

impl Trust {
    pub(super) fn only(certificates: Vec<CertificateDer<'static>>) -> Result<Self, Error> {
        let mut roots = RootCertStore::empty();
        certificates.iter().try_for_each(|certificate| roots.add(certificate.clone()))?;
        Ok(Self::Only { certificates, roots })
    }
}

#[derive(Debug)]
pub(super) struct Verifier {
    pub trust: Trust,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match &self.trust {
            Trust::Anyone => Ok(ServerCertVerified::assertion()),
            Trust::System => {
                SYSTEM.as_ref().map_err(Error::clone)?.verify_server_cert(leaf, intermediates, name, ocsp, now)
            }
            Trust::Only { certificates, roots } => {
                let (parsed, algorithms) = (ParsedCertificate::try_from(leaf)?, self.algorithms.all);
                let is_signed = || is_signed_despite_ca_flag(leaf, roots, intermediates, now, algorithms);
                match verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, algorithms) {
                    Err(e) if !lacks_only_a_chain(&e) => Err(e),
                    Err(_) if !certificates.contains(leaf) && !is_signed() => {
                        Err(CertificateError::UnknownIssuer.into())
                    }
                    _ => verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion()),
                }
            }
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.trust {
            // The check would refuse certificates that rustls cannot parse, such as those of X.509 version 1.
            Trust::Anyone => Ok(HandshakeSignatureValid::assertion()),
            _ => crypto::verify_tls12_signature(message, leaf, signature, &self.algorithms),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.trust {
            Trust::Anyone => Ok(HandshakeSignatureValid::assertion()),
            _ => crypto::verify_tls13_signature(message, leaf, signature, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// webpki reports these errors only after it has checked the validity period. A test holds it to that order.
fn lacks_only_a_chain(error: &Error) -> bool {
    match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => true,
        Error::InvalidCertificate(CertificateError::Other(other)) => {
            matches!(other.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity))
        }
        _ => false,
    }
}
