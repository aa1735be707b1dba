//! Hands a mail to the smarthost.
//!
//! *Invariants:* once the server has taken the mail, it counts as delivered, whatever follows. A recipient who is
//! refused for good does not keep the mail from the others.

use std::time::Duration;

use lettre::transport::smtp::extension::Extension;

use super::super::attempt::{Attempt, Verdict};
use super::compose::Mail;
use super::login::log_in;
use super::session::{Failure, Session};
use super::settings::Email;
use metrolith_net::http_client::{AddressGuard, redact};

const QUIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Other tasks can run between the pieces of a large mail.
const PIECE_BYTES: usize = 4 << 10;

impl Email {
    /// Makes one attempt. The caller limits its time.
    pub(crate) async fn send(&self, mail: &Mail, guard: Option<&AddressGuard>) -> Attempt {
        let mut secrets = Vec::new();
        match self.converse(mail, guard, &mut secrets).await {
            Ok(answer) => Attempt::new(Verdict::Delivered, Some(250), redact(&answer, &secrets)),
            Err(Failure { verdict, code, text }) => Attempt::new(verdict, code, redact(&text, &secrets)),
        }
    }

    async fn converse(
        &self,
        mail: &Mail,
        guard: Option<&AddressGuard>,
        secrets: &mut Vec<String>,
    ) -> Result<String, Failure> {
        let mut session = Box::pin(Session::open(&self.smtp, guard)).await?;
        // As upstream, go on without a login: a relay may need none, although `global` has one for another server.
        let lacks_login = !self.smtp.username.is_empty() && !log_in(&mut session, &self.smtp, secrets).await?;
        let mut result = transfer(&mut session, mail).await;
        if let (Err(failure), true) = (&mut result, lacks_login) {
            failure.text +=
                " (not logged in: that needs PLAIN or LOGIN with auth_password, or CRAM-MD5 with auth_secret)";
        }
        // The outcome is known, and the reply to QUIT cannot change it.
        _ = tokio::time::timeout(QUIT_TIMEOUT, session.0.abort()).await;
        result
    }
}

/// Returns the server's answer, after its refusals of single recipients.
async fn transfer(session: &mut Session, mail: &Mail) -> Result<String, Failure> {
    let mut line = format!("MAIL FROM:<{}>", mail.from);
    if session.supports(Extension::EightBitMime) {
        line += " BODY=8BITMIME";
    }
    let is_ascii = mail.to.iter().chain([&mail.from]).all(|address| address.to_string().is_ascii());
    if !is_ascii && session.supports(Extension::SmtpUtfEight) {
        line += " SMTPUTF8";
    }
    session.command("MAIL FROM", &line).await?;
    let mut notes = Vec::new();
    for recipient in &mail.to {
        match session.command(&format!("not sent to {recipient}"), &format!("RCPT TO:<{recipient}>")).await {
            Ok(_) => {}
            Err(failure) if failure.verdict == Verdict::Rejected && notes.len() + 1 < mail.to.len() => {
                notes.push(failure.text);
            }
            // Nobody has the mail yet, so a retry causes no duplicate.
            Err(failure) => return Err(failure),
        }
    }
    // Otherwise the server would read the mail as commands.
    if !session.command("DATA", "DATA").await?.has_code(354) {
        return Err(Failure::retry("DATA: the smarthost did not ask for the mail"));
    }
    let reply = session.0.message_iter(mail.body().chunks(PIECE_BYTES)).await.map_err(|e| Failure::at("DATA", &e))?;
    if !reply.has_code(250) {
        return Err(Failure::retry(format!("DATA: unexpected reply {}", reply.code())));
    }
    if !notes.is_empty() {
        tracing::warn!(refused = notes.len(), recipients = mail.to.len(), "a mail server refused some recipients");
    }
    notes.extend(reply.message().map(str::to_owned));
    Ok(notes.join("; "))
}
