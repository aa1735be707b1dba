//! A *drill* is a cluster on a marked copy of a bucket. It notifies, sends and scrapes nothing until it is *promoted*.
//! A restored copy of one tenant is a drill of its own, which notifies and sends nothing whatever its cluster does.
//!
//! *Invariants:*
//! - The drill precedes the cluster in meta's log, so every state that lists a node knows of it.
//! - The mark is read only when a cluster is created. Nothing turns an existing cluster into a drill.
//! - The mark goes before the drill ends, so the successor of a promoted cluster is never silent.
//! - A tenant is a drill at most once, so a repeated restore cannot undo its promotion.
//!
//! *Not here:* keeping silent (`alerting::notify`, `alerting::alertmanager`, `ingest::pipeline`, `scrape`, `sending`),
//! which tenants become drills (`recovery::drills`).

use std::ops::Bound;

use bytes::Bytes;

use super::amendment::Amendment;
use super::editor::to_error;
use super::{Client, State, Views, protocol};
use crate::store::{self, Bucket};
use metrolith_model::TenantId;
use metrolith_model::error::{Error, HasKind};

const WITHHELD_BY_CLUSTER: &str = "not sent: this cluster is a drill until `metrolith cluster promote`";
const WITHHELD_BY_TENANT: &str = "not sent: this tenant is a drill until `metrolith cluster promote --tenant`";

/// The drill's end is kept as the sequence of this application, because `State` is public and can get no field.
const APP: &str = "drill-end";
/// Followed by a tenant's name.
const TENANT_APP_PREFIX: &str = "drill-end-";
const OPEN_END: i64 = i64::MAX;

impl State {
    pub fn is_drill(&self) -> bool {
        self.drill_end_ms() == Some(OPEN_END)
    }

    /// Whether the tenant is a drill of its own.
    pub fn is_drill_tenant(&self, tenant: &TenantId) -> bool {
        self.tenant_drill_end_ms(tenant) == Some(OPEN_END)
    }

    /// Whether the tenant is a drill of its own, or was one.
    pub fn has_had_drill(&self, tenant: &TenantId) -> bool {
        self.tenant_drill_end_ms(tenant).is_some()
    }

    pub fn drill_tenants(&self) -> Vec<TenantId> {
        let open = self.tenant_drills().filter(|(_, end_ms)| *end_ms == OPEN_END);
        open.filter_map(|(name, _)| TenantId::new(name).ok()).collect()
    }

    /// Why nothing of the tenant may leave the cluster, if that is so. It takes the place of a receiver's answer.
    pub fn withheld(&self, tenant: &TenantId) -> Option<&'static str> {
        match self.is_drill() {
            true => Some(WITHHELD_BY_CLUSTER),
            false => self.is_drill_tenant(tenant).then_some(WITHHELD_BY_TENANT),
        }
    }

    /// When the tenant's silence ended. `None` while it lasts, and if there was none.
    pub fn promoted_ms(&self, tenant: &TenantId) -> Option<i64> {
        self.drill_end_ms().max(self.tenant_drill_end_ms(tenant)).filter(|ms| *ms != OPEN_END)
    }

    /// Grows whenever a drill of any kind begins or ends.
    pub fn drill_changes(&self) -> usize {
        let ends = self.tenant_drills().map(|(_, end_ms)| end_ms).chain(self.drill_end_ms());
        ends.map(|end_ms| if end_ms == OPEN_END { 1 } else { 2 }).sum()
    }

    fn tenant_drills(&self) -> impl Iterator<Item = (&str, i64)> {
        let from_prefix = self.applications.range::<str, _>((Bound::Included(TENANT_APP_PREFIX), Bound::Unbounded));
        from_prefix.map_while(|(app, ms)| Some((app.strip_prefix(TENANT_APP_PREFIX)?, ms.cast_signed())))
    }

    fn tenant_drill_end_ms(&self, tenant: &TenantId) -> Option<i64> {
        self.applications.get(&tenant_app(tenant)).map(|ms| ms.cast_signed())
    }

    pub(super) fn set_tenant_drill_end(&mut self, tenant: &TenantId, end_ms: i64) {
        let begins = end_ms == OPEN_END && !self.has_had_drill(tenant);
        if begins || self.is_drill_tenant(tenant) {
            self.applications.insert(tenant_app(tenant), end_ms.cast_unsigned());
        }
    }

    fn drill_end_ms(&self) -> Option<i64> {
        self.applications.get(APP).map(|ms| ms.cast_signed())
    }

    pub(super) fn set_drill_end(&mut self, end_ms: i64) {
        if self.cluster.is_none() || self.is_drill() {
            self.applications.insert(APP.to_owned(), end_ms.cast_unsigned());
        }
    }
}

fn tenant_app(tenant: &TenantId) -> String {
    format!("{TENANT_APP_PREFIX}{tenant}")
}

/// The entry that makes a tenant a drill, unless it has been one.
pub fn tenant_entry(tenant: &TenantId) -> Bytes {
    Amendment::SetTenantDrillEnd(tenant.clone(), OPEN_END).encode()
}

/// Commits [`tenant_entry`]. Other nodes follow as they apply meta's log.
pub async fn begin_for(meta: &Client, tenant: &TenantId) -> Result<(), Error> {
    meta.views.current().require_level(protocol::TENANT_DRILLS)?;
    meta.propose_entry(tenant_entry(tenant)).await.map_err(to_error)?;
    meta.barrier().await.map_err(to_error)?;
    Ok(())
}

/// Ends the tenant's own drill, if there is one. It can be repeated.
pub async fn promote_tenant(meta: &Client, tenant: &TenantId) -> Result<(), Error> {
    if meta.views.current().is_drill_tenant(tenant) {
        Amendment::SetTenantDrillEnd(tenant.clone(), meta.clock.now_ms()).propose(meta).await?;
        meta.barrier().await.map_err(to_error)?;
    }
    Ok(())
}

/// The entry that must be committed before a cluster is created on `bucket`, if any.
pub async fn founding_entry(bucket: &Bucket, state: &State) -> Result<Option<Bytes>, store::Error> {
    let is_marked = !bucket.is_read_only() && bucket.is_drill().await?;
    // An interrupted start may have been on another bucket.
    let end_ms = if is_marked { OPEN_END } else { 0 };
    Ok((is_marked != state.is_drill()).then(|| Amendment::SetDrillEnd(end_ms).encode()))
}

/// Ends the cluster's drill, if there is one. It can be repeated.
pub async fn promote(meta: &Client, bucket: &Bucket) -> Result<(), Error> {
    let unmarked = bucket.unmark_drill().await;
    unmarked.map_err(|e| Error::new(e.kind(), format!("remove the mark of the drill from the bucket: {e}")))?;
    if meta.views.current().is_drill() {
        Amendment::SetDrillEnd(meta.clock.now_ms()).propose(meta).await?;
        meta.barrier().await.map_err(to_error)?;
    }
    Ok(())
}

/// Resolves once the cluster is no drill.
pub async fn ended(views: &Views) {
    wait_while(views, State::is_drill).await;
}

/// Resolves once [`State::drill_changes`] is no longer `seen`.
pub async fn changed(views: &Views, seen: usize) {
    wait_while(views, |state| state.drill_changes() == seen).await;
}

async fn wait_while(views: &Views, holds: impl Fn(&State) -> bool) {
    let mut views = views.clone();
    while holds(&views.current()) {
        if views.changed().await.is_none() {
            return std::future::pending().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use metrolith_fixtures::golden::golden_list;

    use super::*;
    use crate::meta::{ClusterId, snapshot};

    async fn begin_on(bucket: &Bucket, state: &mut State) {
        let entry = founding_entry(bucket, state).await.unwrap().unwrap();
        Amendment::decode(&entry).unwrap().apply(state);
    }

    #[tokio::test]
    async fn only_a_new_cluster_on_a_marked_bucket_becomes_a_drill() {
        let [marked, plain] = ["memory://"; 2].map(|url| Bucket::open(url).unwrap());
        let mut state = State::default();
        marked.mark_as_drill().await.unwrap();
        assert_eq!(founding_entry(&plain, &state).await.unwrap(), None);
        assert_eq!(founding_entry(&marked.clone().read_only(), &state).await.unwrap(), None);
        for (bucket, is_drill) in [(&marked, true), (&plain, false), (&marked, true)] {
            begin_on(bucket, &mut state).await;
            assert_eq!(state.is_drill(), is_drill);
        }
        state.cluster = Some(ClusterId(uuid::Uuid::from_u128(1)));
        state = snapshot::decode(snapshot::encode(&state).into()).unwrap();
        assert_eq!((state.is_drill(), state.promoted_ms(&TenantId::anonymous())), (true, None));
        for end_ms in [7, 9, OPEN_END] {
            state.set_drill_end(end_ms);
            assert_eq!((state.is_drill(), state.promoted_ms(&TenantId::anonymous())), (false, Some(7)));
        }
    }

    #[test]
    fn a_tenant_is_a_drill_at_most_once_and_silences_no_other() {
        let [copy, other] = ["copy", "cop"].map(|name| TenantId::new(name).unwrap());
        let promotion = |tenant: &TenantId, ms| Amendment::SetTenantDrillEnd(tenant.clone(), ms).encode();
        let entries = [promotion(&other, 5), tenant_entry(&copy), promotion(&copy, 7), tenant_entry(&copy)];
        let expected = [(false, None, 0), (true, None, 1), (false, Some(7), 2), (false, Some(7), 2)];
        let mut state = State::default();
        for (entry, expected) in golden_list("meta_tenant_drills_1.bin", &entries).iter().zip(expected) {
            Amendment::decode(entry).unwrap().apply(&mut state);
            state = snapshot::decode(snapshot::encode(&state).into()).unwrap();
            assert_eq!((state.withheld(&copy).is_some(), state.promoted_ms(&copy), state.drill_changes()), expected);
            assert_eq!(state.drill_tenants().contains(&copy), expected.0);
            assert_eq!((state.withheld(&other), state.has_had_drill(&other), state.is_drill()), (None, false, false));
        }
    }

    #[test]
    fn a_tenant_is_silent_until_both_its_cluster_and_itself_are_promoted() {
        let (mut state, copy) = (State::default(), TenantId::anonymous());
        state.set_drill_end(OPEN_END);
        state.set_tenant_drill_end(&copy, OPEN_END);
        let mut tenant_first = state.clone();
        tenant_first.set_tenant_drill_end(&copy, 7);
        assert_eq!((tenant_first.withheld(&copy), tenant_first.promoted_ms(&copy)), (Some(WITHHELD_BY_CLUSTER), None));
        state.set_drill_end(7);
        assert_eq!((state.withheld(&copy), state.promoted_ms(&copy)), (Some(WITHHELD_BY_TENANT), None));
        state.set_tenant_drill_end(&copy, 9);
        assert_eq!((state.withheld(&copy), state.promoted_ms(&copy)), (None, Some(9)));
    }
}
