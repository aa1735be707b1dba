//! Reads certificates and keys, for peers, the HTTP server and the HTTP client.
//!
//! *Invariants:* errors quote no content. Those of the parser may hold a line of a key.

use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

/// Returns at least one certificate.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    let all = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
    all.ok().filter(|all| !all.is_empty()).ok_or("expected complete PEM certificates")
}

pub fn key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, &'static str> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| "expected a complete, unencrypted PEM key")
}

/// Unlike rustls' own check of the key, this one reads X.509 version 1, which older releases of `openssl x509` write.
pub fn identity(
    chain: Vec<CertificateDer<'static>>,
    key_pem: &[u8],
    provider: &CryptoProvider,
) -> Result<SingleCertAndKey, String> {
    let key = provider.key_provider.load_private_key(key(key_pem)?).map_err(|e| e.to_string())?;
    let leaf = webpki::anchor_from_trusted_cert(&chain[0]).map_err(|e| format!("its certificate is invalid: {e}"))?;
    // webpki strips the outer tag and length.
    if !key.public_key().is_some_and(|public| public.ends_with(&leaf.subject_public_key_info)) {
        return Err("the key does not match the certificate".to_owned());
    }
    Ok(CertifiedKey::new(chain, key).into())
}
