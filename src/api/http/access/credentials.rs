//! The sections `basic_auth_users` and `bearer_tokens`.
//!
//! *Invariants:* a name whose hash was deleted is revoked. No two names have the same token.
//!
//! *Not here:* checking passwords (`passwords`), what a caller may do (`grants`).

use std::collections::BTreeMap;

use sha2::{Digest, Sha256};

use super::remains::Remains;

/// Hashes by name.
pub(super) type Section = BTreeMap<String, Option<String>>;

#[derive(Clone, Default)]
pub(super) struct Credentials {
    /// Password hashes by user.
    pub(super) users: BTreeMap<String, String>,
    /// The name of each token and its hash as written, by the SHA-256 of the token.
    tokens: BTreeMap<[u8; 32], (String, String)>,
}

impl Credentials {
    pub(super) fn of(users: Option<&Section>, tokens: Option<&Section>) -> Result<Self, String> {
        let mut all = Self::default();
        for (name, hash) in hashes(users) {
            let invalid = |e| format!("basic_auth_users.{name}: expected a bcrypt hash (htpasswd -nBC 10 \"\"): {e}");
            hash.parse::<bcrypt::HashParts>().map_err(invalid)?;
            all.users.insert(name.clone(), hash.clone());
        }
        for (name, hash) in hashes(tokens) {
            let invalid = || format!("bearer_tokens.{name}: expected the SHA-256 of the token, 64 hexadecimal digits");
            let digest = parse_sha256_hex(hash).ok_or_else(invalid)?;
            // Revoking one of two names would leave the token valid, with the rights of the other.
            if let Some((other, _)) = all.tokens.insert(digest, (name.clone(), hash.clone())) {
                return Err(format!("bearer_tokens: {other} and {name} have the same token: give each its own"));
            }
        }
        Ok(all)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.users.keys().chain(self.tokens.values().map(|(name, _)| name))
    }

    pub(super) fn token_name(&self, token: &str) -> Option<&str> {
        self.tokens.get(&<[u8; 32]>::from(Sha256::digest(token))).map(|(name, _)| name.as_str())
    }

    /// Revokes those that an invalid file no longer has.
    pub(super) fn keep_to(&mut self, remains: &Remains) {
        self.users.retain(|name, hash| remains.has(name, hash));
        self.tokens.retain(|_, (name, hash)| remains.has(name, hash));
    }
}

fn hashes(section: Option<&Section>) -> impl Iterator<Item = (&String, &String)> {
    let all = section.into_iter().flatten();
    all.filter_map(|(name, hash)| Some((name, hash.as_ref().filter(|hash| !hash.is_empty())?)))
}

fn parse_sha256_hex(hex: &str) -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    let digits = hex.trim().as_bytes();
    if digits.len() != 64 {
        return None;
    }
    for (byte, pair) in bytes.iter_mut().zip(digits.chunks(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?;
    }
    Some(bytes)
}
