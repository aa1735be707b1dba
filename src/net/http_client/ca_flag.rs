//! Verifies the chain of a server's certificate that is marked as a CA, as `openssl req -x509 -CA` leaves it.
//!
//! Go ignores that flag, and webpki refuses it before it looks for a chain. So webpki gets a copy with the flag cleared.
//!
//! *Invariants:* every other check of webpki applies, and the signature is verified over the original bytes. The copy
//! differs in one byte: if that was not the flag, webpki refuses it again.

use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm, UnixTime,
};
use tokio_rustls::rustls::server::ParsedCertificate;

/// In DER.
const BASIC_CONSTRAINTS: &[u8] = &[0x06, 0x03, 0x55, 0x1d, 0x13];
const TRUE: &[u8] = &[0x01, 0x01, 0xff];

pub(super) fn is_signed_despite_ca_flag(
    original: &[u8],
    roots: &RootCertStore,
    intermediates: &[CertificateDer<'_>],
    now: UnixTime,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
) -> bool {
    let Some(copy) = &without_flag(original) else { return false };
    let wrapped = Vec::from_iter(algorithms.iter().map(|&inner| OverOriginal { inner, copy, original }));
    let algorithms = Vec::from_iter(wrapped.iter().map(|algorithm| algorithm as &dyn SignatureVerificationAlgorithm));
    ParsedCertificate::try_from(copy)
        .and_then(|parsed| verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, &algorithms))
        .is_ok()
}

fn without_flag(certificate: &[u8]) -> Option<CertificateDer<'static>> {
    let after_flag = (0..certificate.len()).find_map(|at| {
        let extension = certificate[at..].strip_prefix(BASIC_CONSTRAINTS)?;
        // It may be critical. Its value is a sequence in an octet string.
        let [0x04, _, 0x30, _, value @ ..] = extension.strip_prefix(TRUE).unwrap_or(extension) else { return None };
        value.strip_prefix(TRUE)
    })?;
    let mut copy = certificate.to_vec();
    copy[certificate.len() - after_flag.len() - 1] = 0;
    Some(copy.into())
}

#[derive(Debug)]
struct OverOriginal<'a> {
    inner: &'a dyn SignatureVerificationAlgorithm,
    copy: &'a [u8],
    original: &'a [u8],
}

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        // By address, so that an intermediate is always verified as it is.
        let start = message.first().and_then(|first| self.copy.element_offset(first));
        let signed = start.and_then(|start| self.original.get(start..start + message.len()));
        self.inner.verify_signature(key, signed.unwrap_or(message), signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.signature_alg_id()
    }
}
