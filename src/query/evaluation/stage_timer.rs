//! Times the stages of a query.

use std::sync::Arc;
use std::time::Duration;

use metrolith_env::Clock;

/// A clock and the start of the current stage.
#[derive(Clone)]
pub(crate) struct StageTimer(Arc<dyn Clock>, Duration);

impl StageTimer {
    pub(crate) fn new(clock: &Arc<dyn Clock>) -> Self {
        Self(Arc::clone(clock), Duration::ZERO)
    }

    /// Returns the duration of the current stage and starts the next.
    pub(crate) fn next(&mut self) -> Duration {
        let now = self.0.monotonic();
        now.saturating_sub(std::mem::replace(&mut self.1, now))
    }
}
