//! Tracks how old a tenant's new samples can be, so that readers notice when a larger out-of-order window admits older
//! ones. Each node has its own setting, so only the log tells which windows are in use.
//!
//! *Invariants:* a watermark depends only on the log from its `since` on, so replicas with the same `since` have the
//! same watermark. It affects no append and is not in snapshots: a restored head promises nothing until the next
//! write. Readers cache the times of history whatever `t` is, so history always changes `since`.
//!
//! *Not here:* what is cached (`query::settled`), rejecting late samples (`append`).

use super::core::Head;
use metrolith_model::TenantId;

/// The index of a log entry, and the position of a section in it.
type LogPosition = (u64, u64);

/// The index of a `since` that names a restored state.
const RESTORED: u64 = u64::MAX;

/// While `since` is unchanged, `t` never falls and the head accepts no sample before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watermark {
    /// Milliseconds.
    pub t: i64,
    pub since: LogPosition,
}

impl Head {
    #[inline]
    pub fn watermark(&self, tenant: &TenantId) -> Option<Watermark> {
        self.tenants[self.tenant(tenant)?.0 as usize].watermark
    }

    /// Withdraws the watermark if the limit admits any of `times` before it. Call it before appending these samples.
    pub fn check_watermark(&mut self, tenant: &TenantId, ooo_limit_ms: i64, mut times: impl Iterator<Item = i64>) {
        let Some(tenant) = self.tenant(tenant).map(|at| &mut self.tenants[at.0 as usize]) else { return };
        let oldest = tenant.newest.saturating_sub(ooo_limit_ms);
        // Unless the limit has grown, the samples need not be looked at.
        tenant.watermark.take_if(|mark| oldest < mark.t && times.any(|t| (oldest..mark.t).contains(&t)));
    }

    /// Raises or starts the watermark, after the samples at `position` have been appended.
    #[inline]
    pub fn advance_watermark(&mut self, tenant: &TenantId, ooo_limit_ms: i64, position: LogPosition) {
        let Some(tenant) = self.tenant(tenant).map(|at| &mut self.tenants[at.0 as usize]) else { return };
        let t = tenant.newest.saturating_sub(ooo_limit_ms);
        tenant.watermark.take_if(|mark| self.history.is_appending || mark.since.0 == RESTORED);
        let mark = tenant.watermark.get_or_insert(Watermark { t, since: position });
        mark.t = mark.t.max(t);
    }

    /// Tells this restored state from one with other history. A new sample changes the count of samples, until a flush
    /// changes the `last_flush`.
    pub fn mark_restored(&mut self, last_flush: u64) {
        let since = (RESTORED, last_flush << 40 ^ self.stats().samples);
        self.tenants.iter_mut().for_each(|tenant| tenant.watermark = Some(Watermark { t: i64::MIN, since }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::head::{HeadOptions, HeadPartKind, HeadReader, PartReader};
    use metrolith_model::{Labels, TimeRange};

    #[test]
    fn a_part_carries_the_watermark_only_on_request() {
        let (mut head, tenant) = (Head::new(HeadOptions::default(), 0), TenantId::anonymous());
        let id = head.get_or_create(&tenant, 1, Labels::from_pairs([("__name__", "up")]).canonical());
        head.append_float(id, 100, 1.0, 0, 30);
        head.advance_watermark(&tenant, 30, (7, 2));
        let received = [None, head.watermark(&tenant)].map(|watermark| {
            let admit = |_| Ok::<_, ()>(());
            let part = HeadReader::new(&mut &head, &tenant).part(HeadPartKind::Tenant, &[], TimeRange::all(), admit);
            let mut reader = PartReader::default();
            part.unwrap()
                .with_watermark(watermark)
                .into_frames()
                .for_each(|frame| reader.read(&frame.unwrap()).unwrap());
            reader.finish().unwrap().watermark(&tenant)
        });
        assert_eq!(received, [None, Some(Watermark { t: 70, since: (7, 2) })]);
    }
}
