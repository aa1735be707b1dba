//! A property of the web configuration: deleting a line or a key of a valid file never widens anybody's rights.
//!
//! *Invariants:* rights are compared by what callers can do, not by what the file says.
//!
//! *Not here:* single cases, and files on disk (`tests`).

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use jsonwebtoken::Algorithm;
use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::{Index, select, subsequence};
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::file::WebFile;
use super::memory::Past;
use super::reload::successor;
use super::restrictions::{Guard, Restrictions};
use super::tls::ServerTls;
use super::{Caller, Role, WebConfig};
use metrolith_model::{Labels, TenantId};

const NAMES: [&str; 2] = ["ada", "bob"];
/// The last two are also a tenant and a role, and the third can lose its middle line.
const SELECTORS: [&str; 5] =
    ["'{team=\"a\"}'", "'{team=\"b\"}'", "'{team=\"a\",\n  env=\"dev\",\n  job=\"\"}'", "up", "write"];
const CLAIMS: [&str; 3] = ["groups: staff", "groups2: admins", "scope: read"];

/// The lines of a key or of a list item.
type Lines = Vec<String>;

fn indented(lines: &[String]) -> impl Iterator<Item = String> {
    lines.iter().map(|line| format!("  {line}"))
}

fn lines(text: &str) -> Lines {
    text.lines().map(str::to_owned).collect()
}

fn key(name: &str, value: &[String]) -> Lines {
    [format!("{name}:")].into_iter().chain(indented(value)).collect()
}

fn item(value: &[String]) -> Lines {
    let mut lines = Vec::from_iter(indented(value));
    lines[0].replace_range(..1, "-");
    lines
}

fn list(name: &'static str, items: &[&'static str]) -> BoxedStrategy<Lines> {
    let key = move |items: Vec<&str>| key(name, &Vec::from_iter(items.iter().flat_map(|text| item(&lines(text)))));
    subsequence(items.to_vec(), 1..=2.min(items.len())).prop_map(key).boxed()
}

fn map(name: &'static str, pairs: &[&'static str]) -> BoxedStrategy<Lines> {
    subsequence(pairs.to_vec(), 1..=2).prop_map(move |pairs| key(name, &lines(&pairs.join("\n")))).boxed()
}

fn fixed(text: &'static str) -> BoxedStrategy<Lines> {
    Just(lines(text)).boxed()
}

fn maybe(key: BoxedStrategy<Lines>) -> BoxedStrategy<Lines> {
    weighted(0.5, key).prop_map(Option::unwrap_or_default).boxed()
}

fn in_any_order(keys: Vec<BoxedStrategy<Lines>>) -> BoxedStrategy<Lines> {
    keys.prop_shuffle().prop_map(|keys| keys.concat()).boxed()
}

fn entry(of_issuer: bool) -> BoxedStrategy<Lines> {
    let tenants = prop_oneof![list("tenants", &["a", "b", "admin"]), fixed("all_tenants: true")];
    let mut keys =
        vec![list("roles", &["read", "push", "admin"]), tenants.boxed(), maybe(list("selectors", &SELECTORS))];
    if of_issuer {
        keys.extend([map("claims", &CLAIMS), maybe(map("label_claims", &["team: team", "env: env"]))]);
    }
    in_any_order(keys)
}

fn issuer() -> BoxedStrategy<Lines> {
    let access =
        vec(entry(true), 1..=3).prop_map(|all| key("access", &Vec::from_iter(all.iter().flat_map(|it| item(it)))));
    let keys = vec![
        fixed("issuer: https://login.example.org"),
        list("audiences", &["metrolith"]),
        access.boxed(),
        maybe(fixed("combine_entries: true")),
        maybe(fixed("header: X-Id-Token")),
        maybe(list("algorithms", &["RS256", "PS256"])),
        maybe(list("space_separated_claims", &["scope", "team"])),
    ];
    in_any_order(keys).prop_map(|keys| key("jwt_issuers", &item(&keys))).boxed()
}

fn tls() -> BoxedStrategy<Lines> {
    let clients = "client_ca_file: cert.pem\nclient_auth_type: RequireAndVerifyClientCert";
    let clients = prop_oneof![fixed(""), fixed(clients), fixed("client_auth_type: RequireAnyClientCert")];
    let names = |(clients, names): (Lines, Lines)| if clients.len() < 2 { clients } else { [clients, names].concat() };
    let clients = (clients, maybe(list("client_allowed_sans", &["a"]))).prop_map(names).boxed();
    let keys = in_any_order(vec![fixed("cert_file: cert.pem\nkey_file: key.pem"), clients]);
    keys.prop_map(|keys| key("tls_server_config", &keys)).boxed()
}

fn file() -> impl Strategy<Value = Lines> {
    static HASH: LazyLock<String> = LazyLock::new(|| bcrypt::hash("secret", 4).unwrap());
    let digest = |name| String::from_iter(Sha256::digest(name).iter().map(|byte| format!("{byte:02x}")));
    let users = key("basic_auth_users", &NAMES.map(|name| format!("{name}: '{}'", *HASH)));
    let tokens = key("bearer_tokens", &NAMES.map(|name| format!("{name}: '{}'", digest(name))));
    let named = |name| prop_oneof![5 => entry(false), 1 => fixed("roles: []")].prop_map(move |keys| key(name, &keys));
    let access = NAMES.map(named).prop_map(|entries| key("access", &entries.concat())).boxed();
    let callers = in_any_order(vec![select(vec![users.clone(), tokens]).boxed(), access, maybe(issuer())]);
    let logins = prop_oneof![6 => callers, 3 => issuer(), 1 => Just(users), 1 => fixed("")].boxed();
    let others = ["widened: earlier", "http_server_config:\n  http2: false"].map(|text| maybe(fixed(text)));
    in_any_order([vec![logins, maybe(tls())], others.to_vec()].concat())
}

/// The file without each of its lines, and without each key or list item with all that is below it.
fn deletions(file: &[String]) -> Vec<Lines> {
    let depth = |line: &String| line.len() - line.trim_start().len();
    let mut all = BTreeSet::new();
    for (at, line) in file.iter().enumerate() {
        let end = |depth_of_key| at + 1 + file[at + 1..].iter().take_while(|next| depth(next) > depth_of_key).count();
        all.extend([at + 1, end(depth(line))].map(|end| [&file[..at], &file[end..]].concat()));
        // The first key of a list item leaves its dash to the next one.
        if line.trim_start().starts_with("- ") && line.contains(':') {
            let dash = [format!("{}-", &line[..depth(line)])];
            all.insert([&file[..at], &dash, &file[end(depth(line) + 2)..]].concat());
        }
    }
    Vec::from_iter(all)
}

fn tokens() -> Vec<Value> {
    let token = |bits: u8| {
        let has = |bit: u8, value| if bits & bit == 0 { "other" } else { value };
        let scope = ["other", "read", "openid read"][usize::from(bits / 4)];
        json!({"groups": has(1, "staff"), "groups2": has(2, "admins"), "scope": scope, "team": "a", "env": "dev"})
    };
    (0..12).map(token).collect()
}

fn rights_of(subject: &str, caller: Caller) -> Vec<String> {
    let series =
        [("a", "dev"), ("a", "live"), ("b", "dev")].map(|(a, b)| Labels::from_pairs([("env", b), ("team", a)]));
    let (caller, mut rights) = (Arc::new(caller), Vec::new());
    for role in [Role::Read, Role::Push, Role::Write, Role::Admin] {
        for name in ["a", "b", "admin", "up", "write", "read"] {
            let tenant = || TenantId::new(name).ok();
            let Some(acting) = caller.acting_as(role, tenant()).ok().filter(|it| it.tenant(tenant()).is_ok()) else {
                continue;
            };
            let admits = |labels: &Labels| acting.selectors.as_ref().is_none_or(|own| own.admit(labels.canonical()));
            let whole = [acting.selectors.is_none(), acting.selectors.is_none() && acting.tenants.is_empty()];
            let reached = series.iter().map(admits).chain(whole).enumerate().filter(|(_, is_reached)| *is_reached);
            rights.extend(reached.map(|(scope, _)| format!("{subject}: {role:?} in {name}, scope {scope}")));
        }
    }
    rights
}

fn rights(file: &WebFile) -> BTreeSet<String> {
    let mut rights = BTreeSet::new();
    if file.lacks_tls {
        return rights;
    }
    for guard in [Guard::Tls, Guard::ClientCertificates, Guard::ClientNames] {
        let asked = Restrictions { guards: [(guard, true)].into(), ..Restrictions::default() };
        rights.extend((!ServerTls::upholds(file.server_tls.as_ref(), &asked)).then(|| format!("without {guard:?}")));
    }
    rights.extend((!file.requires_authentication).then(|| "without a login".to_owned()));
    rights.extend(file.restrictions.headers.is_empty().then(|| "the login of a proxy for its users".to_owned()));
    rights.extend(file.credentials.names().flat_map(|name| rights_of(name, file.grants.caller(name.clone()))));
    for issuer in &file.issuers {
        let accepted = [Algorithm::RS256, Algorithm::ES256].into_iter().filter(|it| issuer.accepts(*it));
        rights.extend(accepted.map(|algorithm| format!("{algorithm:?}")));
        for (n, claims) in tokens().into_iter().enumerate() {
            rights.extend(rights_of(&format!("token {n}"), issuer.holder(claims).unwrap()));
        }
    }
    rights
}

/// Checks every deletion, and returns those after which the file is still valid and has no objections.
fn check_deletions(file: &[String], running: &WebFile, path: &Path) -> Result<Vec<(Lines, WebFile)>, TestCaseError> {
    let (before, mut valid) = (rights(running), Vec::new());
    for shorter in deletions(file) {
        let text = shorter.join("\n");
        let (next, result) = successor(running, Ok(text.clone().into()), path, &running.restrictions);
        let next = next.unwrap_or_else(|| running.clone());
        let after = rights(&next);
        prop_assert!(after.is_subset(&before), "{:?} by\n{text}\n\nof\n{}", &after - &before, file.join("\n"));
        // The node may or may not have read the edit before it stopped.
        for saved in [&running.restrictions, &next.restrictions] {
            let saved = serde_json::from_slice(&serde_json::to_vec(saved).unwrap()).unwrap();
            if let Ok(restarted) = WebConfig::first(path, text.as_bytes(), Past::Known(saved), false) {
                prop_assert_eq!(&rights(&restarted.0.current.load()), &after, "a restart on\n{}", text);
            }
        }
        valid.extend(result.is_ok().then_some((shorter, next)));
    }
    Ok(valid)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(32) })]
    #[test]
    fn deleting_a_line_or_a_key_never_widens_rights_before_or_after_a_restart(file in file(), next: Index) {
        let (dir, identity) = (tempfile::tempdir()?, rcgen::generate_simple_self_signed(["a".to_owned()])?);
        std::fs::write(dir.path().join("cert.pem"), identity.cert.pem())?;
        std::fs::write(dir.path().join("key.pem"), identity.signing_key.serialize_pem())?;
        let path = dir.path().join("web.yml");
        let first = WebFile::default().followed_by(file.join("\n").as_bytes(), &path, &Restrictions::default());
        let valid = check_deletions(&file, &first.map_err(TestCaseError::fail)?, &path)?;
        if !valid.is_empty() {
            let (file, running) = next.get(&valid);
            check_deletions(file, running, &path)?;
        }
    }
}
