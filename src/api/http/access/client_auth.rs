//! Decides which client certificates the HTTP server admits: `client_auth_type`, the CA and `client_allowed_sans`.
//!
//! *Invariants:* a client that shows a certificate must have its key. A restriction that could have no effect is an
//! error.
//!
//! *Not here:* reading files (`tls`), users and tokens (`access`).

use std::sync::Arc;

use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};

use super::alt_names::alt_names;
use super::tls_section::TlsServer;
use metrolith_env::tls::advice::describe_error;

/// Errors begin with the name of a key.
pub(super) fn verifier(
    tls: &TlsServer,
    ca: Option<Vec<CertificateDer<'static>>>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let without_effect = |key| {
        format!("{key}: no client would be verified: set client_auth_type to RequireAndVerifyClientCert, or remove it")
    };
    let allowed_names = tls.client_allowed_sans.clone();
    let (is_required, is_verified) = match tls.client_auth_type.as_str() {
        "" | "NoClientCert" | "RequestClientCert" => (false, false),
        "RequireAnyClientCert" | "RequireClientCert" => (true, false),
        "VerifyClientCertIfGiven" => (false, true),
        "RequireAndVerifyClientCert" => (true, true),
        other => {
            return Err(format!(
                "client_auth_type: expected NoClientCert, RequestClientCert, RequireAnyClientCert, \
                 VerifyClientCertIfGiven or RequireAndVerifyClientCert, got {other:?}"
            ));
        }
    };
    match tls.client_auth_type.as_str() {
        _ if !is_verified && ca.is_some() => return Err(without_effect("client_ca_file")),
        _ if !is_verified && tls.lists_names() => return Err(without_effect("client_allowed_sans")),
        "" | "NoClientCert" => return Ok(WebPkiClientVerifier::no_client_auth()),
        _ => {}
    }
    let chain = is_verified.then(|| chain_verifier(ca, provider)).transpose();
    Ok(Arc::new(ClientAuth {
        // A client without a certificate has none of the names.
        is_required: is_required || allowed_names.is_some(),
        chain: chain.map_err(|e| format!("client_ca_file: {e}"))?,
        allowed_names,
        algorithms: provider.signature_verification_algorithms,
    }))
}

fn chain_verifier(
    ca: Option<Vec<CertificateDer<'static>>>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let mut roots = RootCertStore::empty();
    for root in ca.ok_or("required to verify client certificates. To trust the system's CAs, name their file")? {
        roots.add(root).map_err(|e| describe_error(&e))?;
    }
    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider))
        .build()
        .map_err(|e| e.to_string())
}

#[derive(Debug)]
struct ClientAuth {
    is_required: bool,
    /// `None` accepts any issuer.
    chain: Option<Arc<dyn ClientCertVerifier>>,
    allowed_names: Option<Vec<String>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientCertVerifier for ClientAuth {
    fn client_auth_mandatory(&self) -> bool {
        self.is_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.as_ref().map_or(&[], |chain| chain.root_hint_subjects())
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if let Some(chain) = &self.chain {
            chain.verify_client_cert(leaf, intermediates, now)?;
        }
        match &self.allowed_names {
            Some(allowed) if !alt_names(leaf).iter().any(|name| allowed.contains(name)) => {
                Err(CertificateError::NotValidForName.into())
            }
            _ => Ok(ClientCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, leaf, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, leaf, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Why a handshake failed, if it was for the client's certificate.
pub(super) fn refusal(error: &std::io::Error) -> Option<String> {
    match error.get_ref()?.downcast_ref()? {
        Error::InvalidCertificate(CertificateError::NotValidForName) => {
            Some("the certificate has none of client_allowed_sans".to_owned())
        }
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            Some("the certificate is not signed by a CA in client_ca_file: add its CA there".to_owned())
        }
        e @ (Error::InvalidCertificate(_) | Error::NoCertificatesPresented) => Some(describe_error(e)),
        _ => None,
    }
}
