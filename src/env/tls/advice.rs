//! Says why a certificate was refused and what to change, for peers, the HTTP server and the HTTP client.
//!
//! *Invariants:* a description omits the current time, so a repeated failure compares equal.

use tokio_rustls::rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

/// What is wrong, unless the library's own text says it well, and what to change.
type Advice = (Option<&'static str>, &'static str);

const INSPECT: &str = "check the certificate with `openssl verify -x509_strict`, and issue it again";

/// The error in an operator's words, with its remedy.
pub fn describe_error(error: &Error) -> String {
    match (advice(error), error) {
        (Some((Some(fault), remedy)), _) => format!("{fault}: {remedy}"),
        (Some((None, remedy)), Error::InvalidCertificate(invalid)) => format!("{invalid}: {remedy}"),
        (_, Error::InvalidMessage(InvalidMessage::InvalidContentType)) => "the other side speaks no TLS".to_owned(),
        _ => error.to_string(),
    }
}

/// What to change, if the error is about a certificate.
pub fn remedy(error: &Error) -> Option<&'static str> {
    advice(error).map(|(_, remedy)| remedy)
}

fn advice(error: &Error) -> Option<Advice> {
    let (fault, remedy) = match error {
        Error::InvalidCertificate(invalid) => return Some(for_certificate(invalid)),
        Error::InconsistentKeys(_) => {
            ("the key does not match the certificate", "use the key for which the certificate was issued")
        }
        Error::NoCertificatesPresented => ("the client sent no certificate", "give it a certificate and its key"),
        Error::AlertReceived(AlertDescription::UnknownCA) => {
            ("the other side does not trust this node's CA", "add this node's CA to those that the other side trusts")
        }
        Error::AlertReceived(AlertDescription::CertificateExpired) => (
            "the other side finds this node's certificate expired or not valid yet",
            "renew this node's certificate, or correct the clocks",
        ),
        Error::AlertReceived(
            AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnsupportedCertificate,
        ) => ("the other side refuses this node's certificate", "read the reason in the log of the other side"),
        _ => return None,
    };
    Some((Some(fault), remedy))
}

fn for_certificate(error: &CertificateError) -> Advice {
    match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            (Some("the certificate has expired"), "renew it")
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            (Some("the certificate is not valid yet"), "check the clocks of this machine and of the issuer")
        }
        CertificateError::UnknownIssuer => (
            Some("the certificate is not signed by a CA in ca_file"),
            "add its CA to ca_file, or append the intermediate certificates to the certificate's file",
        ),
        CertificateError::BadSignature => (
            Some("the certificate's signature cannot be verified"),
            "if the CA was created anew, issue the certificate again. An RSA key needs at least 2048 bits",
        ),
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => (
            Some("the certificate is signed with an unsupported algorithm, such as SHA-1"),
            "issue it with SHA-256, from a CA with an RSA or P-256 key",
        ),
        CertificateError::NotValidForNameContext { .. } => {
            (None, "issue it with that name in subjectAltName, or set server_name to a name that it has")
        }
        CertificateError::InvalidPurposeContext { .. } => {
            (None, "issue it with extendedKeyUsage=serverAuth,clientAuth")
        }
        CertificateError::BadEncoding => (Some("the certificate is malformed"), INSPECT),
        CertificateError::Other(other) => other.0.downcast_ref::<webpki::Error>().map_or((None, INSPECT), for_webpki),
        _ => (None, INSPECT),
    }
}

/// The errors for which rustls has no variant.
fn for_webpki(error: &webpki::Error) -> Advice {
    let (fault, remedy) = match error {
        webpki::Error::CaUsedAsEndEntity => (
            "the certificate is marked as a CA, as `openssl req -x509` does by default",
            "issue it with `-addext basicConstraints=CA:FALSE`",
        ),
        webpki::Error::UnsupportedCertVersion => (
            "the certificate has no extensions (X.509 version 1)",
            "issue it with a subjectAltName. `openssl x509 -req` needs -extfile or -copy_extensions for that",
        ),
        webpki::Error::EndEntityUsedAsCa => {
            ("the certificate's issuer is not a CA", "issue it from a certificate with basicConstraints=CA:TRUE")
        }
        webpki::Error::UnsupportedCriticalExtension => {
            ("the certificate has an unknown critical extension", "issue it without that extension")
        }
        webpki::Error::NameConstraintViolation | webpki::Error::PathLenConstraintViolated => {
            ("the nameConstraints or the pathlen of a CA forbid this certificate", "issue it from another CA")
        }
        _ => return (None, INSPECT),
    };
    (Some(fault), remedy)
}
