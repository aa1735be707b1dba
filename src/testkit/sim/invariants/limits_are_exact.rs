//! While all nodes are reachable, a tenant's series limit is exact, even under concurrent writes through all of them.

use std::sync::Arc;

use futures::future::join_all;

use super::super::world::{NODES, World};
use metrolith_ingest::decode::exposition::push;
use metrolith_ingest::outcome::{Reason, Rejections};
use metrolith_model::{Batch, Labels, SampleRow, TenantId};

/// How many series [`limited_tenant`] may have.
pub(in super::super) const SERIES_LIMIT: u64 = 30;
/// The number of new series written through each node.
const SERIES_PER_NODE: u64 = 12;

pub(in super::super) fn limited_tenant() -> TenantId {
    TenantId::new("limited").unwrap_or_else(|_| TenantId::anonymous())
}

/// Writes more new series than the quota allows. Runs only when nodes compare clocks: only then do they track each
/// other's liveness, which determines the quota coordinator.
pub(super) async fn check(world: &Arc<World>) {
    if !world.compares_clocks {
        return;
    }
    let (tenant, t) = (limited_tenant(), world.now_ms());
    let outcomes =
        join_all((1..=NODES).filter_map(|node| Some((node, world.process(node)?))).map(|(node, process)| {
            let tenant = tenant.clone();
            async move {
                let mut batch = Batch::default();
                for n in 0..SERIES_PER_NODE {
                    let labels = Labels::from_pairs([("__name__", "new"), ("n", &format!("{node}-{n}"))]);
                    push(&mut batch, &tenant, &labels, SampleRow { t, v: 1.0, start: 0 });
                }
                process.ingest.store(&tenant, &mut batch, Rejections::default()).await
            }
        }))
        .await;
    let (mut stored, mut rejected) = (0, 0);
    for outcome in outcomes {
        match outcome {
            Ok(outcome) => {
                stored += outcome.samples;
                rejected += outcome.rejected.count(Reason::MaxSeriesPerUser);
            }
            Err(e) => return world.record_violation("limits_are_exact", format!("write failed without faults: {e}")),
        }
    }
    if (stored, rejected) != (SERIES_LIMIT, NODES * SERIES_PER_NODE - SERIES_LIMIT) {
        world.record_violation(
            "limits_are_exact",
            format!("{stored} series of {SERIES_LIMIT} stored, {rejected} refused"),
        );
    }
}
