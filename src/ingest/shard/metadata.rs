//! The log entries that move or remove metric metadata, from protocol level 13.
//!
//! ```text
//! expire   time in milliseconds
//! delete   tenant | version of the last applied delete | n | n × metric
//! adopt    n | n × (tenant | m | m × (metric | type | help | unit | time))
//! ```
//!
//! *Invariants:* they remove no sample, and a sender restores a row by sending it again.
//!
//! *Not here:* how long rows live (`head::metadata`), proposing (`ingest::forget`, `ingest::delete`,
//! `ingest::flush::metadata`).

use bytes::Bytes;

use super::entry::{ADOPT_METADATA, DELETE_METADATA, EXPIRE_METADATA, VERSION};
use super::machine::ShardState;
use super::totals::ADOPTED;
use metrolith_model::codec::{ByteReader, Malformed, put_str, put_varint, put_zigzag};
use metrolith_model::{METRIC_NAME, Matcher, MetadataRow, MetricType, TenantId};
use metrolith_storage::head::StoredRow;

pub(crate) enum MetadataCommand<'a> {
    Expire {
        now_ms: i64,
    },
    /// Precedes the entry that drops the samples, and does nothing after it.
    Delete {
        tenant: TenantId,
        from: u64,
        metrics: Vec<&'a str>,
    },
    /// The rows of metrics from an earlier epoch. A sealed shard refuses them.
    Adopt(Vec<(TenantId, Vec<StoredRow>)>),
}

impl<'a> MetadataCommand<'a> {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        match self {
            Self::Expire { now_ms } => {
                out.push(EXPIRE_METADATA);
                put_zigzag(&mut out, *now_ms);
            }
            Self::Delete { tenant, from, metrics } => {
                out.push(DELETE_METADATA);
                put_str(&mut out, tenant.as_str());
                put_varint(&mut out, *from);
                put_varint(&mut out, metrics.len() as u64);
                metrics.iter().for_each(|metric| put_str(&mut out, metric));
            }
            Self::Adopt(metrics) => {
                out.push(ADOPT_METADATA);
                put_varint(&mut out, metrics.len() as u64);
                metrics.iter().for_each(|(tenant, rows)| put_metric(&mut out, tenant, rows));
            }
        }
        out.into()
    }

    /// Returns `None` for an entry of another kind.
    pub(super) fn decode(entry: &'a [u8]) -> Result<Option<Self>, Malformed> {
        let [VERSION, kind, rest @ ..] = entry else { return Ok(None) };
        let mut r = ByteReader::new(rest);
        Ok(Some(match *kind {
            EXPIRE_METADATA => Self::Expire { now_ms: r.zigzag("time")? },
            DELETE_METADATA => Self::Delete {
                tenant: TenantId::new(r.str("tenant")?).map_err(|_| r.malformed("tenant"))?,
                from: r.varint("delete")?,
                metrics: (0..r.count("metric count")?).map(|_| r.str("metric name")).collect::<Result<_, _>>()?,
            },
            ADOPT_METADATA => {
                Self::Adopt((0..r.count("metric count")?).map(|_| read_metric(&mut r)).collect::<Result<_, _>>()?)
            }
            _ => return Ok(None),
        }))
    }

    pub(super) fn apply(self, state: &mut ShardState) -> Bytes {
        match self {
            Self::Expire { now_ms } => state.head.expire_metadata(now_ms),
            Self::Delete { tenant, from, metrics } => {
                if state.ledger.last_delete(&tenant).version <= from {
                    metrics.into_iter().for_each(|metric| state.head.delete_metadata(&tenant, metric));
                }
            }
            Self::Adopt(_) if state.ledger.sealed => {}
            Self::Adopt(metrics) => {
                metrics.into_iter().for_each(|(tenant, rows)| state.head.adopt_metadata(&tenant, rows));
                return Bytes::from_static(ADOPTED);
            }
        }
        Bytes::new()
    }
}

/// Applies arbitrary bytes to a shard that has metadata, for the fuzz target. Returns whether they are such an entry.
#[cfg(any(test, feature = "testkit"))]
pub fn apply_arbitrary(entry: &[u8]) -> bool {
    let Ok(Some(command)) = MetadataCommand::decode(entry) else { return false };
    let mut state = ShardState::new(metrolith_storage::head::Head::new(Default::default(), 0));
    let row = MetadataRow { metric: "up".into(), kind: MetricType::Gauge, help: "".into(), unit: "".into() };
    state.head.put_metadata_at(&TenantId::anonymous(), row, Some(1));
    command.apply(&mut state);
    state.head.check_invariants();
    true
}

fn put_metric(out: &mut Vec<u8>, tenant: &TenantId, rows: &[StoredRow]) {
    put_str(out, tenant.as_str());
    put_varint(out, rows.len() as u64);
    for StoredRow { row, sent_ms } in rows {
        put_str(out, &row.metric);
        out.push(row.kind as u8);
        put_str(out, &row.help);
        put_str(out, &row.unit);
        put_zigzag(out, *sent_ms);
    }
}

fn read_metric(r: &mut ByteReader<'_>) -> Result<(TenantId, Vec<StoredRow>), Malformed> {
    let (tenant, mut rows) = (TenantId::new(r.str("tenant")?).map_err(|_| r.malformed("tenant"))?, Vec::new());
    for _ in 0..r.count("row count")? {
        let (metric, kind) = (r.str("metric name")?.into(), MetricType::from_wire(u64::from(r.byte("metric type")?)));
        let row = MetadataRow { metric, kind, help: r.str("help")?.into(), unit: r.str("unit")?.into() };
        rows.push(StoredRow { row, sent_ms: r.zigzag("time")? });
    }
    Ok((tenant, rows))
}

/// Whether a selector matches all series with one of the names of a row, whatever their other labels.
pub fn selects_metric(matchers: &[Matcher], row: &MetadataRow) -> bool {
    row.series_names()
        .any(|name| matchers.iter().all(|matcher| &*matcher.name == METRIC_NAME && matcher.matches(&name)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::RwLock;

    use super::*;
    use crate::limits::series_budget::SeriesBudgets;
    use crate::shard::drop::DropSamples;
    use crate::shard::entry::{SectionBuilder, append_entry, drop_entry};
    use crate::shard::machine::{ShardMachine, SharedShard};
    use metrolith_model::promql::parse_selector;
    use metrolith_raft::StateMachine;
    use metrolith_storage::head::{Head, HeadOptions};

    fn row(metric: &str, help: &str) -> MetadataRow {
        MetadataRow { metric: metric.into(), kind: MetricType::Counter, help: help.into(), unit: "".into() }
    }

    fn time_of(minute: i64) -> i64 {
        1_700_000_000_000 + minute * 60_000
    }

    struct Replica(ShardMachine, SharedShard);

    impl Replica {
        fn new() -> Self {
            let state = Arc::new(RwLock::new(ShardState::new(Head::new(HeadOptions::default(), 0))));
            Self(ShardMachine::new(Arc::clone(&state), SeriesBudgets::default()), state)
        }

        /// Restarts from a snapshot after the entry.
        fn apply(&mut self, entry: &Bytes) {
            self.0.apply(1, entry);
            let mut snapshot = Vec::new();
            self.0.snapshot().unwrap()(&mut snapshot).unwrap();
            self.0.restore(&mut &snapshot[..]).unwrap();
        }

        /// Returns whether the row was logged.
        fn send(&mut self, row: &MetadataRow, minute: Option<i64>) -> bool {
            let tenant = self.1.write().head.tenant_or_create(&TenantId::anonymous());
            if self.1.read().head.has_metadata(tenant, row, minute.map(time_of)) {
                return false;
            }
            let mut section = SectionBuilder::default();
            section.metadata(row);
            section.metadata_sent_ms = minute.map(time_of);
            let section = section.finish(TenantId::anonymous().as_str(), 0);
            self.apply(&append_entry([section.as_slice()].into_iter()));
            true
        }

        fn helps(&self) -> Vec<String> {
            self.1.read().head.metadata(&TenantId::anonymous(), None).iter().map(|row| row.help.to_string()).collect()
        }
    }

    #[test]
    fn a_changed_row_comes_first_and_the_old_one_stays_only_while_it_is_sent() {
        let mut replica = Replica::new();
        for minute in (0..=140).step_by(10) {
            if minute <= 100 {
                replica.send(&row("jobs", "old"), Some(minute));
            }
            replica.send(&row("jobs", "new"), Some(minute));
            assert_eq!(replica.helps().join(" "), if minute < 130 { "new old" } else { "new" }, "minute {minute}");
        }
    }

    #[test]
    fn the_row_that_is_still_sent_comes_first_after_a_rollout() {
        let mut replica = Replica::new();
        for (help, minute) in [("old", 0), ("new", 60), ("old", 61), ("new", 65)] {
            replica.send(&row("jobs", help), Some(minute));
        }
        assert_eq!(replica.helps(), ["new", "old"]);
    }

    #[test]
    fn adopted_rows_keep_their_age_and_replace_none() {
        let (mut old, mut new) = (Replica::new(), Replica::new());
        old.send(&row("a", "moved"), Some(0));
        old.send(&row("b", "outdated"), Some(0));
        new.send(&row("b", "later"), Some(600));
        let adopt = MetadataCommand::Adopt(old.1.read().head.all_metadata()).encode();
        new.apply(&adopt);
        assert_eq!(new.helps(), ["moved", "later"]);
        new.apply(&MetadataCommand::Expire { now_ms: time_of(33 * 60) }.encode());
        new.1.write().ledger.sealed = true;
        assert!(new.0.apply(1, &adopt).is_empty());
        assert_eq!(new.helps(), ["later"]);
    }

    #[test]
    fn only_rows_that_nobody_sends_expire_and_an_upgrade_removes_none() {
        let (mut replica, mut logged) = (Replica::new(), 0);
        replica.send(&row("c", "untimed"), None);
        replica.send(&row("d", "ended"), Some(0));
        for hour in 0..72 {
            logged += u32::from(replica.send(&row("a", "hourly"), Some(hour * 60)));
            if hour % 25 == 0 {
                replica.send(&row("b", "daily"), Some(hour * 60));
            }
            let now_ms = time_of(hour * 60);
            assert_eq!(replica.1.read().head.has_metadata_to_expire(now_ms), hour == 0 || hour == 32);
            replica.apply(&MetadataCommand::Expire { now_ms }.encode());
            assert_eq!(
                replica.helps().join(" "),
                if hour < 32 { "hourly daily untimed ended" } else { "hourly daily" }
            );
        }
        assert_eq!(logged, 12);
    }

    #[test]
    fn a_repeated_delete_keeps_what_was_sent_since() {
        let (mut replica, tenant) = (Replica::new(), TenantId::anonymous());
        let delete = MetadataCommand::Delete { tenant: tenant.clone(), from: 0, metrics: vec!["a"] }.encode();
        replica.send(&row("a", "deleted"), Some(0));
        replica.send(&row("b", "kept"), Some(0));
        replica.apply(&delete);
        replica.apply(&drop_entry(&DropSamples { tenant, from: 0, to: 1, cuts: Vec::new() }));
        replica.send(&row("a", "later"), Some(1));
        replica.apply(&delete);
        assert_eq!(replica.helps(), ["later", "kept"]);
    }

    #[test]
    fn a_selector_with_other_labels_selects_no_whole_metric() {
        let selects = |selector| selects_metric(&parse_selector(selector).unwrap(), &row("jobs", ""));
        assert_eq!(["{}", "jobs_total", "other", r#"jobs{pod="a"}"#].map(selects), [true, true, false, false]);
    }
}
