//! What the dispatcher's tasks share.
//!
//! *Not here:* anything that belongs to one tenant (`tenants`, `schedule`).

use std::sync::Arc;

use tokio::sync::watch;

use super::metrics::Metrics;
use super::recorder::Recorder;
use super::standing::Standing;
use super::timing::Timeline;
use crate::alertmanager::service::{Compiled, Service};
use crate::notify::Notifier;
use crate::replicated::liveness::{Liveness, PULSE_VALIDITY};
use crate::ruler::group_task::RulerContext;
use metrolith_config::LiveConfig;
use metrolith_env::{CLOCK_TOLERANCE_MS, Clock};
use metrolith_model::{Labels, NodeId, TenantId};
use metrolith_rules::alertmanager::receivers::Sender;

#[derive(metrolith_macros::SendSync)]
pub struct Context {
    pub(super) me: NodeId,
    pub(super) config: LiveConfig,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) liveness: Arc<Liveness>,
    pub(super) notifier: Arc<Notifier>,
    pub(super) service: Arc<Service>,
    pub(super) sender: Arc<dyn Sender>,
    pub(super) metrics: Metrics,
    pub(super) recorder: Recorder,
    pub(super) standing: watch::Sender<Standing>,
    pub(super) node_url: Arc<str>,
}

impl Context {
    pub fn new(
        me: NodeId,
        config: LiveConfig,
        ruler: &RulerContext,
        service: Arc<Service>,
        sender: Arc<dyn Sender>,
        metrics: Metrics,
    ) -> Self {
        Self {
            me,
            config,
            clock: Arc::clone(&ruler.clock),
            liveness: Arc::clone(&ruler.liveness),
            notifier: Arc::clone(&ruler.notifier),
            recorder: Recorder::new(&service),
            service,
            sender,
            metrics,
            standing: watch::Sender::default(),
            node_url: Arc::clone(&ruler.evaluator.template_env.load().external_url_variable),
        }
    }

    pub(super) fn withheld(&self, tenant: &TenantId) -> Option<&'static str> {
        self.service.client().meta.views.current().withheld(tenant)
    }

    /// A drill sends nothing, so even its death leaves nothing to resolve.
    pub(super) fn claims_list_alerts(&self, tenant: &TenantId) -> bool {
        self.service.client().meta.views.current().withheld(tenant).is_none()
    }

    pub(super) fn promoted_ms(&self, tenant: &TenantId) -> Option<i64> {
        self.service.client().meta.views.current().promoted_ms(tenant)
    }

    /// Whether a pulse has just committed, and the local replica has applied that pulse or the one before.
    pub(super) fn is_current(&self) -> bool {
        let max_age_ms = (PULSE_VALIDITY * 3 / 2 + self.liveness.slack()).as_millis() as i64;
        let state = &self.service.client().state;
        let pulse = state.read().nodes.get(&self.me).copied();
        // The first pulse after an outage also extends the alerts. It is visible a moment before they are.
        let applied_ms = pulse.filter(|pulse| pulse.entry <= *state.applied().borrow()).map(|pulse| pulse.now_ms);
        self.liveness.has_recent_pulse()
            && applied_ms.is_some_and(|ms| (-CLOCK_TOLERANCE_MS..=max_age_ms).contains(&(self.clock.now_ms() - ms)))
    }

    /// An incident closes under the key that opened it, even if the configuration has changed.
    pub(super) fn group_key(
        &self,
        tenant: &TenantId,
        compiled: &Compiled,
        timeline: Timeline<'_>,
        labels: &Labels,
    ) -> String {
        if timeline.is_open() {
            return timeline.record.key.clone();
        }
        let key = timeline.route.group_key(labels);
        // Tenants that share the file share its receivers. The prefix keeps them from closing each other's incidents.
        let operator = self.config.files_tenant();
        if compiled.is_own || *tenant == operator { key } else { format!("{tenant}/{key}") }
    }

    /// A browser sends no tenant, so the link names it.
    pub(super) fn external_url(&self, tenant: &TenantId) -> Arc<str> {
        match *tenant == TenantId::anonymous() {
            true => format!("{}/alertmanager", self.node_url).into(),
            false => format!("{}/alertmanager/t/{tenant}", self.node_url).into(),
        }
    }
}
