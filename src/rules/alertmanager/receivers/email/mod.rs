//! The email integration: `settings` reads it, `compose` builds a mail, and `smtp` hands it to a server.

mod addresses;
mod compose;
mod login;
mod session;
mod settings;
mod smtp;
#[cfg(test)]
mod tests;
mod wire;

pub(super) use compose::Mail;
pub(super) use settings::{Email, SmtpGlobals};
