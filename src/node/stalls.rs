//! Measures how long the runtime keeps a task waiting, and so every request and probe.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use tokio::time::{Instant, sleep_until};

use metrolith_config::telemetry::add::add_in;
use metrolith_env::clock::{Clock, until_next};

/// A stall may be longer than measured by this much. Waking more often would be much of the cost of an idle node.
const INTERVAL: Duration = Duration::from_millis(250);
/// A stall is shown for one to two such periods, so that a scrape sees it.
const PERIOD: Duration = Duration::from_secs(60);

pub(super) struct StallMeter(Gauge<f64, AtomicU64>);

impl StallMeter {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let help = "Longest time that a task waited for a thread in the last one to two minutes";
        Self(add_in(registry, "runtime_longest_stall", help, Unit::Seconds, Gauge::default()))
    }

    /// Runs until dropped.
    pub(super) async fn run(self, clock: Arc<dyn Clock>) {
        let mut longest = Duration::ZERO;
        loop {
            let (earlier, end) = (std::mem::take(&mut longest), Instant::now() + PERIOD);
            while Instant::now() < end {
                let due = Instant::now() + until_next(INTERVAL, &*clock);
                sleep_until(due).await;
                longest = longest.max(due.elapsed());
                self.0.set(longest.max(earlier).as_secs_f64());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stall_is_shown_for_at_least_a_period() {
        let gauge = Gauge::<f64, AtomicU64>::default();
        tokio::spawn(StallMeter(gauge.clone()).run(Arc::new(metrolith_env::clock::ManualClock::default())));
        tokio::task::yield_now().await;
        tokio::time::advance(Duration::from_secs(3)).await;
        for expected in [3.0, 0.0] {
            tokio::time::sleep(PERIOD).await;
            assert_eq!(gauge.get().round(), expected);
        }
    }
}
