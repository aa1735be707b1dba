//! The outcome of a write request: counts of stored samples, and of rejected samples by reason.
//!
//! *Invariants:* the label values and ids of a [`Reason`] never change, because dashboards and runbooks refer to them.
//!
//! *Not here:* the checks (`decode`, `limits::admit`, the shard's head), status codes (`api`).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use metrolith_model::TenantId;
use metrolith_model::error::Kind;

/// A tenant's counters end after so many hours without a write. A daily job keeps them.
const MAX_SILENT_HOURS: u32 = 26;

/// Why a sample was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Reason {
    /// A label has no name, is not UTF-8, references a missing symbol, or is outside its sender's selectors.
    LabelInvalid,
    /// Two labels of the same name.
    DuplicateLabelNames,
    /// The label set exceeds the decoder's limits, which apply to all tenants.
    LabelSetTooLong,
    MissingMetricName,
    /// More labels than the tenant may use.
    MaxLabelNamesPerSeries,
    /// A longer label name than the tenant may use.
    LabelNameTooLong,
    /// A longer label value than the tenant may use.
    LabelValueTooLong,
    /// An inconsistent native histogram.
    NativeHistogramInvalid,
    /// An exemplar that is malformed, too long, or outside the accepted times.
    ExemplarInvalid,
    /// A timestamp further ahead of the current time than the tenant's limit allows.
    TooFarInFuture,
    /// A timestamp before the out-of-order window, the retention period or the year 1.
    SampleTooOld,
    /// A different value is stored at this timestamp.
    NewValueForTimestamp,
    /// A new series while the tenant is at its series limit.
    MaxSeriesPerUser,
    /// The shard's head holds its maximum number of windows and must be flushed first.
    TooManyWindows,
    /// Out of order within its series and outside the out-of-order window. Applies only if
    /// `limits.out_of_order_time_window` is under an hour.
    SampleOutOfOrder,
    /// A new series while the heads are at their memory limit.
    HeadFull,
    /// A new HA cluster while the tenant is at its limit of them.
    TooManyHaClusters,
    /// Another OTLP sender writes the same series.
    SecondSender,
}

impl Reason {
    pub const ALL: [Self; 18] = [
        Self::LabelInvalid,
        Self::DuplicateLabelNames,
        Self::LabelSetTooLong,
        Self::MissingMetricName,
        Self::MaxLabelNamesPerSeries,
        Self::LabelNameTooLong,
        Self::LabelValueTooLong,
        Self::NativeHistogramInvalid,
        Self::ExemplarInvalid,
        Self::TooFarInFuture,
        Self::SampleTooOld,
        Self::NewValueForTimestamp,
        Self::MaxSeriesPerUser,
        Self::TooManyWindows,
        Self::SampleOutOfOrder,
        Self::HeadFull,
        Self::TooManyHaClusters,
        Self::SecondSender,
    ];

    /// Value of the metric label `reason` (Mimir's, where it has one).
    pub fn as_str(self) -> &'static str {
        match self {
            Self::LabelInvalid => "label_invalid",
            Self::DuplicateLabelNames => "duplicate_label_names",
            Self::LabelSetTooLong => "label_set_too_long",
            Self::MissingMetricName => "missing_metric_name",
            Self::MaxLabelNamesPerSeries => "max_label_names_per_series",
            Self::LabelNameTooLong => "label_name_too_long",
            Self::LabelValueTooLong => "label_value_too_long",
            Self::NativeHistogramInvalid => "native_histogram_invalid",
            Self::ExemplarInvalid => "exemplar_invalid",
            Self::TooFarInFuture => "too_far_in_future",
            Self::SampleTooOld => "sample_too_old",
            Self::NewValueForTimestamp => "new_value_for_timestamp",
            Self::MaxSeriesPerUser => "per_user_series_limit",
            Self::TooManyWindows => "too_many_windows",
            Self::SampleOutOfOrder => "sample_out_of_order",
            Self::HeadFull => "head_full",
            Self::TooManyHaClusters => "too_many_ha_clusters",
            Self::SecondSender => "second_sender",
        }
    }

    /// The reason with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.as_str() == name)
    }

    /// The id included in error messages. It is Mimir's where Mimir has one, so that runbooks for Mimir apply.
    pub fn id(self) -> &'static str {
        match self {
            Self::LabelInvalid => "err-mimir-label-invalid",
            Self::DuplicateLabelNames => "err-mimir-duplicate-label-names",
            Self::LabelSetTooLong => "err-mimir-label-set-too-long",
            Self::MissingMetricName => "err-mimir-missing-metric-name",
            Self::MaxLabelNamesPerSeries => "err-mimir-max-label-names-per-series",
            Self::LabelNameTooLong => "err-mimir-label-name-too-long",
            Self::LabelValueTooLong => "err-mimir-label-value-too-long",
            Self::NativeHistogramInvalid => "err-mimir-native-histogram-invalid",
            Self::ExemplarInvalid => "err-mimir-exemplar-invalid",
            Self::TooFarInFuture => "err-mimir-too-far-in-future",
            Self::SampleTooOld => "err-mimir-sample-timestamp-too-old",
            Self::NewValueForTimestamp => "err-mimir-sample-duplicate-timestamp",
            Self::MaxSeriesPerUser => "err-mimir-max-series-per-user",
            Self::TooManyWindows => "err-metrolith-too-many-windows",
            Self::SampleOutOfOrder => "err-mimir-sample-out-of-order",
            Self::HeadFull => "err-metrolith-head-full",
            Self::TooManyHaClusters => "err-mimir-tenant-too-many-ha-clusters",
            Self::SecondSender => "err-metrolith-second-sender",
        }
    }

    /// Whether the sender should retry ([`Kind::Unavailable`]) or drop the sample ([`Kind::Invalid`]). The series limit
    /// is not retryable, because the retries would hold up the sender's other series.
    pub fn kind(self) -> Kind {
        match self {
            Self::TooManyWindows | Self::HeadFull => Kind::Unavailable,
            _ => Kind::Invalid,
        }
    }
}

impl EncodeLabelValue for Reason {
    fn encode(&self, encoder: &mut LabelValueEncoder) -> Result<(), fmt::Error> {
        EncodeLabelValue::encode(&self.as_str(), encoder)
    }
}

/// Counts of rejected samples by reason, with the first rejection as an example.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Rejections {
    counts: [u64; Reason::ALL.len()],
    first: Option<(Reason, String)>,
}

impl Rejections {
    /// Counts `samples` as rejected for `reason`. `example` supplies the details and is called only for the first
    /// rejection.
    pub fn add(&mut self, reason: Reason, samples: u64, example: impl FnOnce() -> String) {
        self.counts[reason as usize] += samples;
        if self.first.is_none() {
            self.first = Some((reason, example()));
        }
    }

    /// Adds the rejections of another stage.
    pub fn merge(&mut self, other: &Rejections) {
        for (into, n) in self.counts.iter_mut().zip(other.counts) {
            *into += n;
        }
        if self.first.is_none() {
            self.first.clone_from(&other.first);
        }
    }

    /// The reason and details of the first rejection.
    pub fn first(&self) -> Option<(Reason, &str)> {
        self.first.as_ref().map(|(reason, example)| (*reason, example.as_str()))
    }

    /// Replaces details that may name the series of other senders. A limit on series blames whatever has filled it.
    pub fn conceal_others(&mut self) {
        if let Some((Reason::MaxSeriesPerUser, example)) = &mut self.first {
            *example = "a limit on the active series of the tenant, a metric or a label set is reached: \
                        send fewer series, or ask the operator to raise it"
                .to_owned();
        }
    }

    /// Says whose rejections these are, in a request that has reached several tenants.
    pub(crate) fn name_tenant(&mut self, tenant: &TenantId) {
        self.first.iter_mut().for_each(|(_, example)| example.insert_str(0, &format!("in tenant {tenant}: ")));
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }

    pub fn total(&self) -> u64 {
        self.counts.iter().sum()
    }

    pub fn is_empty(&self) -> bool {
        self.total() == 0
    }

    pub fn count(&self, reason: Reason) -> u64 {
        self.counts[reason as usize]
    }

    /// Reasons that occurred, with their counts.
    pub fn iter(&self) -> impl Iterator<Item = (Reason, u64)> {
        Reason::ALL.into_iter().map(|r| (r, self.count(r))).filter(|(_, n)| *n > 0)
    }

    /// The error kind to report to the sender; `None` if no sample was rejected.
    ///
    /// Retryable reasons take precedence: a retry is safe because it stores nothing twice. Invalid exemplars do not
    /// fail a request, as in Prometheus.
    pub fn kind(&self) -> Option<Kind> {
        let samples = self.iter().filter(|(reason, _)| *reason != Reason::ExemplarInvalid);
        samples.map(|(reason, _)| reason.kind()).max_by_key(|kind| match kind {
            Kind::Unavailable => 2,
            Kind::Limited | Kind::Expired => 1,
            _ => 0,
        })
    }
}

impl fmt::Display for Rejections {
    /// `3 samples rejected (2 too_far_in_future, 1 label_invalid); first: … (err-mimir-…)`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let total = self.total();
        write!(f, "{total} sample{} rejected (", if total == 1 { "" } else { "s" })?;
        for (i, (reason, n)) in self.iter().enumerate() {
            write!(f, "{}{n} {}", if i == 0 { "" } else { ", " }, reason.as_str())?;
        }
        f.write_str(")")?;
        match &self.first {
            Some((reason, example)) => write!(f, "; first: {example} ({})", reason.id()),
            None => Ok(()),
        }
    }
}

/// The stored and rejected counts of one write request.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WriteOutcome {
    /// Float samples stored, including duplicates.
    pub samples: u64,
    /// Native histograms stored.
    pub histograms: u64,
    pub exemplars: u64,
    /// Exemplars dropped because they are older than the stored ones, or because their series has no samples.
    pub dropped_exemplars: u64,
    pub rejected: Rejections,
}

impl WriteOutcome {
    /// Adds the outcome of another part of the same request, except `dropped_exemplars`, which is set once per request.
    pub fn merge(&mut self, other: &WriteOutcome) {
        self.samples += other.samples;
        self.histograms += other.histograms;
        self.exemplars += other.exemplars;
        self.rejected.merge(&other.rejected);
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TenantLabel {
    tenant: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RejectLabels {
    reason: Reason,
    tenant: String,
}

/// Sample counters by tenant and outcome. Clients can invent tenant names, so a tenant gets its own series only after
/// it has stored something. Until then, its rejections are counted under an empty name.
#[derive(Debug, Clone, Default)]
pub struct Metrics {
    written: Family<TenantLabel, Counter>,
    histograms: Family<TenantLabel, Counter>,
    exemplars: Family<TenantLabel, Counter>,
    dropped_exemplars: Family<TenantLabel, Counter>,
    rejected: Family<RejectLabels, Counter>,
    rate_limited: Family<TenantLabel, Counter>,
    /// The tenants that have series here, each with the hours since its last write.
    silent_hours: Arc<Mutex<BTreeMap<TenantId, u32>>>,
    /// The floats and histograms of all tenants.
    pub appended: Counter,
}

impl Metrics {
    /// Registers the metrics of this module.
    pub fn register(registry: &mut Registry) -> Self {
        let m = Self::default();
        registry.register("written_samples", "Float samples stored and acknowledged", m.written.clone());
        registry.register("written_histograms", "Native histograms stored and acknowledged", m.histograms.clone());
        registry.register("written_exemplars", "Exemplars stored and acknowledged", m.exemplars.clone());
        let help = "Exemplars dropped: older than those kept, or of a series without samples";
        registry.register("dropped_exemplars", help, m.dropped_exemplars.clone());
        registry.register("rejected_samples", "Samples rejected, by reason", m.rejected.clone());
        let help = "Write requests rejected by limits.ingestion_rate or limits.request_rate";
        registry.register("write_rate_limited", help, m.rate_limited.clone());
        m
    }

    /// Whether this process has counted a stored sample or exemplar of the tenant.
    pub fn has_stored(&self, tenant: &TenantId) -> bool {
        let label = TenantLabel { tenant: tenant.as_str().to_owned() };
        [&self.written, &self.histograms, &self.exemplars].iter().any(|family| family.get(&label).is_some())
    }

    /// Returns the tenant's label value.
    fn note_write<'a>(&self, tenant: &'a TenantId) -> &'a str {
        self.silent_hours.lock().insert(tenant.clone(), 0);
        tenant.as_str()
    }

    /// Removes the series of tenants that write no more. Call it once an hour.
    pub(crate) fn forget_departed(&self) {
        let mut tenants = self.silent_hours.lock();
        tenants.values_mut().for_each(|hours| *hours += 1);
        for (tenant, _) in tenants.extract_if(.., |_, hours| *hours > MAX_SILENT_HOURS) {
            let label = TenantLabel { tenant: tenant.as_str().to_owned() };
            for family in
                [&self.written, &self.histograms, &self.exemplars, &self.dropped_exemplars, &self.rate_limited]
            {
                family.remove(&label);
            }
            for reason in Reason::ALL {
                self.rejected.remove(&RejectLabels { reason, tenant: label.tenant.clone() });
            }
        }
    }

    pub fn record_rate_limited(&self, tenant: &TenantId) {
        let name = if self.has_stored(tenant) { self.note_write(tenant) } else { "" };
        self.rate_limited.get_or_create(&TenantLabel { tenant: name.to_owned() }).inc();
    }

    /// Records a finished request. Call it once per request, because the label lookups are too slow per sample.
    /// `holds_series` returns whether the tenant has series on this node.
    pub fn record(&self, tenant: &TenantId, outcome: &WriteOutcome, holds_series: impl FnOnce() -> bool) {
        self.appended.inc_by(outcome.samples + outcome.histograms);
        let label = || TenantLabel { tenant: self.note_write(tenant).to_owned() };
        for (family, n) in [
            (&self.written, outcome.samples),
            (&self.histograms, outcome.histograms),
            (&self.exemplars, outcome.exemplars),
        ] {
            if n > 0 {
                family.get_or_create(&label()).inc_by(n);
            }
        }
        if outcome.rejected.is_empty() && outcome.dropped_exemplars == 0 {
            return;
        }
        let name = if self.has_stored(tenant) || holds_series() { self.note_write(tenant) } else { "" };
        if outcome.dropped_exemplars > 0 {
            let label = TenantLabel { tenant: name.to_owned() };
            self.dropped_exemplars.get_or_create(&label).inc_by(outcome.dropped_exemplars);
        }
        for (reason, n) in outcome.rejected.iter() {
            self.rejected.get_or_create(&RejectLabels { reason, tenant: name.to_owned() }).inc_by(n);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_reasons_are_listed_in_discriminant_order() {
        for (i, reason) in Reason::ALL.into_iter().enumerate() {
            assert_eq!(reason as usize, i);
        }
    }

    #[test]
    fn display_lists_counts_and_the_first_example() {
        let mut r = Rejections::default();
        assert_eq!(r.kind(), None);
        r.add(Reason::TooFarInFuture, 2, || "up at 17".into());
        r.add(Reason::LabelInvalid, 1, || panic!("only the first example is kept"));
        assert_eq!(
            r.to_string(),
            "3 samples rejected (1 label_invalid, 2 too_far_in_future); first: up at 17 (err-mimir-too-far-in-future)"
        );
        assert_eq!(r.kind(), Some(Kind::Invalid));
        r.add(Reason::MaxSeriesPerUser, 1, String::new);
        assert_eq!(r.kind(), Some(Kind::Invalid), "retries would hold up the sender's other series");
        r.add(Reason::TooManyWindows, 1, String::new);
        assert_eq!(r.kind(), Some(Kind::Unavailable));
    }

    #[test]
    fn metrics_carry_reason_and_tenant() {
        let mut registry = Registry::default();
        let metrics = Metrics::register(&mut registry);
        let mut outcome = WriteOutcome { samples: 3, dropped_exemplars: 4, ..WriteOutcome::default() };
        outcome.rejected.add(Reason::LabelInvalid, 2, String::new);
        metrics.record(&TenantId::anonymous(), &outcome, || false);
        let text = text_of(&registry);
        assert!(text.contains("rejected_samples_total{reason=\"label_invalid\",tenant=\"anonymous\"} 2"), "{text}");
        assert!(text.contains("written_samples_total{tenant=\"anonymous\"} 3"), "{text}");
        assert!(text.contains("dropped_exemplars_total{tenant=\"anonymous\"} 4"), "{text}");
    }

    #[test]
    fn tenants_that_never_stored_anything_share_one_series() {
        let mut registry = Registry::default();
        let metrics = Metrics::register(&mut registry);
        let with_rejection = |samples| {
            let mut outcome = WriteOutcome { samples, ..WriteOutcome::default() };
            outcome.rejected.add(Reason::LabelInvalid, 1, String::new);
            outcome
        };
        for n in 0..100 {
            metrics.record(&TenantId::new(&format!("made-up-{n}")).unwrap(), &with_rejection(0), || false);
        }
        let team = TenantId::new("team").unwrap();
        metrics.record(&team, &with_rejection(1), || false);
        metrics.record(&team, &with_rejection(0), || false);
        metrics.record(&TenantId::new("restarted").unwrap(), &with_rejection(0), || true);
        let text = text_of(&registry);
        let mut lines: Vec<&str> = text.lines().filter(|line| line.starts_with("rejected_samples_total{")).collect();
        lines.sort_unstable();
        let line = |tenant: &str, n: u64| {
            format!("rejected_samples_total{{reason=\"label_invalid\",tenant=\"{tenant}\"}} {n}")
        };
        assert_eq!(lines, [line("", 100), line("restarted", 1), line("team", 2)]);
    }

    #[test]
    fn a_departed_tenant_loses_its_series_and_a_daily_one_keeps_them() {
        let mut registry = Registry::default();
        let metrics = Metrics::register(&mut registry);
        let [departed, daily] = ["departed", "daily"].map(|name| TenantId::new(name).unwrap());
        let mut outcome = WriteOutcome { samples: 1, dropped_exemplars: 1, ..WriteOutcome::default() };
        outcome.rejected.add(Reason::LabelInvalid, 1, String::new);
        metrics.record(&departed, &outcome, || false);
        metrics.record_rate_limited(&departed);
        for _ in 0..2 {
            metrics.record(&daily, &outcome, || false);
            (0..25).for_each(|_| metrics.forget_departed());
        }
        let text = text_of(&registry);
        assert!(text.contains("written_samples_total{tenant=\"daily\"} 2") && !text.contains("departed"), "{text}");
    }

    fn text_of(registry: &Registry) -> String {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, registry).unwrap();
        text
    }
}
