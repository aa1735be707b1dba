//! Rule series contain only decided samples, and a step's samples are readable on every node once that step is
//! decided again, unless that decision reports that they still wait.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::super::rules::tenant;
use super::super::workload::select_series;
use super::super::world::World;
use metrolith_model::error::Kind;
use metrolith_model::{METRIC_NAME, MatchOp, Matcher, TimeRange};

const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// Reads all rule results from a node and checks them. `Err` gives the reason why the read did not complete.
pub(in super::super) async fn check(world: &Arc<World>, node: u64) -> Result<(), String> {
    let process = world.process(node).ok_or("node is down")?;
    let written = world.decisions.lock().written();
    // The names of the simulation's recording rules begin with `r:`.
    let matcher = Matcher::new(METRIC_NAME, MatchOp::Regex, "r:.+|ALERTS.*").map_err(|e| e.to_string())?;
    let request = select_series(&process, tenant(), matcher, TimeRange::all());
    let result = tokio::time::timeout(READ_TIMEOUT, request).await.map_err(|_| "read timed out")?;
    if !process.alive.load(Ordering::Relaxed) {
        return Err("node crashed".to_owned());
    }
    let read = match result {
        Ok(read) => read,
        Err(e) if matches!(e.kind, Kind::Unavailable | Kind::Cancelled) => return Err(e.message),
        Err(e) => {
            world.record_violation("results_are_decided", format!("node {node}: {e}"));
            return Err(e.message);
        }
    };
    let mut missing = written;
    let decisions = world.decisions.lock();
    for (labels, samples) in read {
        for (t, v) in samples {
            let sample = (labels.clone(), t);
            missing.remove(&sample);
            if !decisions.has(&sample, v.to_bits()) {
                world.record_violation(
                    "only_decided",
                    format!("node {node}: {labels} is {v} at {t}, but was never decided"),
                );
            }
        }
    }
    if let Some(((labels, t), _)) = missing.first_key_value() {
        let n = missing.len();
        world
            .record_violation("all_decided", format!("node {node}: {n} results are not stored, first {labels} at {t}"));
    }
    Ok(())
}
