//! Verifies user passwords against bcrypt hashes.
//!
//! *Invariants:* a check costs about 100 ms of CPU time, so checks run one at a time and correct passwords are cached
//! as digests. An unknown user is checked against a dummy hash of bcrypt cost 10, so that the response time does not
//! reveal which users exist, provided that their hashes have that cost too.

use std::collections::HashSet;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;

use crate::env::work::run_blocking;

/// The cache is cleared when it reaches this many passwords.
const MAX_CACHED_PASSWORDS: usize = 1000;
/// Checked for unknown users, to equalise timing.
const DUMMY_HASH: &str = "$2b$10$7EqJtq98hPqEX7fNZaFWoO5rJfTjCjzYFCZ6pQhZpVOJ8VX1S1W6e";

/// Cache of verified passwords.
pub(super) struct Passwords {
    verified: Mutex<HashSet<[u8; 32]>>,
    check_permits: Arc<Semaphore>,
}

impl Default for Passwords {
    fn default() -> Self {
        Self { verified: Mutex::default(), check_permits: Arc::new(Semaphore::new(1)) }
    }
}

impl Passwords {
    /// Verifies a password. `hash` is `None` for an unknown user.
    pub(super) async fn verify(&self, name: &str, password: String, hash: Option<String>) -> bool {
        let user_exists = hash.is_some();
        let hash = hash.unwrap_or_else(|| DUMMY_HASH.to_owned());
        let digest: [u8; 32] = Sha256::digest(format!("{name}\0{hash}\0{password}")).into();
        if self.verified.lock().contains(&digest) {
            return true;
        }
        let Ok(permit) = Arc::clone(&self.check_permits).acquire_owned().await else { return false };
        // The thread holds the permit, because it keeps running if the client disconnects.
        let check = move || {
            let _permit = permit;
            bcrypt::verify(password, &hash)
        };
        let result = run_blocking(check).await;
        if !user_exists || !matches!(result, Ok(Ok(true))) {
            return false;
        }
        let mut verified = self.verified.lock();
        if verified.len() >= MAX_CACHED_PASSWORDS {
            verified.clear();
        }
        verified.insert(digest);
        true
    }
}

/// User and password of an `Authorization: Basic` header.
pub(super) fn parse_basic_auth(encoded: &str) -> Option<(String, String)> {
    let text = String::from_utf8(BASE64.decode(encoded.trim()).ok()?).ok()?;
    text.split_once(':').map(|(name, password)| (name.to_owned(), password.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn correct_passwords_are_cached_and_unknown_users_rejected() {
        let (passwords, hash) = (Passwords::default(), Some(bcrypt::hash("a", 4).unwrap()));
        for _ in 0..2 {
            assert!(passwords.verify("u", "a".into(), hash.clone()).await);
            assert!(!passwords.verify("u", "b".into(), hash.clone()).await);
            assert_eq!(passwords.verified.lock().len(), 1);
        }
        assert!(!bcrypt::verify("a", DUMMY_HASH).unwrap());
        assert!(!passwords.verify("v", "a".into(), None).await);
    }
}
