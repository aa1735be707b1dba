//! Mutual TLS from a shared secret. Each secret yields one Ed25519 key, which both ends present as a raw public key
//! (RFC 7250).
//!
//! *Invariants:* a node presents the key of the file's first secret, and accepts those of all. No secret is sent or
//! logged. The derivation never changes, because nodes of two releases must arrive at the same key.
//!
//! *Not here:* when the file is read, connections (`peers::tls`).

use std::sync::Arc;

use aws_lc_rs::hmac;
use aws_lc_rs::signature::Ed25519KeyPair;
use tokio_rustls::rustls::client::AlwaysResolvesClientRawPublicKeys;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::AlwaysResolvesServerRawPublicKeys;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
};

use super::keys::{Configs, HTTP_2, TlsError};

/// The name that a client asks for, so that a server which also has certificates presents its secret's key.
pub(super) const SERVER_NAME: &str = "cluster-secret.invalid";
/// Anybody who connects sees the public key, and can try secrets against it at leisure.
const MIN_CHARACTERS: usize = 32;
const DERIVATION_LABEL: &[u8] = b"metrolith node key 1";
const ADVICE: &str = "create one with `openssl rand -hex 32`, and give all nodes the same";

pub(super) struct SecretKeys {
    pub(super) secrets: Vec<Vec<u8>>,
    pub(super) configs: Configs,
}

impl SecretKeys {
    pub(super) async fn read(path: &str) -> Result<Self, TlsError> {
        let invalid = |reason| TlsError { setting: "cluster_secret_file", value: path.to_owned(), reason };
        let text = tokio::fs::read_to_string(path).await.map_err(|e| invalid(format!("{e}: {ADVICE}")))?;
        Self::of(parse(&text).map_err(invalid)?).map_err(invalid)
    }

    /// The keys of a secret that no other process knows.
    pub(super) fn unshared() -> Result<Self, String> {
        let mut secret = vec![0; MIN_CHARACTERS];
        aws_lc_rs::rand::fill(&mut secret).map_err(|e| format!("generate a secret: {e}"))?;
        Self::of(vec![secret])
    }

    fn of(secrets: Vec<Vec<u8>>) -> Result<Self, String> {
        let provider = Arc::new(crypto::aws_lc_rs::default_provider());
        let keys = secrets.iter().map(|secret| derive_key(secret, &provider)).collect::<Result<Vec<_>, _>>()?;
        let own = Arc::clone(keys.first().ok_or_else(|| format!("the file has no secret: {ADVICE}"))?);
        let accepted = keys.iter().flat_map(|key| key.cert.clone()).collect();
        let verifier = Arc::new(KnownKeys { accepted, algorithms: provider.signature_verification_algorithms });

        let server = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&[&TLS13]);
        let server = server.map_err(|e| e.to_string())?.with_client_cert_verifier(Arc::clone(&verifier) as _);
        let mut server = server.with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(&own))));
        // A resumed session would skip the check of the key.
        server.send_tls13_tickets = 0;
        server.alpn_protocols = vec![HTTP_2.to_vec()];
        let client = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
        let client = client.map_err(|e| e.to_string())?.dangerous().with_custom_certificate_verifier(verifier);
        let mut client = client.with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(own)));
        client.alpn_protocols = vec![HTTP_2.to_vec()];
        Ok(Self { secrets, configs: Configs { client: Arc::new(client), server: Arc::new(server) } })
    }
}

/// One secret a line. A comment would pass for a secret that anybody can guess, so it is skipped.
fn parse(text: &str) -> Result<Vec<Vec<u8>>, String> {
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1..);
    let check = |(line, number): (&str, usize)| match line.len() < MIN_CHARACTERS {
        true => Err(format!("line {number}: a secret needs at least {MIN_CHARACTERS} characters: {ADVICE}")),
        false => Ok(line.as_bytes().to_vec()),
    };
    lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')).map(check).collect()
}

fn derive_key(secret: &[u8], provider: &CryptoProvider) -> Result<Arc<CertifiedKey>, String> {
    let failed = |e: &dyn std::fmt::Display| format!("derive a key from the secret: {e}");
    let seed = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), DERIVATION_LABEL);
    let pair = Ed25519KeyPair::from_seed_unchecked(seed.as_ref()).map_err(|e| failed(&e))?;
    let private = PrivateKeyDer::Pkcs8(pair.to_pkcs8v1().map_err(|e| failed(&e))?.as_ref().to_vec().into());
    let key = provider.key_provider.load_private_key(private).map_err(|e| failed(&e))?;
    let public = key.public_key().ok_or_else(|| failed(&"it has no public key"))?.to_vec();
    Ok(Arc::new(CertifiedKey::new(vec![public.into()], key)))
}

/// Accepts the holder of one of these keys, as a client and as a server.
#[derive(Debug)]
struct KnownKeys {
    accepted: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

type Verdict = Result<HandshakeSignatureValid, Error>;

impl KnownKeys {
    fn check(&self, key: &CertificateDer<'_>) -> Result<(), Error> {
        match self.accepted.iter().any(|accepted| accepted.as_ref() == key.as_ref()) {
            true => Ok(()),
            false => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify(&self, message: &[u8], key: &CertificateDer<'_>, signature: &DigitallySignedStruct) -> Verdict {
        crypto::verify_tls13_signature_with_raw_key(message, &key.as_ref().into(), signature, &self.algorithms)
    }
}

fn no_tls12() -> Verdict {
    Err(Error::General("nodes speak only TLS 1.3".to_owned()))
}

impl ServerCertVerifier for KnownKeys {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(key).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(&self, _: &[u8], _: &CertificateDer<'_>, _: &DigitallySignedStruct) -> Verdict {
        no_tls12()
    }

    fn verify_tls13_signature(&self, message: &[u8], key: &CertificateDer<'_>, by: &DigitallySignedStruct) -> Verdict {
        self.verify(message, key, by)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for KnownKeys {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(key).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(&self, _: &[u8], _: &CertificateDer<'_>, _: &DigitallySignedStruct) -> Verdict {
        no_tls12()
    }

    fn verify_tls13_signature(&self, message: &[u8], key: &CertificateDer<'_>, by: &DigitallySignedStruct) -> Verdict {
        self.verify(message, key, by)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "0123456789abcdef0123456789abcdef";

    #[test]
    fn a_file_as_people_save_it_has_the_same_secret() {
        for text in [SECRET.to_owned(), format!("\u{feff}{SECRET} \r\n\r\n"), format!("# of the cluster\n  {SECRET}\n")]
        {
            assert_eq!(parse(&text).unwrap(), [SECRET.as_bytes()], "{text:?}");
        }
        let error = parse(&format!("{SECRET}\nhunter2")).unwrap_err();
        assert!(error.starts_with("line 2: a secret needs") && !error.contains("hunter2"), "{error}");
        assert!(SecretKeys::of(parse("\n").unwrap()).err().unwrap().contains("no secret"));
    }

    #[test]
    fn the_key_of_a_secret_never_changes() {
        let key = derive_key(SECRET.as_bytes(), &crypto::aws_lc_rs::default_provider()).unwrap();
        let hex = String::from_iter(key.cert[0].iter().map(|byte| format!("{byte:02x}")));
        assert_eq!(hex, "302a300506032b6570032100220db7212e2692d6560d563c1fcc5cbe9ae0756b821434c9689f7b98b08cc23a");
    }
}
