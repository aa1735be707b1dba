//! Edits of the web configuration file under a running server, in paused time.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::routing::get;
use base64::prelude::{BASE64_STANDARD, Engine};
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use sha2::{Digest, Sha256};
use tokio::time::sleep;
use tower::ServiceExt;

use super::*;
use crate::api::http::tenant::Tenant;

const PATHS: [&str; 5] = ["/read", "/push", "/write", "/admin", "/node"];
const NAMES: [&str; 2] = ["ada", "bob"];
const EMPTY_LISTS: [&str; 8] = ["", "~", "null", "[]", "{}", "''", "\n      # - a", "\n      - # a"];
const TLS: &str = "tls_server_config:\n  cert_file: cert.pem\n  key_file: key.pem\n";
const CLIENT_CA: &str = "  client_ca_file: cert.pem\n";

/// The access middleware in front of one route for each permission.
struct Server {
    web: WebConfig,
    routes: Router,
    file: PathBuf,
    _dir: tempfile::TempDir,
}

impl Server {
    fn start(text: &str) -> Result<Self, WebError> {
        let dir = tempfile::tempdir().unwrap();
        let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        std::fs::write(dir.path().join("cert.pem"), generated.cert.pem()).unwrap();
        std::fs::write(dir.path().join("key.pem"), generated.signing_key.serialize_pem()).unwrap();
        let file = dir.path().join("web.yml");
        std::fs::write(&file, text).unwrap();
        let web = WebConfig::open(file.to_str().unwrap())?;
        tokio::spawn(web.clone().watch());
        let routes = Router::new()
            .route("/node", get(|| async {}).layer(from_fn(require_all_tenants)))
            .route("/read", get(|_: Tenant| async {}))
            .layer(from_fn(require_read))
            .route("/push", get(|_: Tenant| async {}).layer(from_fn(require_push)))
            .route("/write", axum::routing::post(|_: Tenant| async {}).layer(from_fn(require_role_by_method)))
            .route("/admin", get(|| async {}).layer(from_fn(require_admin)))
            .layer(from_fn_with_state(web.clone(), authenticate));
        Ok(Self { web, routes, file, _dir: dir })
    }

    /// Replaces the file and leaves the server time to load it.
    async fn edit(&self, text: &str) {
        std::fs::write(&self.file, text).unwrap();
        sleep(Duration::from_secs(16)).await;
    }

    /// The paths and tenant headers that are served with this `Authorization`.
    async fn served(&self, login: &str) -> BTreeSet<(&'static str, Option<&'static str>)> {
        let mut served = BTreeSet::new();
        for path in PATHS {
            for tenant in [None, Some("a"), Some("b"), Some("c")] {
                let request = if path == "/write" { Request::post(path) } else { Request::get(path) };
                let request = tenant.into_iter().fold(request, |request, name| request.header("X-Scope-OrgID", name));
                let request = request.header(header::AUTHORIZATION, login).body(Body::empty()).unwrap();
                if self.routes.clone().oneshot(request).await.unwrap().status().is_success() {
                    served.insert((path, tenant));
                }
            }
        }
        served
    }

    async fn admits(&self, token: &str) -> bool {
        !self.served(&format!("Bearer {token}")).await.is_empty()
    }
}

/// The line of a token that equals its name.
fn token(name: &str) -> String {
    let digest: String = Sha256::digest(name).iter().map(|byte| format!("{byte:02x}")).collect();
    format!("\n  {name}: '{digest}'")
}

fn tokens(names: &[&str]) -> String {
    format!("bearer_tokens:{}\n", names.iter().copied().map(token).collect::<String>())
}

#[tokio::test(start_paused = true)]
async fn an_empty_list_grants_nothing_in_any_spelling() {
    let lists = ["roles", "tenants"].map(|key| EMPTY_LISTS.map(|list| format!("{key}: {list}")));
    for entry in lists.concat().into_iter().chain([String::new()]) {
        let server = Server::start(&format!("{}access:\n  ada:\n    {entry}\n", tokens(&NAMES))).unwrap();
        assert!(!server.admits("ada").await && server.admits("bob").await, "{entry}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_revoked_token_stops_working_whatever_stays_behind() {
    let (entry, bob) = ("access: {ada: {roles: [read]}}\n", tokens(&["bob"]));
    for text in [bob.clone() + entry, bob.clone() + "access:", bob + "  ada:", tokens(&[]), entry.into(), "".into()] {
        let server = Server::start(&(tokens(&NAMES) + entry)).unwrap();
        server.edit(&text).await;
        assert_eq!([server.admits("ada").await, server.admits("bob").await], [false, text.contains("bob")], "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_caller_without_an_entry_is_reported_or_has_no_rights() {
    let server = Server::start(&tokens(&NAMES)).unwrap();
    assert!(server.web.status().unrestricted.is_empty(), "Prometheus' own files have no entries");
    let text = tokens(&NAMES) + "access: {ada: {roles: [read, write, admin]}}\n";
    server.edit(&text).await;
    assert_eq!(server.web.status().unrestricted, ["bob"]);
    assert!(server.admits("bob").await);

    let text = text + "require_access: true";
    server.edit(&text).await;
    assert!(!server.web.status().is_rejected);
    for server in [server, Server::start(&text).unwrap()] {
        assert!(server.admits("ada").await && !server.admits("bob").await);
        assert!(server.web.status().unrestricted.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn team_settings_are_recommended_until_they_are_set_and_stay_on_if_removed() {
    let text = tokens(&["ada"]) + "access: {ada: {selectors: [up]}}\n";
    assert!(Server::start(&tokens(&NAMES)).unwrap().web.status().missing_settings.is_empty());
    let server = Server::start(&text).unwrap();
    assert!(server.web.status().missing_settings[0].contains("team_access") && server.web.status().trusts_mirrors);
    for is_on in [false, true] {
        server.edit(&format!("{text}team_access: {is_on}\nrequire_mirror_role: {is_on}")).await;
        assert!(server.web.status().missing_settings.is_empty() && !server.web.status().trusts_mirrors);
        server.edit(&text).await;
        let policy = server.web.0.current.load().policy;
        assert_eq!([policy.team_access, policy.require_mirror_role, server.web.status().is_rejected], [is_on; 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn removing_require_access_gives_nobody_rights() {
    for (line, admits_new) in [("", false), ("require_access:", false), ("require_access: false", true)] {
        let server = Server::start(&(tokens(&["ada"]) + "require_access: true")).unwrap();
        server.edit(&(tokens(&NAMES) + line)).await;
        assert_eq!([server.admits("ada").await, server.admits("bob").await], [false, admits_new], "{line}");
        assert!(server.web.reload().await.is_err(), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_misspelt_entry_leaves_no_new_caller_unrestricted() {
    let server = Server::start(&tokens(&["ada"])).unwrap();
    server.edit(&(tokens(&NAMES) + "access: {bop: {roles: [read]}}")).await;
    assert!(server.admits("ada").await && !server.admits("bob").await);
    server.edit(&(tokens(&NAMES) + "access: {bob: {roles: [read]}}")).await;
    assert!(server.admits("bob").await);
}

#[tokio::test(start_paused = true)]
async fn a_server_does_not_start_on_a_file_that_may_grant_too_much() {
    for (text, expected) in [
        ("bearer_tokens: {}".to_owned(), "no user and no token"),
        ("require_access: true".to_owned(), "no user and no token"),
        (tokens(&["ada"]) + "access:\n\u{a0} ada: {}", "line 4 has a non-breaking space"),
        ("basic_auth_users:".to_owned(), "no user and no token"),
        (tokens(&["bob"]) + "access: {bop: {roles: [read]}}", "access.bop"),
        (tokens(&["ada"]) + &token("ada").replacen("ada", "bob", 1), "the same token"),
        ([TLS, CLIENT_CA].concat(), "client_auth_type"),
        ([TLS, "  client_allowed_sans: [a]"].concat(), "client_auth_type"),
        ("tls_server_config: {client_allowed_sans: [a]}".to_owned(), "cert_file"),
    ] {
        let error = Server::start(&text).err().expect(&text);
        assert!(error.reason.contains(expected), "{error}");
    }
    Server::start(&(tokens(&["bob"]) + "access: {bob: {}, revoked: {}}")).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_file_is_loaded_only_once_it_has_stopped_changing() {
    let server = Server::start(&tokens(&["ada"])).unwrap();
    for line in 0..30 {
        std::fs::write(&server.file, tokens(&NAMES) + &"#\n".repeat(line)).unwrap();
        sleep(Duration::from_millis(700)).await;
        assert!(!server.admits("bob").await);
    }
    server.edit(&tokens(&NAMES)).await;
    assert!(server.admits("bob").await);
}

#[tokio::test(start_paused = true)]
async fn removed_lines_turn_off_neither_tls_nor_client_certificates() {
    let mutual = [TLS, CLIENT_CA, "  client_auth_type: RequireAndVerifyClientCert\n"].concat();
    let server = Server::start(&(mutual + &tokens(&NAMES))).unwrap();
    let first = server.web.tls().unwrap();
    let is_unchanged = || Arc::ptr_eq(first.config(), server.web.tls().unwrap().config());
    for tls in [TLS, "tls_server_config:\n", "tls_server_config: {}", ""] {
        server.edit(&(tokens(&["ada"]) + tls)).await;
        assert!(is_unchanged() && !server.admits("bob").await, "{tls}");
    }
    server.edit(&(tokens(&["ada"]) + TLS + "  client_auth_type: NoClientCert")).await;
    assert!(!is_unchanged());
}

#[tokio::test(start_paused = true)]
async fn removing_the_allowed_names_does_not_admit_all() {
    let mutual = [TLS, CLIENT_CA, "  client_auth_type: RequireAndVerifyClientCert\n"].concat();
    let server = Server::start(&(mutual.clone() + "  client_allowed_sans: [a]")).unwrap();
    let first = server.web.tls().unwrap();
    server.edit(&mutual).await;
    assert!(Arc::ptr_eq(first.config(), server.web.tls().unwrap().config()));
}

#[tokio::test(start_paused = true)]
async fn the_key_must_match_the_certificate() {
    let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
    let error = Server::start(&format!("tls_server_config: {{cert_file: cert.pem, key: {key:?}}}")).err().unwrap();
    assert!(error.reason.contains("does not match"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn the_rate_limit_refills_up_to_its_burst() {
    let server = Server::start("rate_limit: {interval: 10s, burst: 5}").unwrap();
    for (pause, served) in [(0, 5), (9, 0), (12, 2), (100, 5)] {
        sleep(Duration::from_secs(pause)).await;
        assert_eq!(server.served("").await.len(), served, "after {pause} s");
    }
}

/// The number of edits of a generated file.
const EDITS: usize = 3;

/// A generated YAML collection that loses elements with each edit.
#[derive(Debug, Clone)]
struct Shrinking {
    /// Each element with the last version of the file that has it.
    elements: Vec<(&'static str, usize)>,
    /// How each version spells the empty collection; `None` leaves its key out.
    spellings: [Option<&'static str>; EDITS + 1],
}

impl Shrinking {
    fn of(elements: &[&'static str], spellings: &'static [&'static str]) -> impl Strategy<Value = Self> + use<> {
        let elements: Vec<_> = elements.iter().map(|element| (Just(*element), 0..=EDITS)).collect();
        let elements = elements.prop_flat_map(|all| subsequence(all.clone(), 0..=all.len()));
        let spellings = prop::array::uniform(prop::option::weighted(0.5, select(spellings)));
        (elements, spellings).prop_map(|(elements, spellings)| Self { elements, spellings })
    }

    fn yaml(&self, version: usize, key: &str, line: impl Fn(&str) -> String) -> String {
        let left = self.elements.iter().filter(|(_, last)| version <= *last);
        let lines: String = left.map(|(element, _)| line(element)).collect();
        let value = if lines.is_empty() { self.spellings[version] } else { Some(lines.as_str()) };
        value.map_or_else(String::new, |value| format!("\n{key}: {value}"))
    }
}

/// The versions of a file from which users, tokens, entries, roles and tenants are removed.
fn versions() -> impl Strategy<Value = [String; EDITS + 1]> {
    static HASH: LazyLock<String> = LazyLock::new(|| bcrypt::hash("secret", 4).unwrap());
    let names = || Shrinking::of(&NAMES, &["", "~", "{}"]);
    let list = |elements: &[&'static str]| Shrinking::of(elements, &EMPTY_LISTS);
    let entries = NAMES.map(|_| (list(&["read", "push", "write", "admin"]), list(&["a", "b"])));
    let rest = select(&["", "\nhttp_server_config: {headers: {X-Frame-Options: deny}}"][..]);
    (names(), names(), names(), entries, rest).prop_map(|(users, tokens, access, entries, rest)| {
        std::array::from_fn(|version| {
            let item = |item: &str| format!("\n      - {item}");
            let entry = |name: &str| {
                let (roles, tenants) = &entries[usize::from(name == NAMES[1])];
                let keys = roles.yaml(version, "    roles", item) + &tenants.yaml(version, "    tenants", item);
                format!("\n  {name}: {}", if keys.is_empty() && version % 2 == 0 { "{}" } else { &keys })
            };
            users.yaml(version, "basic_auth_users", |name| format!("\n  {name}: '{}'", *HASH))
                + &tokens.yaml(version, "bearer_tokens", token)
                + &access.yaml(version, "access", entry)
                + rest
        })
    })
}

async fn check_removals(versions: &[String]) -> Result<(), TestCaseError> {
    let server = Server::start(&versions[0]).map_err(|e| TestCaseError::reject(e.reason))?;
    let basic = |name| format!("Basic {}", BASE64_STANDARD.encode(format!("{name}:secret")));
    let logins = [&NAMES.map(basic)[..], &NAMES.map(|name| format!("Bearer {name}")), &[String::new()]].concat();
    let served = || futures::future::join_all(logins.iter().map(|login| server.served(login)));
    let mut before = served().await;
    for text in &versions[1..] {
        server.edit(text).await;
        let after = served().await;
        for ((login, before), after) in logins.iter().zip(&before).zip(&after) {
            prop_assert!(after.is_subset(before), "{login:?} gains {:?} from {text}", after - before);
        }
        before = after;
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]
    #[test]
    fn no_removal_lets_a_running_server_serve_what_it_refused(versions in versions()) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(check_removals(&versions))?;
    }
}
