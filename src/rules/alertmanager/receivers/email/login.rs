//! Logs in to a mail server with PLAIN, LOGIN or CRAM-MD5. lettre's own login lacks the last, and `auth_identity`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lettre::transport::smtp::authentication::Mechanism;
use lettre::transport::smtp::extension::Extension;
use md5::{Digest, Md5};

use super::super::secret;
use super::session::{Failure, Session};
use super::settings::SmtpGlobals;

/// Returns false if the server offers no method that fits the settings. Adds what must not be shown to `secrets`.
pub(super) async fn log_in(
    session: &mut Session,
    settings: &SmtpGlobals,
    secrets: &mut Vec<String>,
) -> Result<bool, Failure> {
    let SmtpGlobals { identity, username, hello, .. } = settings;
    let [has_plain, has_login] =
        [Mechanism::Plain, Mechanism::Login].map(|m| session.supports(Extension::Authentication(m)));
    if let Some(source) = settings.password.as_ref().filter(|_| has_plain || has_login) {
        let password = secret::read(source).await.map_err(Failure::retry)?;
        let proof =
            STANDARD.encode(if has_plain { format!("{identity}\0{username}\0{password}") } else { password.clone() });
        secrets.extend([proof.clone(), password]);
        let lines = match has_plain {
            true => vec![format!("AUTH PLAIN {proof}")],
            false => vec!["AUTH LOGIN".to_owned(), STANDARD.encode(&**username), proof],
        };
        for line in &lines {
            session.command("AUTH", line).await?;
        }
        return Ok(true);
    }
    let Some(source) = &settings.secret else { return Ok(false) };
    // lettre has dropped the methods that it does not know from the first reply.
    if !session.command("EHLO", &format!("EHLO {hello}")).await?.message().any(|line| line.contains("CRAM-MD5")) {
        return Ok(false);
    }
    let key = secret::read(source).await.map_err(Failure::retry)?;
    let challenge = STANDARD.decode(session.command("AUTH", "AUTH CRAM-MD5").await?.first_word().unwrap_or_default());
    let challenge = challenge.map_err(|error| Failure::retry(format!("AUTH: invalid challenge: {error}")))?;
    let proof = STANDARD.encode(format!("{username} {:032x}", hmac_md5(key.as_bytes(), &challenge)));
    secrets.extend([proof.clone(), key]);
    session.command("AUTH", &proof).await.map(|_| true)
}

/// RFC 2104.
fn hmac_md5(key: &[u8], message: &[u8]) -> u128 {
    const BLOCK_BYTES: usize = 64;
    let mut key = if key.len() > BLOCK_BYTES { Md5::digest(key).to_vec() } else { key.to_vec() };
    key.resize(BLOCK_BYTES, 0);
    let hash = |pad: u8, text: &[u8]| Md5::digest([&key.iter().map(|b| b ^ pad).collect::<Vec<_>>(), text].concat());
    u128::from_be_bytes(hash(0x5c, &hash(0x36, message)).into())
}
