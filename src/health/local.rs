//! The checks that a node makes of itself.
//!
//! *Invariants:* no check sends a request. A summary quotes no configuration file, which may hold secrets. What many
//! nodes see for one cause, such as a flush backlog, is a symptom of the cluster.
//!
//! *Not here:* the bucket's probe (`bucket`), comparing nodes (`cluster`).

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;

use super::kinds::{self, Kind};
use super::settings::SharedSettings;
use super::symptoms::{DEFAULT_HOLD, ROUND, Symptom, Symptoms, list};
use crate::alerting::notify::{Notifier, RuleWatch};
use crate::compact::Compactor;
use crate::env::CLOCK_TOLERANCE_MS;
use crate::env::disk::DiskSpace;
use crate::ingest::Ingest;
use crate::ingest::advice::SHARED_SERIES_REMEDY;
use crate::meta::placement::copies;
use crate::model::NodeId;
use crate::model::time::format_timestamp;
use crate::peers::tls::Validity;
use crate::proto::v1::{HealthReport, LedGroup};
use crate::query::Queries;
use crate::raft::{self, Group, Host};
use crate::recovery::Recovery;
use crate::{meta, scrape};

const MINUTE: Duration = Duration::from_secs(60);
/// With less free space, the log may be unable to begin a segment.
const FULL_DISK_BYTES: u64 = 64 << 20;
/// A disk is low below a tenth of its size, unless it has this much free.
const AMPLE_DISK_BYTES: u64 = 20 << 30;
/// A certificate is expiring in the last fifth of its life, but no earlier than this. Tools renew at a third.
const MAX_EXPIRY_WARNING_S: i64 = 14 * 86_400;

/// The state of the web configuration, which lies above this module.
pub(crate) struct WebStatus {
    pub is_rejected: bool,
    pub certificate: Option<Validity>,
}

/// The parts of a node that the checks read.
pub(crate) struct Sources {
    pub me: NodeId,
    pub host: Host,
    pub meta: meta::Client,
    pub ingest: Arc<Ingest>,
    pub queries: Arc<Queries>,
    pub compactor: Arc<Compactor>,
    pub notifier: Arc<Notifier>,
    pub recovery: Arc<Recovery>,
    pub scrape: Arc<scrape::Manager>,
    pub web: Box<dyn Fn() -> WebStatus + Send + Sync>,
    pub raft_metrics: raft::Metrics,
    pub meta_metrics: meta::Metrics,
    pub damaged_reads: Counter,
}

/// Tells whether a counter has grown lately. It must be asked once in every round.
#[derive(Default)]
struct Growth {
    value: u64,
    since_growth: Option<Duration>,
}

impl Growth {
    fn within(&mut self, period: Duration, counter: &Counter) -> bool {
        let before = std::mem::replace(&mut self.value, counter.get());
        self.since_growth =
            if self.value > before { Some(Duration::ZERO) } else { self.since_growth.map(|age| age + ROUND) };
        self.since_growth.is_some_and(|age| age < period)
    }
}

#[derive(Default)]
struct Failures {
    slow_fsyncs: Growth,
    snapshots: Growth,
    writes: Growth,
    flushes: Growth,
    catalog_copies: Growth,
    damaged_reads: Growth,
    scrapes: Growth,
}

pub(super) struct LocalChecks {
    sources: Sources,
    failures: Failures,
    rules: RuleWatch,
    symptoms: Symptoms,
    settings: SharedSettings,
    has_shared_series: bool,
}

impl LocalChecks {
    pub(super) fn new(sources: Sources) -> Self {
        let rules = RuleWatch::new(&sources.ingest.config, DEFAULT_HOLD);
        Self {
            sources,
            failures: Failures::default(),
            rules,
            symptoms: Symptoms::default(),
            settings: SharedSettings::default(),
            has_shared_series: false,
        }
    }

    /// Runs one round. It may block on the disk.
    pub(super) fn report(&mut self, bucket: Option<Symptom>) -> HealthReport {
        let (state, groups) = (self.sources.meta.views.current(), self.sources.host.groups());
        let name = state.name_of(self.sources.me);
        let of_node = [self.disk(&name), self.load(&name), self.clock(&name), self.files(&name)];
        let of_cluster =
            [leaders(&state, &groups), self.backlogs(&state), self.compaction(), self.alerting(), self.scraping()];
        let present = of_node.into_iter().flatten().map(|symptom| symptom.on(&name));
        let present = present
            .chain(of_cluster.into_iter().flatten())
            .chain(bucket)
            .chain(self.shared_series())
            .chain(self.tenants().into_iter().flatten())
            .chain(super::recovery::symptoms(&self.sources))
            .chain(replication(&state, self.sources.ingest.config.replication))
            .collect();
        let Sources { meta, scrape, .. } = &self.sources;
        HealthReport {
            findings: self.symptoms.observe(present),
            slow_peers: meta.peers.slow_peers(meta.clock.monotonic()).iter().map(|node| node.0).collect(),
            moving_groups: groups.iter().filter_map(|group| moving_group(&state, group)).collect(),
            jobs: scrape.job_health(),
            settings: self.settings.current(&self.sources.ingest.config),
            has_same_settings: false,
        }
    }

    fn disk(&mut self, name: &str) -> Vec<Symptom> {
        let Sources { host, ingest, raft_metrics, .. } = &self.sources;
        let mut found = Vec::from_iter(disk_space(
            name,
            DiskSpace::of(&ingest.config.data_dir),
            host.is_stalled() && !host.is_hung(),
        ));
        found.extend(host.is_hung().then(|| hung_disk(name)));
        if self.failures.slow_fsyncs.within(MINUTE / 2, &raft_metrics.log_slow_fsyncs) {
            let summary = format!("The disk of {name} keeps taking over {:?} for an fsync.", raft::Metrics::SLOW_FSYNC);
            found.push(Symptom::new(&kinds::DISK_SLOW, summary).after(2 * MINUTE));
        }
        if self.failures.snapshots.within(5 * MINUTE, &raft_metrics.snapshots_failed) {
            let summary = format!("{name} has failed to write a snapshot, without which its log keeps growing.");
            found.push(Symptom::new(&kinds::SNAPSHOTS_FAILING, summary));
        }
        found
    }

    fn load(&mut self, name: &str) -> Vec<Symptom> {
        let (ingest, mut found) = (&self.sources.ingest, Vec::new());
        let has_refused = self.failures.writes.within(MINUTE / 2, &ingest.metrics.overloaded);
        let refusal = |reason: &str| Symptom::new(&kinds::WRITES_REFUSED, format!("{name} refuses {reason}."));
        if ingest.metrics.backlog_bytes.get().unsigned_abs() > ingest.config.flush.max_backlog_bytes.0 {
            found.push(refusal("all writes, because it has reached flush.max_backlog_bytes"));
        } else if !ingest.gate.accepts_new_series() {
            found.push(refusal("new series, because it has reached head.max_memory_bytes"));
        } else if has_refused {
            found.push(refusal("some writes with 503, because of overload").after(MINUTE / 2));
        }
        if self.sources.queries.is_saturated() {
            let summary = format!("Queries wait on {name}, because it stays at query.max_concurrency.");
            found.push(Symptom::new(&kinds::QUERIES_QUEUED, summary).after(MINUTE / 2));
        }
        found
    }

    fn clock(&self, name: &str) -> Vec<Symptom> {
        let (clock, senders) = (&self.sources.meta.clock, &self.sources.ingest.senders);
        let from_nodes = Some(clock.deviation_ms(clock.machine_ms())).filter(|ms| ms.abs() > CLOCK_TOLERANCE_MS);
        // A single node can compare its clock only with the timestamps of samples.
        let from_senders = || {
            senders.skew(clock.monotonic()).map(|skew| (skew.ahead_ms.saturating_neg(), "the samples of all senders"))
        };
        let offset = from_nodes.map(|ms| (ms, "those of the other nodes")).or_else(from_senders);
        Vec::from_iter(offset.map(|(ms, reference)| {
            let (seconds, direction) = (ms.unsigned_abs() / 1000, if ms > 0 { "ahead of" } else { "behind" });
            Symptom::new(&kinds::CLOCK_WRONG, format!("The clock of {name} is {seconds} s {direction} {reference}."))
        }))
    }

    fn files(&self, name: &str) -> Vec<Symptom> {
        let Sources { meta, notifier, web, .. } = &self.sources;
        let (web, now_s) = (web(), meta.clock.now_ms() / 1000);
        let certificates = [("HTTP", web.certificate), ("gRPC", meta.peers.certificate())].into_iter();
        let mut found: Vec<Symptom> = certificates
            .filter_map(|(server, validity)| expiry(&format!("The {server} certificate of {name}"), validity?, now_s))
            .collect();
        let mut rejected = notifier.rejected_files();
        rejected.extend(web.is_rejected.then_some("web_config_file"));
        found.extend(listing(&kinds::CONFIGURATION_REJECTED, &format!("{name} cannot load"), &rejected));
        found
    }

    fn backlogs(&mut self, state: &meta::State) -> Vec<Symptom> {
        let (Sources { ingest, meta_metrics, .. }, mut found) = (&self.sources, Vec::new());
        // Each flush has a backlog while it runs.
        let hold = |is_failing| if is_failing { DEFAULT_HOLD } else { 15 * MINUTE };
        let flush_hold = hold(self.failures.flushes.within(MINUTE, &ingest.metrics.flush_failures));
        let copy_hold = hold(self.failures.catalog_copies.within(MINUTE, &meta_metrics.copy_failures));
        let (bytes, (versions, _)) = (ingest.metrics.backlog_bytes.get().unsigned_abs(), state.backlog());
        if bytes > 0 {
            let summary =
                format!("Flushes fail or lag: {} MiB wait for the bucket on one node.", bytes.div_ceil(1 << 20));
            found.push(Symptom::new(&kinds::FLUSH_BACKLOG, summary).after(flush_hold));
        }
        if versions > 0 {
            let summary =
                format!("The tables in the bucket lack commits ({versions}), so backups and other readers do too.");
            found.push(Symptom::new(&kinds::CATALOG_BACKLOG, summary).after(copy_hold));
        }
        found
    }

    fn compaction(&mut self) -> Vec<Symptom> {
        let (Sources { compactor, damaged_reads, .. }, mut found) = (&self.sources, Vec::new());
        let failed = compactor.metrics.failed_tables.get();
        if failed > 0 {
            // The next pass gets its chance first.
            let summary = format!("Compaction keeps failing for some tenants ({failed}), so their blocks pile up.");
            found.push(
                Symptom::new(&kinds::COMPACTION_BACKLOG, summary).after(2 * compactor.options.interval + DEFAULT_HOLD),
            );
        } else if compactor.pass_lock.try_lock().is_err() {
            let summary = "Compaction has a backlog that it has not worked off yet.";
            found.push(Symptom::new(&kinds::COMPACTION_BACKLOG, summary).after(180 * MINUTE));
        }
        if self.failures.damaged_reads.within(60 * MINUTE, damaged_reads) || compactor.metrics.quarantined.get() > 0 {
            found.push(Symptom::new(
                &kinds::BLOCK_UNREADABLE,
                "A block in the bucket is damaged or missing. The log names it.",
            ));
        }
        found
    }

    fn alerting(&mut self) -> Vec<Symptom> {
        let notifier = &self.sources.notifier;
        let groups = notifier.troubled_groups(&mut self.rules);
        let found = [
            listing(&kinds::RULES_FAILING, "Rules fail in", &groups.failing),
            listing(&kinds::RULES_BEHIND, "Evaluations are late or skipped in", &groups.behind),
            listing(&kinds::NOTIFICATIONS_FAILING, "Alerts do not reach", &notifier.failing_destinations()),
            listing(&kinds::SENDING_IMPAIRED, "Remote write:", &notifier.sending_problems.lock()),
            listing(&kinds::OBJECTS_REJECTED, "Not in effect:", &self.sources.scrape.supplied.borrow().subjects()),
        ];
        found.into_iter().flatten().collect()
    }

    fn tenants(&self) -> [Option<Symptom>; 2] {
        let (ingest, now) = (&self.sources.ingest, self.sources.ingest.clock.monotonic());
        [
            listing(&kinds::SERIES_REFUSED, "New series are refused:", &ingest.quotas.groups.refusals.current(now)),
            listing(&kinds::SERIES_MERGED, "Samples are mixed:", &ingest.shaping.merged.current(now)),
        ]
    }

    fn shared_series(&mut self) -> Option<Symptom> {
        let series = self.sources.ingest.shared_series();
        let (was_known, series) = (std::mem::replace(&mut self.has_shared_series, series.is_some()), series?);
        if !was_known {
            tracing::warn!(series, "several senders write one series, so its rates are wrong: {SHARED_SERIES_REMEDY}");
        }
        Some(Symptom::new(&kinds::SERIES_SHARED, format!("Several senders write {series}, so its rates are wrong.")))
    }

    fn scraping(&mut self) -> Vec<Symptom> {
        let limited = self.sources.scrape.limited_jobs();
        let limited =
            Vec::from_iter(limited.iter().map(|(tenant, job, limit)| format!("{job} (tenant {tenant}, {limit})")));
        let metrics = &self.sources.scrape.context.metrics;
        let drops = self.failures.scrapes.within(MINUTE / 2, &metrics.dropped);
        if let Some(symptom) = listing(&kinds::SCRAPING_IMPAIRED, "Limits refuse scraped samples of", &limited) {
            return vec![symptom];
        }
        let summary = if drops {
            "Scrapes are dropped, because they cannot be stored."
        } else if metrics.problems.get() > 0 {
            "A scrape job has a failing discovery, invalid targets, differing settings, or nodes that cannot scrape it."
        } else {
            return Vec::new();
        };
        vec![Symptom::new(&kinds::SCRAPING_IMPAIRED, summary)]
    }
}

/// A symptom whose summary ends with `names`, unless there are none.
fn listing(kind: &Kind, start: &str, names: &[impl std::fmt::Display]) -> Option<Symptom> {
    (!names.is_empty()).then(|| Symptom::new(kind, format!("{start} {}.", list(names))))
}

fn leaders(state: &meta::State, groups: &[Group]) -> Vec<Symptom> {
    let is_placed =
        |group: &Group| state.groups.get(&group.id()).is_some_and(|to| to.replicas.contains_key(&group.replica()));
    let leaderless = groups.iter().filter(|group| group.leader().is_none() && group.is_voter() && is_placed(group));
    let names: Vec<String> = leaderless.map(|group| group.id().name()).collect();
    Vec::from_iter(
        listing(&kinds::LEADER_MISSING, "No leader is known for", &names).map(|found| found.after(MINUTE / 2)),
    )
}

/// The voters of a group that this node leads, if they differ from its placement.
fn moving_group(state: &meta::State, group: &Group) -> Option<LedGroup> {
    let placement = state.groups.get(&group.id()).filter(|_| group.is_leader())?;
    let voters = group.members().voters;
    (voters != placement.replicas)
        .then(|| LedGroup { group: group.id().0, voting_nodes: voters.values().map(|node| node.0).collect() })
}

pub(super) fn hung_disk(name: &str) -> Symptom {
    let summary = format!("The disk of {name} does not answer, so each of its shards is one replica short.");
    Symptom::new(&kinds::DISK_HUNG, summary).on(name)
}

fn replication(state: &meta::State, asked: u32) -> Option<Symptom> {
    let kept = copies::desired(state.replication);
    let summary =
        format!("The setting replication asks for {asked} copies of each shard, but the cluster keeps {kept}.");
    (kept < asked as usize && !state.has_single_stateful_node()).then(|| Symptom::new(&kinds::REPLICATION_LOW, summary))
}

fn disk_space(name: &str, space: Option<DiskSpace>, is_stalled: bool) -> Option<Symptom> {
    // Some file systems report no size.
    let space = space.filter(|space| space.total_bytes > 0);
    if is_stalled || space.is_some_and(|space| space.free_bytes < FULL_DISK_BYTES) {
        return Some(Symptom::new(&kinds::DISK_FULL, format!("The disk of {name} is full.")));
    }
    let DiskSpace { total_bytes, free_bytes } = space?;
    let summary = format!("The disk of {name} has {} of {} MiB free.", free_bytes >> 20, total_bytes >> 20);
    (free_bytes < (total_bytes / 10).min(AMPLE_DISK_BYTES)).then(|| Symptom::new(&kinds::DISK_LOW, summary))
}

fn expiry(subject: &str, Validity { from_s, until_s }: Validity, now_s: i64) -> Option<Symptom> {
    let (kind, verb) = match until_s - now_s {
        ..0 => (&kinds::CERTIFICATE_EXPIRED, "expired"),
        left_s if left_s < ((until_s - from_s) / 5).min(MAX_EXPIRY_WARNING_S) => {
            (&kinds::CERTIFICATE_EXPIRING, "expires")
        }
        _ => return None,
    };
    Some(Symptom::new(kind, format!("{subject} {verb} at {}.", format_timestamp(until_s * 1000))).after(Duration::ZERO))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(symptom: Option<Symptom>) -> String {
        symptom.map(|symptom| symptom.finding.kind).unwrap_or_default()
    }

    #[test]
    fn a_disk_is_judged_by_its_share_and_its_bytes() {
        let judge = |free_mib: u64, total_gib: u64, is_stalled| {
            kind(disk_space(
                "a",
                Some(DiskSpace { total_bytes: total_gib << 30, free_bytes: free_mib << 20 }),
                is_stalled,
            ))
        };
        assert_eq!([judge(2000, 10, false), judge(50_000, 4000, false), judge(0, 0, false)], ["", "", ""]);
        assert_eq!(
            [judge(900, 10, false), judge(10, 10, false), judge(9000, 10, true)],
            ["disk_low", "disk_full", "disk_full"]
        );
    }

    #[test]
    fn a_short_lived_certificate_is_not_always_expiring() {
        let judge = |life_h: i64, left_h: i64| {
            kind(expiry("It", Validity { from_s: 0, until_s: life_h * 3600 }, (life_h - left_h) * 3600))
        };
        assert_eq!([judge(24, 8), judge(24, 4), judge(24, -1)], ["", "certificate_expiring", "certificate_expired"]);
        assert_eq!([judge(8760, 15 * 24), judge(8760, 13 * 24)], ["", "certificate_expiring"]);
    }

    #[test]
    fn growth_is_remembered_for_its_period() {
        let (mut growth, counter) = (Growth::default(), Counter::default());
        let seen = [0, 1, 0, 0, 2].map(|added| {
            counter.inc_by(added);
            growth.within(2 * ROUND, &counter)
        });
        assert_eq!(seen, [false, true, true, false, true]);
    }
}
