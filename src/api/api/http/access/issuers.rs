//! The section `jwt_issuers`: verifies JSON Web Tokens.
//!
//! *Invariants:* a token needs an expiry, a listed audience and a listed public-key algorithm. Before its signature is
//! verified, it only chooses among the configured issuers and their keys.
//!
//! *Not here:* fetching keys (`issuer_keys`), what a token allows (`claims`).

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
use super::claims::{ClaimRule, split, values};
use super::issuer_keys::{IssuerKeys, request};
use crate::config::http::{HttpSection, within};
use crate::http_client::HttpClient;
use crate::model::{Matcher, TenantId};

const TIMEOUT: Duration = Duration::from_secs(5);
const CLOCK_TOLERANCE_S: u64 = 5;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct IssuerSection {
    issuer: String,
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
    access: Vec<ClaimRule>,
}

pub(super) struct Issuer {
    section: IssuerSection,
    client: HttpClient,
    keys: Arc<IssuerKeys>,
}

pub(super) enum TokenError {
    Invalid(String),
    /// The issuer has never answered.
    NoKeys,
}

impl Issuer {
    /// Keeps the keys that one of `previous` has. Files are relative to `dir`.
    pub(super) fn new(mut section: IssuerSection, dir: &Path, previous: &[Self]) -> Result<Self, String> {
        if section.issuer.is_empty() {
            return Err("issuer is missing".into());
        }
        if section
            .algorithms
            .iter()
            .flatten()
            .any(|a| matches!(a, Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512))
        {
            return Err("algorithms: only those with public keys are supported".into());
        }
        request(if section.jwks_url.is_empty() { &section.issuer } else { &section.jwks_url })
            .map_err(within("jwks_url"))?;
        section.access.iter().try_for_each(ClaimRule::validate).map_err(within("access"))?;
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
        Ok(Self { client: HttpClient::new(http, TIMEOUT).map_err(within("http_config"))?, keys, section })
    }

    pub(super) fn name(&self) -> &String {
        &self.section.issuer
    }

    /// Not an error, which would leave the previous and wider file in force.
    pub(super) fn objection(&self) -> Option<String> {
        let IssuerSection { issuer, audiences, access, .. } = &self.section;
        let key =
            audiences.is_empty().then_some("audiences").or_else(|| access.iter().find_map(ClaimRule::missing_key))?;
        Some(format!("jwt_issuers: {issuer}: an entry without {key} admits nobody"))
    }

    pub(super) fn has_restricted_admin(&self) -> bool {
        self.section.access.iter().any(ClaimRule::is_restricted_admin)
    }

    pub(super) fn has_selectors(&self) -> bool {
        self.section.access.iter().any(ClaimRule::has_selectors)
    }

    pub(super) fn matchers(&self, tenant: &TenantId) -> Vec<Matcher> {
        self.section.access.iter().flat_map(|rule| rule.matchers(tenant)).collect()
    }

    pub(super) fn may_skip_entries(&self) -> bool {
        self.section.combine_entries.is_none() && self.section.access.len() > 1
    }

    pub(super) fn may_miss_scopes(&self) -> bool {
        self.section.space_separated_claims.is_none() && self.section.access.iter().any(ClaimRule::names_scopes)
    }

    pub(super) async fn refresh(&self, dir: Option<&Path>) {
        self.keys.refresh(&self.client, dir).await;
    }

    /// Whether the request has the header that is set aside for this issuer's tokens.
    pub(super) fn has_own_header(&self, headers: &HeaderMap) -> bool {
        headers.contains_key(self.section.header.as_str())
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

    pub(super) async fn caller(&self, token: &str, dir: Option<&Path>) -> Result<Caller, TokenError> {
        let header = jsonwebtoken::decode_header(token).map_err(|e| TokenError::Invalid(describe(&e)))?;
        if !self.section.algorithms.as_deref().unwrap_or(&[Algorithm::RS256, Algorithm::ES256]).contains(&header.alg) {
            return Err(TokenError::Invalid(format!("the token's algorithm {:?} is not in algorithms", header.alg)));
        }
        self.keys.restore(dir).await;
        let mut verdict = self.verify(token, &header);
        if verdict.is_none() {
            self.refresh(dir).await;
            verdict = self.verify(token, &header);
        }
        let mut claims = match verdict {
            Some(verdict) => verdict.map_err(TokenError::Invalid)?,
            None if self.keys.known.load().is_none() => return Err(TokenError::NoKeys),
            None => return Err(TokenError::Invalid("no known key of the issuer has signed the token".into())),
        };
        let names = self.section.name_claim.as_deref().into_iter().chain(["email", "preferred_username", "sub"]);
        let name = names.flat_map(|claim| values(&claims, claim)).next().unwrap_or_else(|| self.name().clone());
        self.section.space_separated_claims.iter().flatten().for_each(|claim| split(&mut claims, claim));
        let counted = if self.section.combine_entries == Some(true) { usize::MAX } else { 1 };
        let matching = self.section.access.iter().filter(|rule| rule.matches(&claims)).take(counted);
        let entries: Result<Vec<Caller>, String> = matching.map(|rule| rule.caller(name.clone(), &claims)).collect();
        Ok(Caller::person(name, entries.map_err(TokenError::Invalid)?))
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
