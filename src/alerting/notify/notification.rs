//! An alert on its way to an Alertmanager, and its payload.
//!
//! *Invariants:* an alert's `__tenant_id__` is its group's tenant or one of the group's `source_tenants`. Expanding
//! annotations takes at most [`TEMPLATE_TIMEOUT`], plus the time that a slow network or disk needs.
//!
//! *Not here:* external labels and relabelling (`target`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use crate::messages::OpenAlert;
use crate::replicated::alert::Alert;
use crate::replicated::definition::{Definition, GroupKey};
use crate::replicated::log::fingerprint;
use crate::ruler::evaluation::RuleEvaluator;
use metrolith_env::CLOCK_TOLERANCE_MS;
use metrolith_model::cold::CollectTree;
use metrolith_model::time::{DAY_MS, format_timestamp};
use metrolith_model::{Labels, NodeId, TENANT_LABEL, TenantId};
use metrolith_rules::compiled::CompiledRule;
use metrolith_rules::result::RuleSample;
use metrolith_rules::template::{NeedsQuery, TemplateQueryResults};

/// Delay before an unchanged alert is sent again.
pub(super) const RESEND_MS: i64 = 60_000;
/// As in Prometheus, a firing alert is valid for this many resend delays or evaluation intervals, whichever is longer.
const VALIDITY_PERIODS: i64 = 4;
/// How long a lone node makes the alerts valid that the cluster had fired. A resend could undo their resolution by a
/// majority that it does not hear.
const PROLONGED_MS: i64 = DAY_MS;
/// How long an alert waits for template queries whose results are no longer cached.
pub(super) const TEMPLATE_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer annotations and links are not recorded with an open alert, because every node stores them.
const MAX_RECORDED_BYTES: usize = 4096;

pub(super) type Annotations = BTreeMap<String, String>;

/// Identifies an alert within its tenant. Orphans sort last, so that an alert with new labels arrives before the
/// resolution of its old ones.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum AlertKey {
    Rule {
        group: Arc<GroupKey>,
        rule: usize,
        labels: Labels,
    },
    Builtin(Labels),
    /// An open alert that nothing produces any more, with the labels that it was sent with.
    Orphan(Labels),
}

pub(super) struct Notification {
    pub key: AlertKey,
    pub labels: Labels,
    pub starts_at: i64,
    pub resolved_at: Option<i64>,
    /// Whether the alert was resolved before this node took its group over.
    pub is_inherited: bool,
    /// Whether it is valid for [`PROLONGED_MS`].
    pub is_prolonged: bool,
    pub annotations: Annotations,
    pub link: String,
    /// The source of `annotations`, for the alert of a rule.
    pub templates: Option<Templates>,
}

impl Notification {
    /// A firing alert without annotations.
    pub(super) fn new(key: AlertKey, labels: Labels, starts_at: i64, link: String) -> Self {
        let annotations = Annotations::new();
        Self {
            key,
            labels,
            starts_at,
            resolved_at: None,
            is_inherited: false,
            is_prolonged: false,
            annotations,
            link,
            templates: None,
        }
    }

    /// The resolution of an orphan.
    pub(super) fn of_orphan(labels: &Labels, alert: &OpenAlert, now: i64) -> Self {
        Self {
            // Alertmanager ignores an end that lies ahead of its own clock, and an orphan is sent only once. It also
            // rejects an alert that ends before it starts.
            resolved_at: Some((now - CLOCK_TOLERANCE_MS).max(alert.starts_at)),
            annotations: alert.annotations.clone(),
            ..Self::new(AlertKey::Orphan(labels.clone()), labels.clone(), alert.starts_at, alert.link.clone())
        }
    }

    pub(super) fn is_firing(&self) -> bool {
        self.resolved_at.is_none()
    }

    pub(super) fn payload(&self, now: i64) -> Value {
        let interval_ms = self.templates.as_ref().map_or(0, |templates| templates.definition.interval_ms);
        let valid_until = now + validity_ms(interval_ms).max(if self.is_prolonged { PROLONGED_MS } else { 0 });
        let labels: BTreeMap<&str, &str> = self.labels.iter().collect_tree();
        json!({
            "labels": labels,
            "annotations": self.annotations,
            "startsAt": format_timestamp(self.starts_at),
            "endsAt": format_timestamp(self.resolved_at.unwrap_or(valid_until)),
            "generatorURL": self.link,
        })
    }

    pub(super) fn to_open_alert(&self, sender: NodeId) -> (String, OpenAlert) {
        let mut alert = OpenAlert { sender: sender.0, starts_at: self.starts_at, ..OpenAlert::default() };
        if self.annotations.iter().map(|(name, text)| name.len() + text.len()).sum::<usize>() <= MAX_RECORDED_BYTES {
            alert.annotations = self.annotations.clone();
        }
        if self.link.len() <= MAX_RECORDED_BYTES {
            alert.link = self.link.clone();
        }
        if let AlertKey::Builtin(labels) = &self.key {
            alert.builtin_labels = labels.canonical().to_owned();
        }
        (self.labels.canonical().to_owned(), alert)
    }
}

/// All that is needed to expand the annotations of a rule's alert.
#[derive(Clone)]
pub(super) struct Templates {
    pub tenant: TenantId,
    pub definition: Arc<Definition>,
    pub rules: Arc<Vec<CompiledRule>>,
    pub rule: usize,
    pub alert: Alert,
    pub slot: i64,
}

impl Templates {
    pub(super) async fn expand(self, evaluator: Arc<RuleEvaluator>, timeout: Duration) -> Annotations {
        let rule = &self.rules[self.rule];
        let expansion = evaluator.describe(&self.tenant, &self.definition, rule, (&self.alert, self.slot));
        let reason = match tokio::time::timeout(timeout, expansion).await {
            Ok(Ok(expanded)) => return expanded.annotations,
            Ok(Err(e)) => e.to_string(),
            Err(_) => format!("no result within {timeout:.0?}"),
        };
        let mut annotations = self.expand_without_queries(&evaluator, &reason).unwrap_or_default();
        self.alert.annotate(&mut annotations);
        annotations
    }

    /// Lets each query fail with `reason`, which keeps the annotations that have none.
    fn expand_without_queries(&self, evaluator: &RuleEvaluator, reason: &str) -> Option<Annotations> {
        let (rule, template_env) = (&self.rules[self.rule], evaluator.template_env.load_full());
        let result = [RuleSample { labels: self.alert.result.clone(), value: self.alert.value.clone() }];
        let mut failures = TemplateQueryResults::new();
        loop {
            match rule.alert.as_ref()?.present(&rule.name, &result, self.slot, &template_env, &failures) {
                Ok(present) => return Some(present.ok()?.pop()?.annotations),
                Err(NeedsQuery(query)) => failures.insert(query, Err(reason.to_owned())),
            };
        }
    }
}

/// For how long an Alertmanager keeps a firing alert of a group with this interval.
pub(crate) fn validity_ms(interval_ms: i64) -> i64 {
    VALIDITY_PERIODS * RESEND_MS.max(interval_ms)
}

/// Series and rules can set the tenant label to anything, so it stays only if the group reads that tenant.
pub(super) fn with_checked_tenant(labels: &Labels, tenant: &TenantId, definition: &Definition) -> Labels {
    let named = labels.get(TENANT_LABEL);
    let is_read = named == tenant.as_str() || definition.group.source_tenants.iter().any(|source| source == named);
    if named.is_empty() || is_read { labels.clone() } else { labels.with_tenant_label_renamed().build() }
}

/// The link of a notification. It begins as that of Prometheus, which other programs parse. A browser sends no tenant,
/// so the link names it for the page. It names the alert by its fingerprint and the time at which it fired, which also
/// find it in `ALERTS` after it has ended. The labels themselves would tell a receiver what relabelling has removed.
pub(super) fn generator_url(
    external_url: &str,
    expr: &str,
    tenant: &TenantId,
    labels: &Labels,
    fired_at: i64,
) -> String {
    let encode = |text| percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC);
    let mut url = format!("{external_url}/graph?g0.expr={}&g0.tab=1", encode(expr));
    if *tenant != TenantId::anonymous() {
        url = format!("{url}&t={}", encode(tenant.as_str()));
    }
    format!("{url}&alert={:016x}&fired={fired_at}", fingerprint(labels))
}

#[cfg(test)]
mod tests {
    use futures::future::BoxFuture;

    use super::super::test_group;
    use super::*;
    use crate::ruler::evaluation::{RuleQuerier, RuleValue};
    use metrolith_env::SystemClock;
    use metrolith_promql::ParseOptions;
    use metrolith_promql::exec::column::Sample;
    use metrolith_query::jobs::batch::TimedResult;
    use metrolith_query::{QueryBatch, QueryError, QueryRequest};
    use metrolith_rules::compiled::TemplateEnv;

    struct HangingQuerier;

    impl RuleQuerier for HangingQuerier {
        fn query_one(&self, _: QueryRequest) -> BoxFuture<'_, Result<RuleValue, QueryError>> {
            Box::pin(std::future::pending())
        }

        fn query_batch(&self, _: QueryBatch) -> BoxFuture<'_, Vec<Option<TimedResult>>> {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_hanging_template_query_costs_only_its_own_annotation() {
        let env = TemplateEnv { external_labels: Arc::default(), external_url: None, external_url_variable: "".into() };
        let evaluator = Arc::new(RuleEvaluator {
            state: crate::replicated::machine::AlertingStateHandle::default(),
            querier: Arc::new(HangingQuerier),
            template_env: Arc::new(env).into(),
            clock: Arc::new(SystemClock::new()),
            template_results: Default::default(),
        });
        let (key, group) = test_group::at_slot(0);
        let rules = Arc::new(CompiledRule::compile_group(&group.definition.group, ParseOptions::default()).unwrap());
        let alert = Alert::new(Default::default(), Labels::empty(), Sample::Float(7.0));
        let templates = Templates { tenant: key.tenant, definition: group.definition, rules, rule: 0, alert, slot: 0 };
        let annotations = templates.expand(evaluator, TEMPLATE_TIMEOUT).await;
        assert!(
            annotations["plain"] == "7" && annotations["queried"].contains("no result within 2s"),
            "{annotations:?}"
        );
    }

    #[test]
    fn a_link_names_its_alert_and_a_tenant_other_than_the_default() {
        let labels = Labels::from_pairs([("job", "a&b")]);
        let link = |tenant| generator_url("http://m", "a+1", &TenantId::new(tenant).unwrap(), &labels, 5);
        let alert = format!("alert={:016x}&fired=5", fingerprint(&labels));
        assert_eq!(link("anonymous"), format!("http://m/graph?g0.expr=a%2B1&g0.tab=1&{alert}"));
        assert_eq!(link("team-a"), format!("http://m/graph?g0.expr=a%2B1&g0.tab=1&t=team%2Da&{alert}"));
    }

    #[test]
    fn an_orphan_has_ended_even_for_an_alertmanager_whose_clock_is_behind() {
        let open = OpenAlert { starts_at: 1000, ..OpenAlert::default() };
        let ends = [2000, 60_000].map(|now| Notification::of_orphan(&Labels::empty(), &open, now).resolved_at);
        assert_eq!(ends, [Some(1000), Some(50_000)]);
    }

    #[test]
    fn a_firing_alert_ends_four_minutes_after_it_is_sent() {
        let alert = Notification::new(AlertKey::Builtin(Labels::empty()), Labels::empty(), 0, String::new());
        assert_eq!(alert.payload(3_600_000)["endsAt"], "1970-01-01T01:04:00.000Z");
    }
}
