//! The section `jwt_issuers`: verifies JSON Web Tokens.
//!
//! *Invariants:* a token needs an expiry, a listed audience and a listed public-key algorithm. Before its signature is
//! verified, it only chooses among the configured issuers and their keys.
//!
//! *Not here:* fetching keys (`issuer_keys`), what a token allows (`entry`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, header};
use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Header, Validation};
use serde::Deserialize;
use serde_json::Value;

use super::caller::Caller;
use super::claims::{split, values};
use super::entry::Entry;
use super::issuer_keys::{IssuerKeys, request};
use super::remains::Remains;
use super::restrictions::IssuerRules;
use metrolith_config::http::{HttpSection, within};
use metrolith_model::{Matcher, TenantId};
use metrolith_net::http_client::HttpClient;

const TIMEOUT: Duration = Duration::from_secs(5);
const CLOCK_TOLERANCE_S: u64 = 5;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct IssuerSection {
    pub(super) issuer: String,
    audiences: Vec<String>,
    jwks_url: String,
    http_config: HttpSection,
    algorithms: Option<Vec<Algorithm>>,
    /// Another header than `Authorization` that may hold the token.
    header: String,
    name_claim: Option<String>,
    space_separated_claims: Option<Vec<String>>,
    /// Every matching entry of `access` counts, not only the first.
    combine_entries: Option<bool>,
    pub(super) access: Vec<Entry>,
}

#[derive(Clone)]
pub(super) struct Issuer {
    section: IssuerSection,
    /// Those of the section, with the restrictions that it has lost.
    rules: IssuerRules,
    client: Arc<HttpClient>,
    keys: Arc<IssuerKeys>,
}

pub(super) enum TokenError {
    Invalid(String),
    /// The issuer has never answered.
    NoKeys,
}

impl IssuerSection {
    pub(super) fn validate(&self) -> Result<(), String> {
        if self.issuer.is_empty() {
            return Err("issuer is missing".into());
        }
        let has_shared_key = |it: &Algorithm| matches!(it, Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512);
        if self.algorithms.iter().flatten().any(has_shared_key) {
            return Err("algorithms: only those with public keys are supported".into());
        }
        request(if self.jwks_url.is_empty() { &self.issuer } else { &self.jwks_url }).map_err(within("jwks_url"))?;
        self.access.iter().try_for_each(Entry::validate).map_err(within("access"))
    }

    /// Names one of its entries in a message.
    pub(super) fn subject(&self, entry: &Entry) -> String {
        format!("jwt_issuers: {}: the entry for {:?}", self.issuer, entry.claims)
    }

    /// Not errors, which would leave the previous and wider file in force.
    pub(super) fn objections(&self) -> Vec<String> {
        let lacks = |key| format!("jwt_issuers: {}: an entry without {key} admits nobody", self.issuer);
        let of_entry = |entry: &Entry| match entry.claims.is_empty() {
            true => Some(lacks("claims")),
            false => Some(format!("{} grants nothing: add {}", self.subject(entry), entry.missing_lines()?)),
        };
        let of_section = self.audiences.is_empty().then(|| lacks("audiences"));
        of_section.into_iter().chain(self.access.iter().filter_map(of_entry)).collect()
    }

    pub(super) fn own_header(&self) -> Option<String> {
        (!self.header.is_empty()).then(|| self.header.to_ascii_lowercase())
    }

    pub(super) fn rules(&self) -> IssuerRules {
        IssuerRules {
            algorithms: self.algorithms.clone(),
            space_separated_claims: self.space_separated_claims.iter().flatten().cloned().collect(),
            combine_entries: self.combine_entries == Some(true),
            access: self.access.clone(),
        }
    }
}

impl Issuer {
    /// Keeps the keys that one of `previous` has. Files are relative to `dir`.
    pub(super) fn new(
        section: &IssuerSection,
        rules: IssuerRules,
        dir: &Path,
        previous: &[Self],
    ) -> Result<Self, String> {
        let mut section = section.clone();
        section.http_config.files_mut().into_iter().for_each(|file| *file = dir.join(&*file));
        let mut http = section.http_config.http_config();
        // A redirect could leave TLS.
        http.follow_redirects = false;
        http.validate_strictly().map_err(within("http_config"))?;
        let known = previous
            .iter()
            .map(|old| &old.keys)
            .find(|keys| keys.issuer == section.issuer && keys.url == section.jwks_url);
        let keys = known.cloned().unwrap_or_else(|| Arc::new(IssuerKeys::new(&section.issuer, &section.jwks_url)));
        let client = Arc::new(HttpClient::new(http, TIMEOUT).map_err(within("http_config"))?);
        Ok(Self { section, rules, client, keys })
    }

    /// Revokes the entries that an invalid file no longer has. They still match, or their tokens could match later ones.
    pub(super) fn keep_to(&mut self, remains: &Remains) {
        let has_issuer = remains.has("issuer", &self.section.issuer);
        for entry in &mut self.rules.access {
            if !(has_issuer && entry.claims.iter().all(|(name, value)| remains.has(name, value))) {
                entry.roles = None;
            }
        }
    }

    /// The number of entries that give a role.
    pub(super) fn count_entries(&self) -> usize {
        self.rules.access.iter().filter(|entry| !entry.roles().is_empty()).count()
    }

    pub(super) fn matchers(&self, tenant: &TenantId) -> Vec<Matcher> {
        self.rules.access.iter().flat_map(|entry| entry.matchers(tenant)).collect()
    }

    pub(super) async fn refresh(&self, dir: Option<&Path>) {
        self.keys.refresh(&self.client, dir).await;
    }

    /// The token of a request that claims to be of this issuer, in its own header or in `Authorization`.
    pub(super) fn token<'a>(&self, headers: &'a HeaderMap, in_own_header: bool) -> Option<&'a str> {
        let value = if in_own_header {
            headers.get_all(self.section.header.as_str())
        } else {
            headers.get_all(header::AUTHORIZATION)
        };
        // A proxy that adds to the client's header puts its own value last.
        let token = value.iter().next_back()?.to_str().ok()?.split_whitespace().next_back()?;
        (insecure_decode_claims::<Value>(token).ok()?["iss"] == self.section.issuer).then_some(token)
    }

    pub(super) fn accepts(&self, algorithm: Algorithm) -> bool {
        self.rules.algorithms.as_deref().unwrap_or(&[Algorithm::RS256, Algorithm::ES256]).contains(&algorithm)
    }

    pub(super) async fn caller(&self, token: &str, dir: Option<&Path>) -> Result<Caller, TokenError> {
        let header = jsonwebtoken::decode_header(token).map_err(|e| TokenError::Invalid(describe(&e)))?;
        if !self.accepts(header.alg) {
            return Err(TokenError::Invalid(format!("the token's algorithm {:?} is not in algorithms", header.alg)));
        }
        self.keys.restore(dir).await;
        let mut verdict = self.verify(token, &header);
        if verdict.is_none() {
            self.refresh(dir).await;
            verdict = self.verify(token, &header);
        }
        let claims = match verdict {
            Some(verdict) => verdict.map_err(TokenError::Invalid)?,
            None if self.keys.known.load().is_none() => return Err(TokenError::NoKeys),
            None => return Err(TokenError::Invalid("no known key of the issuer has signed the token".into())),
        };
        self.holder(claims).map_err(TokenError::Invalid)
    }

    /// The caller whose verified token has `claims`.
    pub(super) fn holder(&self, mut claims: Value) -> Result<Caller, String> {
        let names = self.section.name_claim.as_deref().into_iter().chain(["email", "preferred_username", "sub"]);
        let name = names.flat_map(|claim| values(&claims, claim)).next().unwrap_or_else(|| self.section.issuer.clone());
        self.rules.space_separated_claims.iter().for_each(|claim| split(&mut claims, claim));
        let counted = if self.rules.combine_entries { usize::MAX } else { 1 };
        let matching = self.rules.access.iter().filter(|entry| entry.matches(&claims)).take(counted);
        let entries: Result<Vec<Caller>, String> = matching.map(|entry| entry.caller(name.clone(), &claims)).collect();
        Ok(Caller::person(name, entries?))
    }

    /// The claims; `None` if no known key has made the signature.
    fn verify(&self, token: &str, header: &Header) -> Option<Result<Value, String>> {
        let (mut validation, algorithm) = (Validation::new(header.alg), format!("{:?}", header.alg));
        validation.set_issuer(&[&self.section.issuer]);
        validation.set_audience(&self.section.audiences);
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        validation.validate_nbf = true;
        validation.leeway = CLOCK_TOLERANCE_S;
        let keys = self.keys.known.load_full()?;
        let named = keys.iter().filter(|key| header.kid.is_none() || key.id.is_none() || key.id == header.kid);
        let mut fitting = named.filter(|key| key.algorithm.as_ref().is_none_or(|own| *own == algorithm));
        fitting.find_map(|key| match jsonwebtoken::decode::<Value>(token, &key.key, &validation) {
            Err(e)
                if matches!(
                    e.kind(),
                    ErrorKind::InvalidSignature | ErrorKind::InvalidAlgorithm | ErrorKind::InvalidKeyFormat
                ) =>
            {
                None
            }
            verdict => Some(verdict.map(|token| token.claims).map_err(|e| describe(&e))),
        })
    }
}

fn describe(error: &jsonwebtoken::errors::Error) -> String {
    match error.kind() {
        ErrorKind::ExpiredSignature => "the token has expired".into(),
        ErrorKind::ImmatureSignature => "the token is not valid yet".into(),
        ErrorKind::InvalidAudience => "the token's audience is not in audiences".into(),
        _ => format!("invalid token: {error}"),
    }
}
