//! Verifies user passwords against bcrypt hashes, which costs about 100 ms of CPU time each.
//!
//! *Terms:* a *lane* is the queue of the logins with one user name from one address.
//!
//! *Invariants:*
//! - Checks run one at a time, and their verdicts are cached as digests. Wrong passwords never evict right ones.
//! - A lane pauses after a failure, and the pauses of all lanes run in turn. Repeated failures thus take a tenth of a
//!   core in total, and delay only the lanes that have failed.
//! - An unknown user costs no check, but waits as long as the last one took, so that it looks like a wrong password.
//!
//! *Not here:* users and their hashes (`file`).

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use metrolith_env::work::{run_blocking, spawn};

/// A cache is cleared when it reaches this many passwords.
const MAX_CACHED_PASSWORDS: usize = 10_000;
/// The pause after a failure, as a multiple of the time of a check.
const PAUSE_FACTOR: u32 = 9;
/// The time of a check until one is measured: about that of bcrypt's cost 10.
const TYPICAL_CHECK_TIME: Duration = Duration::from_millis(70);
/// Timers are no finer than this.
const MIN_CHECK_TIME: Duration = Duration::from_millis(1);
/// How long a login waits in its lane; less than the 30 s after which Prometheus gives up a write.
const LANE_TIMEOUT: Duration = Duration::from_secs(20);

type Fingerprint = [u8; 32];
/// Tokio's mutex admits its waiters in order.
type Queue = tokio::sync::Mutex<()>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LoginError {
    /// The credentials are missing or wrong.
    Rejected,
    /// The password has not been checked, and may be right.
    Busy,
}

#[derive(Default)]
pub(super) struct Passwords {
    right: Mutex<HashSet<Fingerprint>>,
    wrong: Mutex<HashSet<Fingerprint>>,
    lanes: Mutex<HashMap<Fingerprint, Weak<Queue>>>,
    checks: Queue,
    pauses: Queue,
    last_check_time: Mutex<Option<Duration>>,
}

impl Passwords {
    /// Verifies a password. `hash` is `None` for an unknown user.
    pub(super) async fn verify(
        self: &Arc<Self>,
        client: Option<IpAddr>,
        name: &str,
        password: String,
        hash: Option<String>,
    ) -> Result<(), LoginError> {
        let login = Sha256::digest(format!("{name}:{}:{password}", hash.as_deref().unwrap_or_default())).into();
        if let Some(verdict) = self.cached(&login) {
            return verdict;
        }
        let turn = timeout(LANE_TIMEOUT, self.lane(client, name).lock_owned()).await;
        // A sender's parallel requests all have the same password.
        if let Some(verdict) = self.cached(&login) {
            return verdict;
        }
        let turn = turn.map_err(|_| LoginError::Busy)?;
        let (this, (done, checked)) = (Arc::clone(self), oneshot::channel());
        // A task holds the turn, so that a client cannot skip the pause by disconnecting.
        spawn(async move {
            let (_turn, user_exists) = (turn, hash.is_some());
            let verdict = this.check(login, password, hash).await;
            // The client may be gone.
            let _ = done.send(verdict);
            if verdict.is_err() {
                // Unknown names have cost nothing, and there is no end to them.
                let _pausing = if user_exists { Some(this.pauses.lock().await) } else { None };
                sleep(this.check_time() * PAUSE_FACTOR).await;
            }
        });
        checked.await.unwrap_or(Err(LoginError::Busy))
    }

    fn cached(&self, login: &Fingerprint) -> Option<Result<(), LoginError>> {
        if self.right.lock().contains(login) {
            return Some(Ok(()));
        }
        self.wrong.lock().contains(login).then_some(Err(LoginError::Rejected))
    }

    fn lane(&self, client: Option<IpAddr>, name: &str) -> Arc<Queue> {
        let key = Sha256::digest(format!("{client:?} {name}")).into();
        let mut lanes = self.lanes.lock();
        if lanes.len() == lanes.capacity() {
            lanes.retain(|_, lane| lane.strong_count() > 0);
            // Room for as many again keeps these sweeps rare.
            let in_use = lanes.len();
            lanes.reserve(in_use);
        }
        let known = lanes.entry(key).or_default();
        let lane = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&lane);
        lane
    }

    fn check_time(&self) -> Duration {
        self.last_check_time.lock().unwrap_or(TYPICAL_CHECK_TIME).max(MIN_CHECK_TIME)
    }

    async fn check(&self, login: Fingerprint, password: String, hash: Option<String>) -> Result<(), LoginError> {
        let Some(hash) = hash else {
            sleep(self.check_time()).await;
            return self.record(login, false);
        };
        let _checking = self.checks.lock().await;
        // Many addresses may share one login.
        if let Some(verdict) = self.cached(&login) {
            return verdict;
        }
        let started_at = Instant::now();
        let result = run_blocking(move || bcrypt::verify(password, &hash)).await.map_err(|_| LoginError::Busy)?;
        *self.last_check_time.lock() = Some(started_at.elapsed());
        self.record(login, matches!(result, Ok(true)))
    }

    fn record(&self, login: Fingerprint, is_right: bool) -> Result<(), LoginError> {
        let mut cache = if is_right { self.right.lock() } else { self.wrong.lock() };
        if cache.len() >= MAX_CACHED_PASSWORDS {
            cache.clear();
        }
        cache.insert(login);
        if is_right { Ok(()) } else { Err(LoginError::Rejected) }
    }
}

/// User and password of an `Authorization: Basic` header.
pub(super) fn parse_basic_auth(encoded: &str) -> Option<(String, String)> {
    let text = String::from_utf8(BASE64.decode(encoded.trim()).ok()?).ok()?;
    text.split_once(':').map(|(name, password)| (name.to_owned(), password.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::LoginError::{Busy, Rejected};
    use super::*;

    fn hash_of(password: &str) -> Option<String> {
        Some(bcrypt::hash(password, 4).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn a_password_is_checked_once_and_that_of_an_unknown_user_never() {
        let (passwords, hash) = (Arc::new(Passwords::default()), hash_of("a"));
        let has_checked = || passwords.last_check_time.lock().take().is_some();
        for is_first in [true, false] {
            assert_eq!(passwords.verify(None, "u", "a".into(), hash.clone()).await, Ok(()));
            assert_eq!(passwords.verify(None, "u", "b".into(), hash.clone()).await, Err(Rejected));
            assert_eq!(has_checked(), is_first);
        }
        assert_eq!((passwords.verify(None, "v", "a".into(), None).await, has_checked()), (Err(Rejected), false));
        assert_eq!(passwords.verify(None, "u", "b".into(), hash_of("b")).await, Ok(()), "the password was changed");
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_wrong_passwords_does_not_delay_a_first_login() {
        let (passwords, hash, start) = (Arc::new(Passwords::default()), hash_of("a"), Instant::now());
        let log_in = |client, name: &'static str, password: String| {
            let (passwords, hash) = (Arc::clone(&passwords), hash.clone());
            spawn(async move { passwords.verify(client, name, password, hash).await })
        };
        let flood: Vec<_> = (0..30).map(|n| log_in(None, ["t", "u"][n % 2], n.to_string())).collect();
        for (client, name) in [(None, "v"), (Some([127, 0, 0, 2].into()), "u")] {
            assert_eq!(log_in(client, name, "a".into()).await.unwrap(), Ok(()));
        }
        assert_eq!(flood.iter().filter(|login| login.is_finished()).count(), 2);
        futures::future::join_all(flood).await;
        assert!(start.elapsed() >= MIN_CHECK_TIME * PAUSE_FACTOR * 28, "the two lanes pause in turn");
    }

    #[tokio::test(start_paused = true)]
    async fn an_unchecked_password_is_not_called_wrong() {
        let passwords = Arc::new(Passwords::default());
        let _turn = passwords.lane(None, "u").lock_owned().await;
        assert_eq!(passwords.verify(None, "u", "a".into(), hash_of("a")).await, Err(Busy));
    }
}
