//! An entry of `email_configs`, and the `smtp_*` settings that it inherits.
//!
//! *Invariants:* entries share what they inherit. An empty setting inherits too, as upstream.
//!
//! *Not here:* checking addresses, which are templates (`compose`).

use std::sync::Arc;

use lettre::message::header::HeaderName;

use crate::alertmanager::section::{SecretSource, Section};
use metrolith_config::http::TlsConfig;

const MAX_HEADERS: usize = 100;
const IMPLICIT_TLS_PORT: u16 = 465;
pub(super) const DEFAULT_SUBJECT: &str = r#"{{ template "email.default.subject" . }}"#;
pub(super) const DEFAULT_HTML: &str = r#"{{ template "email.default.html" . }}"#;
pub(super) const THREAD_HEADERS: [&str; 2] = ["References", "In-Reply-To"];

/// The settings that exist in `global`, prefixed with `smtp_`, and in each entry.
#[derive(Default)]
pub(crate) struct SmtpGlobals {
    pub(super) from: Arc<str>,
    /// Empty if there is no smarthost.
    pub(super) host: Arc<str>,
    pub(super) port: u16,
    pub(super) hello: Arc<str>,
    pub(super) username: Arc<str>,
    pub(super) identity: Arc<str>,
    pub(super) password: Option<Arc<SecretSource>>,
    /// For CRAM-MD5.
    pub(super) secret: Option<Arc<SecretSource>>,
    pub(super) require_tls: bool,
    pub(super) force_implicit_tls: Option<bool>,
    pub(super) tls: Arc<TlsConfig>,
}

impl SmtpGlobals {
    pub(crate) fn read(section: &Section) -> Self {
        Self { hello: "localhost".into(), require_tls: true, ..Self::default() }.overridden(section, "smtp_")
    }

    pub(crate) fn without_credentials(&self) -> Self {
        Self {
            from: Arc::clone(&self.from),
            host: Arc::clone(&self.host),
            port: self.port,
            hello: Arc::clone(&self.hello),
            require_tls: self.require_tls,
            force_implicit_tls: self.force_implicit_tls,
            tls: Arc::new(self.tls.without_certificate()),
            ..Self::default()
        }
    }

    /// Whether an entry that keeps the smarthost may protect its connection less than these settings do.
    pub(crate) fn are_weakened_by(&self, entry: &Section) -> bool {
        let own = self.overridden(entry, "");
        let encrypts = |settings: &Self| settings.require_tls || settings.has_implicit_tls();
        own.tls != self.tls || (encrypts(self) && !encrypts(&own))
    }

    pub(super) fn has_implicit_tls(&self) -> bool {
        self.force_implicit_tls.unwrap_or(self.port == IMPLICIT_TLS_PORT)
    }

    fn overridden(&self, section: &Section, prefix: &str) -> Self {
        let key = |name: &str| format!("{prefix}{name}");
        let or = |text: &str, inherited: &Arc<str>| if text.is_empty() { Arc::clone(inherited) } else { text.into() };
        let text = |name, inherited| or(section.text(&key(name)).unwrap_or_default().trim(), inherited);
        let secret = |name| section.secret_or_file(&key(name)).map(Arc::new);
        let (host, port) = smarthost(section, &key("smarthost")).unwrap_or_else(|| (Arc::clone(&self.host), self.port));
        Self {
            from: or(&section.template(&key("from"), ""), &self.from),
            host,
            port,
            hello: text("hello", &self.hello),
            username: text("auth_username", &self.username),
            identity: text("auth_identity", &self.identity),
            password: secret("auth_password").or_else(|| self.password.clone()),
            secret: secret("auth_secret").or_else(|| self.secret.clone()),
            require_tls: section.boolean(&key("require_tls")).unwrap_or(self.require_tls),
            force_implicit_tls: section.boolean(&key("force_implicit_tls")).or(self.force_implicit_tls),
            tls: section.tls_config(&key("tls_config")).map_or_else(|| Arc::clone(&self.tls), Arc::new),
        }
    }
}

fn smarthost(section: &Section, key: &str) -> Option<(Arc<str>, u16)> {
    let address = section.text(key).filter(|address| !address.is_empty())?;
    let (host, port) = address.trim().rsplit_once(':').unwrap_or_default();
    let port = match port {
        "smtp" => 25,
        "smtps" | "submissions" => 465,
        "submission" => 587,
        _ => port.parse().unwrap_or(0),
    };
    if port == 0 || host.contains(['/', '@']) {
        section.fail(key, format!("{key} must be a host and a port, such as smtp.example.org:587"));
    }
    Some((if host.is_empty() { "localhost" } else { host.trim_matches(['[', ']']) }.into(), port))
}

/// Which mails of a group form one thread.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Threading {
    All,
    Daily,
}

pub(crate) struct Email {
    pub(super) smtp: SmtpGlobals,
    pub(super) to: String,
    /// Includes `Subject`.
    pub(super) headers: Vec<(HeaderName, String)>,
    pub(super) text: String,
    pub(super) html: String,
    pub(super) threading: Option<Threading>,
}

impl Email {
    pub(crate) fn read(section: &Section, globals: &SmtpGlobals) -> Self {
        let email = Self {
            smtp: globals.overridden(section, ""),
            to: section.template("to", ""),
            headers: headers(&section.section_or_empty("headers")),
            text: section.template("text", ""),
            html: section.template("html", DEFAULT_HTML),
            threading: threading(&section.section_or_empty("threading")),
        };
        let thread_header = THREAD_HEADERS.into_iter().find(|name| email.headers.iter().any(|(set, _)| set == name));
        if email.to.is_empty() {
            section.fail("to", "missing to address in email config");
        } else if email.smtp.host.is_empty() {
            section.fail("smarthost", "no global SMTP smarthost set");
        } else if email.smtp.from.is_empty() {
            section.fail("from", "no global SMTP from set");
        } else if let (Some(name), Some(_)) = (thread_header, email.threading) {
            section.fail("threading", format!("threading.enabled conflicts with custom {name} header"));
        }
        email
    }
}

fn headers(section: &Section) -> Vec<(HeaderName, String)> {
    let mut headers: Vec<(HeaderName, String)> = Vec::new();
    for key in section.keys() {
        let source = section.template(key, "");
        match HeaderName::new_from_ascii(capitalized(key)) {
            Err(_) => section.fail(key, format!("{key:?} is not a valid name of a header")),
            Ok(_) if headers.len() == MAX_HEADERS => section.fail(key, format!("more than {MAX_HEADERS} headers")),
            Ok(name) if headers.iter().any(|(known, _)| *known == name) => {
                section.fail(key, format!("duplicate header \"{name}\" in email config"));
            }
            Ok(name) if name == "Content-Type" || name == "Content-Transfer-Encoding" => {
                section.warn(key, format!("the header {name} has no effect: text and html make up the mail"));
            }
            Ok(name) => headers.push((name, source)),
        }
    }
    if !headers.iter().any(|(name, _)| *name == "Subject") {
        headers.push((HeaderName::new_from_ascii_str("Subject"), DEFAULT_SUBJECT.into()));
    }
    headers
}

/// The usual spelling of a header's name, such as `Reply-To`.
fn capitalized(name: &str) -> String {
    let with_previous = name.chars().zip(['-'].into_iter().chain(name.chars()));
    with_previous
        .map(|(c, before)| if before == '-' { c.to_ascii_uppercase() } else { c.to_ascii_lowercase() })
        .collect()
}

fn threading(section: &Section) -> Option<Threading> {
    match (section.boolean("enabled"), section.text("thread_by_date").as_deref()) {
        (None | Some(false), _) => None,
        (_, None | Some("" | "daily")) => Some(Threading::Daily),
        (_, Some("none")) => Some(Threading::All),
        _ => {
            section.fail("thread_by_date", "threading.thread_by_date must be either 'none' or 'daily'");
            None
        }
    }
}
