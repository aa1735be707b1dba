//! Tells a sender's own values of the cluster label from those that its exporters have set.
//!
//! An external label does not replace the label of an exporter. But no exporter sets the labels of `up`, which the
//! sender writes itself. So a value is the sender's *own* if it is on `up`. Any other value *follows* the own values
//! with which it has shared a request.
//!
//! *Invariants:* servers with the same address and replica name stay apart until a request has own values of both. A
//! value that this node cannot relate to an own one is *unknown*, and follows none.
//!
//! *Not here:* what becomes of the series (`verdicts`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use foldhash::fast::RandomState;
use hashbrown::HashMap;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use metrolith_model::TenantId;

/// A value is forgotten once it has not been sent for so long. No useful scrape interval exceeds PromQL's lookback.
const MEMORY: Duration = Duration::from_mins(5);
/// A tenant's further values stay unknown.
const MAX_BYTES_PER_TENANT: usize = 8 << 20;
/// What a value takes beside its text, with its share of the tables.
const OWN_VALUE_BYTES: usize = 1024;
const FOLLOWER_BYTES: usize = 48;

/// What a request shows of its sender, apart from the cluster label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct SenderKey {
    pub(super) address: Option<IpAddr>,
    /// Of the replica name and the sender's selectors.
    pub(super) hash: u64,
}

/// A value of the cluster label in a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct SentValue<'a> {
    pub(super) value: &'a str,
    pub(super) is_on_up: bool,
}

/// What is known of the sender of a request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Identity {
    /// Its own values, also those that the request lacks.
    pub(super) own: BTreeSet<String>,
    /// All values of the request are unknown. `own` then has those of every server with the same key.
    pub(super) is_unknown: bool,
}

/// The values that one server sends, and when it last did.
#[derive(Default)]
struct Server {
    own: BTreeMap<String, Duration>,
    followers: HashMap<u64, Duration, RandomState>,
}

#[derive(Default)]
struct TenantSenders {
    servers: HashMap<SenderKey, Vec<Server>, RandomState>,
    bytes: usize,
}

/// The senders of HA pairs that this node has heard lately.
#[derive(Default)]
pub struct HaSenders(Mutex<HashMap<TenantId, TenantSenders, RandomState>>);

impl HaSenders {
    /// Learns from the values of a request, and returns what is known of its sender.
    pub(super) fn identify(
        &self,
        tenant: &TenantId,
        key: SenderKey,
        sent: &[SentValue<'_>],
        now: Duration,
    ) -> Identity {
        let mut tenants = self.0.lock();
        let TenantSenders { servers, bytes } = tenants.entry(tenant.clone()).or_default();
        let mut known = servers.remove(&key).unwrap_or_default();
        let is_own =
            |one: &&SentValue<'_>| one.is_on_up || known.iter().any(|server| server.own.contains_key(one.value));
        let (own, others): (Vec<&SentValue<'_>>, Vec<_>) = sent.iter().partition(is_own);
        let others = Vec::from_iter(others.iter().map(|one| xxh3_64(one.value.as_bytes())));
        let identity = if own.is_empty() {
            identify_by_followers(&mut known, &others, (now, bytes))
        } else {
            let shares_value = |server: &mut Server| own.iter().any(|one| server.own.contains_key(one.value));
            let mut server = known.extract_if(.., shares_value).reduce(Server::merge).unwrap_or_default();
            own.iter().for_each(|one| server.note_own(one.value, now, bytes));
            server.note_followers(&others, now, bytes);
            let names = server.own.keys().map(String::as_str).chain(own.iter().map(|one| one.value));
            let identity = Identity { own: names.map(str::to_owned).collect(), is_unknown: false };
            known.extend(Some(server).filter(|server| !server.own.is_empty()));
            identity
        };
        if !known.is_empty() {
            servers.insert(key, known);
        }
        identity
    }

    /// Forgets the values that are no longer sent.
    pub fn sweep(&self, now: Duration) {
        self.0.lock().retain(|_, TenantSenders { servers, bytes }| {
            servers.retain(|_, known| {
                known.retain_mut(|server| server.keep_recent(now));
                !known.is_empty()
            });
            *bytes = servers.values().flatten().map(Server::bytes).sum();
            !servers.is_empty()
        });
    }
}

/// For a request without an own value. A large exporter fills many of these.
fn identify_by_followers(known: &mut [Server], sent: &[u64], (now, bytes): (Duration, &mut usize)) -> Identity {
    let is_related = |server: &Server| sent.iter().any(|hash| server.followers.contains_key(hash));
    let (is_unknown, mut own) = (!known.iter().any(is_related), BTreeSet::new());
    for server in known.iter_mut().filter(|server| is_unknown || is_related(server)) {
        own.extend(server.own.keys().cloned());
        if !is_unknown {
            server.note_followers(sent, now, bytes);
        }
    }
    Identity { own, is_unknown }
}

/// Counts `more` bytes, if they fit.
fn take_room(bytes: &mut usize, more: usize) -> bool {
    let fits = *bytes + more <= MAX_BYTES_PER_TENANT;
    if fits {
        *bytes += more;
    }
    fits
}

impl Server {
    fn merge(mut self, other: Self) -> Self {
        self.own.extend(other.own);
        self.followers.extend(other.followers);
        self
    }

    fn note_own(&mut self, value: &str, now: Duration, bytes: &mut usize) {
        if let Some(sent_at) = self.own.get_mut(value) {
            *sent_at = now;
        } else if take_room(bytes, OWN_VALUE_BYTES + value.len()) {
            self.own.insert(value.to_owned(), now);
        }
    }

    fn note_followers(&mut self, hashes: &[u64], now: Duration, bytes: &mut usize) {
        for hash in hashes {
            if self.followers.contains_key(hash) || take_room(bytes, FOLLOWER_BYTES) {
                self.followers.insert(*hash, now);
            }
        }
    }

    /// Returns whether it still has an own value.
    fn keep_recent(&mut self, now: Duration) -> bool {
        self.own.retain(|_, sent_at| now.saturating_sub(*sent_at) < MEMORY);
        self.followers.retain(|_, sent_at| now.saturating_sub(*sent_at) < MEMORY);
        !self.own.is_empty()
    }

    fn bytes(&self) -> usize {
        self.own.keys().map(|value| OWN_VALUE_BYTES + value.len()).sum::<usize>()
            + self.followers.len() * FOLLOWER_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A value with `!` is on `up`. The answer has the own values, after `?` if the request is unknown.
    fn identify(senders: &HaSenders, values: &str, minute: u64) -> String {
        let sent =
            values.split(' ').map(|text| SentValue { value: text.trim_matches('!'), is_on_up: text.contains('!') });
        let (key, now) = (SenderKey { address: None, hash: 0 }, Duration::from_mins(minute));
        let Identity { own, is_unknown } = senders.identify(&TenantId::anonymous(), key, &Vec::from_iter(sent), now);
        Vec::from_iter(is_unknown.then(|| "?".to_owned()).into_iter().chain(own)).join(" ")
    }

    #[test]
    fn an_exporters_value_follows_its_sender_and_joins_no_servers() {
        let senders = HaSenders::default();
        for (values, expected) in [
            ("search", "?"),
            ("search eu!", "eu"),
            ("search proxy", "eu"),
            ("proxy", "eu"),
            ("us", "? eu"),
            ("us! search", "us"),
            ("eu search", "eu"),
            ("search", "eu us"),
            ("db! us", "db us"),
            ("db", "db us"),
        ] {
            assert_eq!(identify(&senders, values, 0), expected, "{values}");
        }
    }

    #[test]
    fn a_flood_of_values_is_bounded_and_then_forgotten() {
        let senders = HaSenders::default();
        identify(&senders, "eu! search", 0);
        let flood = Vec::from_iter((0..MAX_BYTES_PER_TENANT / OWN_VALUE_BYTES).map(|n| format!("{n}!")));
        identify(&senders, &flood.join(" "), 0);
        assert_eq!(["us!", "eu search"].map(|values| identify(&senders, values, 4)), ["us", "eu"]);
        senders.sweep(Duration::from_mins(6));
        assert_eq!(
            ["us", "search", "us!", "us"].map(|values| identify(&senders, values, 6)),
            ["? eu", "eu", "us", "us"]
        );
    }
}
