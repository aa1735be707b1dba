//! Sends mail to aiosmtpd, and checks what Python's mail parser reads.

use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdout, Command, Stdio};

use serde_json::{Value, json};

use super::super::attempt::{Attempt, Verdict};
use super::super::render::Notification;
use super::{Email, Mail, SmtpGlobals};
use crate::alertmanager::section::{self, Trust};
use crate::alertmanager::template::tests::{data_with, recorded};
use crate::alertmanager::template::{Data, Templates};
use metrolith_net::http_client::AddressGuard;

const LOGIN: &str = "auth_username: pager, auth_password: open sesame";

/// Reads global and own settings from one mapping.
fn read(settings: &str) -> Result<Email, String> {
    let text = format!("{{smtp_from: am@example.org, {settings}}}");
    section::read(&text, &Trust::operator(None), |section| Email::read(section, &SmtpGlobals::read(section)))
}

fn render(email: &Email, data: &Data) -> Result<Mail, String> {
    email.render(&super::super::render::Rendering::new(&Notification {
        templates: &Templates::default(),
        data,
        group_key: "{}:{}",
        memo: "",
    }))
}

struct Smarthost {
    process: Child,
    output: BufReader<ChildStdout>,
    ports: Value,
    certificate: String,
    data: Data,
    guard: Option<AddressGuard>,
}

impl Smarthost {
    fn start() -> Option<Self> {
        let python = metrolith_fixtures::python_with("aiosmtpd")?;
        let keys = rcgen::generate_simple_self_signed(["mail.test".to_owned()]).unwrap();
        let (certificate, file) = (keys.cert.pem(), tempfile::NamedTempFile::new().unwrap());
        std::fs::write(&file, keys.signing_key.serialize_pem() + &certificate).unwrap();
        let mut command = Command::new(python);
        command.args(["-c", include_str!("smarthost.py")]).arg(file.path());
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap());
        let mut host = Self { process, output, ports: Value::Null, certificate, data: data_with("x"), guard: None };
        host.ports = host.next();
        Some(host)
    }

    fn next(&mut self) -> Value {
        serde_json::from_str(&(&mut self.output).lines().next().unwrap().unwrap()).unwrap()
    }

    async fn attempt(&self, server: &str, settings: &str) -> Attempt {
        let tls = json!({"ca": self.certificate, "server_name": "mail.test"});
        let email =
            read(&format!("smtp_smarthost: '127.0.0.1:{}', smtp_tls_config: {tls}, {settings}", self.ports[server]));
        let email = email.unwrap();
        email.send(&render(&email, &self.data).unwrap(), self.guard.as_ref()).await
    }

    async fn deliver(&mut self, server: &str, settings: &str) -> Value {
        let attempt = self.attempt(server, settings).await;
        assert_eq!(attempt, Attempt::new(Verdict::Delivered, Some(250), "queued"), "{settings}");
        self.next()
    }
}

impl Drop for Smarthost {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

#[tokio::test]
async fn logs_in_over_tls() {
    let Some(mut host) = Smarthost::start() else { return };
    for (server, settings, method) in [
        ("starttls", LOGIN, "PLAIN"),
        ("starttls", "auth_username: pager, auth_secret: open sesame", "CRAM-MD5"),
        ("implicit", &format!("{LOGIN}, force_implicit_tls: true"), "LOGIN"),
    ] {
        let mail = host.deliver(server, &format!("to: a@example.org, {settings}")).await;
        assert_eq!((&mail["tls"], &mail["login"]), (&json!(true), &json!(method)));
    }
    let relayed = host.deliver("plain", &format!("to: a@example.org, require_tls: false, {LOGIN}")).await;
    assert_eq!(relayed["login"], Value::Null);
}

#[tokio::test]
async fn failures_say_whether_a_retry_helps() {
    use Verdict::{Delivered, Rejected, Retry};
    let Some(mut host) = Smarthost::start() else { return };
    let wrong_name = format!("to: a@b, tls_config: {}", json!({"ca": host.certificate}));
    for (server, settings, verdict, code, text) in [
        ("plain", "to: a@b", Retry, None, "no STARTTLS"),
        ("starttls", &wrong_name, Retry, None, "certificate"),
        ("starttls", "to: a@b, auth_username: pager, auth_password: hunter2", Rejected, Some(535), "is wrong"),
        ("starttls", "to: a@b, auth_username: pager", Rejected, Some(530), "not logged in"),
        ("plain", "require_tls: false, to: 'a@b, 450@b'", Retry, Some(450), "not sent to 450@b"),
        ("plain", "require_tls: false, to: '550@b, 551@b'", Rejected, Some(551), "not sent to 551@b"),
        ("plain", "require_tls: false, to: a@b, headers: {x-reply: 451 later}", Retry, Some(451), "later"),
        ("plain", "require_tls: false, to: a@b, headers: {x-reply: 554 spam}", Rejected, Some(554), "spam"),
        ("plain", "require_tls: false, to: '550@b, last@b'", Delivered, Some(250), "not sent to 550@b"),
    ] {
        let attempt = host.attempt(server, settings).await;
        assert_eq!((attempt.verdict, attempt.status), (verdict, code), "{settings}: {attempt:?}");
        assert!(attempt.text.contains(text) && !attempt.text.contains("hunter2"), "{attempt:?}");
    }
    assert_eq!(host.next()["smtp"][2], "RCPT TO:<last@b>", "no failed attempt has sent a mail");

    host.guard = Some(AddressGuard::new(&[]));
    for name in ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]"] {
        let settings = format!("require_tls: false, to: a@b, smarthost: '{name}:{}'", host.ports["plain"]);
        assert_eq!(host.attempt("plain", &settings).await.verdict, Rejected, "{name}");
    }
    host.guard = Some(AddressGuard::new(&["127.0.0.1/32".parse().unwrap()]));
    assert_eq!(host.deliver("plain", "require_tls: false, to: c@b").await["smtp"][2], "RCPT TO:<c@b>");
}

#[tokio::test]
async fn label_text_stays_text() {
    let Some(mut host) = Smarthost::start() else { return };
    let settings = "require_tls: false, to: '\"Müller, J.\" <a@b>,{{ .CommonLabels.none }},', \
                    text: '{{ .CommonLabels.v }}', headers: {subject: '{{ .CommonLabels.v }}'}";
    let breakout = "a\r\nBcc: c@d\r\n\r\n--=_metrolith\r\n.\r\nQUIT\r.\r<script>";
    for text in [breakout, "=?utf-8?q?other?=", "🔥  größer", &"x".repeat(1500)] {
        host.data = data_with(text);
        let mail = host.deliver("plain", settings).await;
        assert_eq!(mail["headers"]["Subject"], text.replace(['\r', '\n'], " "));
        assert_eq!(mail["headers"]["To"], "\"Müller, J.\" <a@b>");
        assert_eq!(mail["headers"].as_object().unwrap().len(), 7);
        assert_eq!(mail["parts"][0], json!(["text/plain", text]));
        assert!(!mail["parts"][1][1].as_str().unwrap().contains("<script"));
    }
    let email = read("smarthost: '127.0.0.1:1', to: '{{ .CommonLabels.v }}'").unwrap();
    let error = render(&email, &data_with("a@b>\r\nRCPT TO:<c@d")).err().unwrap();
    assert!(error.contains("expected addresses"), "{error}");
}

#[tokio::test]
async fn the_members_of_a_group_get_the_mail() {
    let Some(mut host) = Smarthost::start() else { return };
    let settings =
        r#"require_tls: false, to: 'Ops: a@b, "c d"@e;, Nobody:;', headers: {to: 'Hidden:;', cc: 'G: f@g;'}"#;
    let mail = host.deliver("plain", settings).await;
    assert_eq!([&mail["smtp"][2], &mail["smtp"][3]], ["RCPT TO:<a@b>", "RCPT TO:<\"c d\"@e>"]);
    assert_eq!([&mail["headers"]["To"], &mail["headers"]["Cc"]], ["Hidden:;", "f@g"]);
}

#[tokio::test]
async fn mails_match_upstream() {
    let Some(mut host) = Smarthost::start() else { return };
    let settings =
        "require_tls: false, hello: am.example.org, to: 'a@example.org, b@example.org', text: 'plain {{ .Status }}'";
    for (want, data) in recorded("email") {
        host.data = data;
        let mail = host.deliver("plain", settings).await;
        assert_eq!(mail["smtp"], json!(want["smtp"].as_array().unwrap()[..4]));
        for (name, value) in want["headers"].as_object().unwrap() {
            let is_generated = value.as_str().unwrap().contains('<');
            assert!(mail["headers"][name] == *value || is_generated && mail["headers"][name].is_string(), "{name}");
        }
        assert_eq!(mail["parts"][0], json!(["text/plain", want["parts"][0]["text"]]));
        let body = mail["parts"][1][1].as_str().unwrap().split_once("<body").unwrap().1;
        let texts = body.split('<').map(|tag| tag.split_once('>').unwrap().1.trim()).filter(|text| !text.is_empty());
        let visible: Value = texts.map(|text| text.replace("&lt;", "<").replace("&amp;", "&")).collect();
        assert_eq!(visible, want["parts"][1]["visible_text"]);
    }
}

#[test]
fn threads_have_upstreams_ids() {
    for (by_date, day) in [("daily", "2024-03-31"), ("none", "")] {
        let email = read(&format!(
            "smarthost: '127.0.0.1:1', to: a@b, threading: {{enabled: true, thread_by_date: {by_date}}}"
        ));
        let mail = render(&email.unwrap(), &data_with("x")).unwrap();
        let header = format!("References: <alert-cc9772a1ec901d26-{day}@alertmanager>\r\n");
        assert!(str::from_utf8(mail.body()).unwrap().contains(&header));
    }
}

#[test]
fn invalid_settings_are_refused() {
    for (settings, expected) in [
        ("smarthost: mail.test", "a host and a port"),
        ("smarthost: 'smtp://mail.test:25'", "a host and a port"),
        ("headers: {subject: a, SUBJECT: b}", "duplicate header \"Subject\""),
        ("headers: {'a: b': c}", "not a valid name"),
        ("headers: {references: a}, threading: {enabled: true}", "custom References header"),
    ] {
        let error = read(&format!("smtp_smarthost: '127.0.0.1:1', to: a@b, {settings}")).err().unwrap();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn a_mail_with_failing_templates_reaches_a_relay_that_lacks_ehlo_and_answers_in_latin_1() {
    let Some(mut host) = Smarthost::start() else { return };
    assert_eq!(host.attempt("old", "to: a@b").await.verdict, Verdict::Rejected, "TLS is still required");
    let settings = "require_tls: false, to: a@b, html: '{{ .No }}', headers: {subject: '{{ .No }}'}";
    assert_eq!(host.attempt("old", settings).await, Attempt::new(Verdict::Delivered, Some(250), "accept?"));
    let (mail, default) = (host.next(), host.deliver("plain", "require_tls: false, to: a@b").await);
    assert_eq!([&mail["parts"], &mail["headers"]["Subject"]], [&default["parts"], &default["headers"]["Subject"]]);
}
