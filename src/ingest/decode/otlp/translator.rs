//! Walks a request from resources through scopes and metrics to points, and gives each its labels and times.
//!
//! *Invariants:* a point adds all of its series or none. Each point of a refused resource, scope or metric is counted.
//!
//! *Not here:* the wire format of points (`messages`), their series (`rows`).

use std::sync::Arc;

use foldhash::HashMap;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::attributes::{Attribute, Value, read_attribute, utf8};
use super::labels::{Inherited, LabelMerger, push_label, push_name};
use super::messages::{CUMULATIVE, DELTA, Metric, NANOS_PER_MS, Point, Shape};
use super::names::{Instrument, metric_name, unit_name};
use super::native::native_histogram;
use super::report::{PointResult, Refusal, Report, Translated, catch, refuse};
use super::rows::{Common, Rows};
use super::sender::made_up_instance;
use crate::decode::assembly::MAX_METADATA_TEXT_BYTES;
use crate::decode::wire::{ProtoReader, WireResult};
use metrolith_config::otlp::Otlp;
use metrolith_model::delta::DeltaInterval;
use metrolith_model::{MetadataRow, MetricType};

const TARGET_INFO: &str = "target_info";
/// The resource attributes that become `job` and `instance`.
const IDENTIFYING: [&[u8]; 3] = [b"service.namespace", b"service.name", b"service.instance.id"];
/// `target_info` fills no longer gap between points than this many of its intervals. Otherwise one point with a wrong
/// time would yield millions of samples.
const MAX_FILLED_INTERVALS: i64 = 8;
/// No tenant may have a longer metric name.
const MAX_NAME_BYTES: usize = 1 << 16;

pub struct Options<'a> {
    pub settings: &'a Otlp,
    /// Whether series get `__type__` and `__unit__`.
    pub type_and_unit_labels: bool,
    /// How far queries look back for a sample.
    pub lookback_ms: i64,
    /// Whether all nodes make up instances, and add the labels of scopes by default.
    pub tells_senders_apart: bool,
}

/// A metric's name, unit and shape, and whether it is monotonic.
type FamilyKey<'a> = (&'a [u8], &'a [u8], Shape, bool);

struct Translator<'a> {
    options: &'a Options<'a>,
    rows: Rows<'a>,
    report: Report,
    labels: LabelMerger<'a>,
    point: Point<'a>,
    /// The metadata rows of the metrics so far. A collector repeats each metric for many resources.
    families: HashMap<FamilyKey<'a>, usize>,
    has_target_info: bool,
    /// The attributes of the current resource.
    resource: Vec<Attribute<'a>>,
    /// The times of its points without a made-up instance, and of those with one.
    times: [Vec<i64>; 2],
    /// A hash of the current resource and scope.
    origin: u64,
}

pub(super) fn translate<'a>(message: &'a [u8], options: &'a Options<'a>, rows: Rows<'a>) -> WireResult<Report> {
    let (report, labels, point, families, resource, times) = Default::default();
    let mut translator = Translator {
        options,
        rows,
        report,
        labels,
        point,
        families,
        has_target_info: false,
        resource,
        times,
        origin: 0,
    };
    let mut r = ProtoReader::new(message);
    while let Some(resource) = r.next_message(1).map_err(|e| e.inside("ExportMetricsServiceRequest"))? {
        translator.resource_metrics(resource).map_err(|e| e.inside("ResourceMetrics"))?;
    }
    let Translator { mut report, labels, .. } = translator;
    report.first_warning = report.first_warning.or(labels.collision);
    Ok(report)
}

impl<'a> Translator<'a> {
    fn resource_metrics(&mut self, mut r: ProtoReader<'a>) -> WireResult<()> {
        self.times.iter_mut().for_each(Vec::clear);
        let resource = catch(self.enter_resource(r), "Resource")?;
        let identity_bytes = self.labels.inherited().overrides.len();
        while let Some(mut metrics) = r.next_message(2)? {
            let scope = catch(self.enter_scope(metrics), "InstrumentationScope")?;
            if let (Ok(resource), Ok(scope)) = (&resource, &scope) {
                self.origin = resource ^ scope.rotate_left(1);
            }
            while let Some(metric) = metrics.next_message(2).map_err(|e| e.inside("ScopeMetrics"))? {
                self.metric(metric, resource.as_ref().and(scope.as_ref()).err()).map_err(|e| e.inside("Metric"))?;
            }
            self.keep_overrides(identity_bytes);
        }
        for adds_instance in [false, true] {
            if resource.is_ok()
                && (identity_bytes > 0 || adds_instance)
                && let Err(Refusal { message, .. }) = catch(self.target_info(r, adds_instance), "Resource")?
            {
                self.report.first_warning.get_or_insert_with(|| format!("{TARGET_INFO} is left out: {message}"));
            }
        }
        Ok(())
    }

    fn keep_overrides(&mut self, bytes: usize) {
        if self.labels.inherited().overrides.len() > bytes {
            self.labels.inherited_mut().overrides.truncate(bytes);
        }
    }

    /// Sets the labels that a resource's points inherit, and returns its hash.
    fn enter_resource(&mut self, resource_metrics: ProtoReader<'a>) -> PointResult<u64> {
        let (inherited, settings) = (self.labels.inherited_mut(), self.options.settings);
        inherited.defaults.clear();
        inherited.overrides.clear();
        inherited.made_up_instance.clear();
        self.resource.clear();
        let mut resource = resource_metrics.last_message(1)?;
        while resource.seek_field(1)? {
            read_attribute(&mut resource, &mut self.resource)?;
        }
        let [namespace, service, instance] = IDENTIFYING.map(|key| {
            let attribute = self.resource.iter().find(|attribute| attribute.key == key);
            attribute.map(|attribute| attribute.value.to_text()).transpose()
        });
        let job = match (namespace?, service?) {
            (Some(namespace), Some(service)) => namespace + "/" + service,
            (_, service) => service.unwrap_or_default(),
        };
        let instance = match instance?.filter(|id| !id.is_empty()) {
            Some(id) => id,
            None => derived_instance(&self.resource, settings)?.into(),
        };
        if instance.is_empty() && self.options.tells_senders_apart {
            inherited.made_up_instance = made_up_instance(&self.resource, settings)?;
        }
        push_label(&mut inherited.overrides, "instance", &instance);
        push_label(&mut inherited.overrides, "job", &job);
        for attribute in &self.resource {
            if let Some(key) = std::str::from_utf8(attribute.key).ok().filter(|key| settings.promotes(key)) {
                promote(&mut inherited.defaults, key, attribute.value, settings)?;
            }
        }
        Ok(hash_of(&self.resource))
    }

    /// Adds the labels that a scope's points inherit, and returns its hash.
    fn enter_scope(&mut self, scope_metrics: ProtoReader<'a>) -> PointResult<u64> {
        let (mut scope, settings, mut attributes) = (scope_metrics.last_message(1)?, self.options.settings, Vec::new());
        let (name, version) = (scope.last_message(1)?.rest(), scope.last_message(2)?.rest());
        while scope.seek_field(3)? {
            read_attribute(&mut scope, &mut attributes)?;
        }
        let by_default = self.options.tells_senders_apart;
        if settings.promote_scope_metadata.unwrap_or(by_default) && (by_default || !name.is_empty()) {
            let overrides = &mut self.labels.inherited_mut().overrides;
            for attribute in &attributes {
                let key = utf8(attribute.key)?;
                let is_shadowed = by_default && ["name", "version", "schema_url"].contains(&key);
                let prefix = if is_shadowed { "exported_otel_scope_" } else { "otel_scope_" };
                promote(overrides, &format!("{prefix}{key}"), attribute.value, settings)?;
            }
            push_label(overrides, "otel_scope_name", utf8(name)?);
            push_label(overrides, "otel_scope_version", utf8(version)?);
            push_label(overrides, "otel_scope_schema_url", utf8(scope_metrics.last_message(3)?.rest())?);
        }
        Ok(xxh3_64_with_seed(version, xxh3_64(name)) ^ hash_of(&attributes))
    }

    /// `refusal` is that of the resource or scope.
    fn metric(&mut self, r: ProtoReader<'a>, refusal: Option<&Refusal>) -> WireResult<()> {
        let metric = Metric::read(r)?;
        let Some((shape, mut points)) = metric.data else {
            let message = "it is no gauge, sum, histogram or summary".into();
            self.report.add_refusal(metric.name, 0, &Refusal { reason: "value", message });
            return Ok(());
        };
        let scope_bytes = self.labels.inherited().overrides.len();
        let name = catch(self.enter_metric(&r, &metric, shape), "Metric")?;
        let name = refusal.map_or(name.as_deref(), Err);
        // The deltas of several senders add up correctly, and short-lived ones rely on that.
        let adds_instance = metric.temporality != Some(DELTA) && !self.labels.inherited().made_up_instance.is_empty();
        self.labels.set_adds_instance(adds_instance);
        while let Some(at) = points.next_message(1)? {
            let (mut result, times) = (self.point.read(shape, at), &mut self.times[usize::from(adds_instance)]);
            if times.last() != Some(&self.point.time_ms()) && (result.is_ok() || self.point.time_ns > 0) {
                times.push(self.point.time_ms());
            }
            if let (Ok(()), Ok(name)) = (&result, name) {
                result = self.add_point(at, &metric, shape, name);
            }
            if result.is_ok() && name.is_ok() {
                continue;
            }
            if let Err(refusal) = name.and(catch(result, "DataPoint")?.as_ref()) {
                self.report.add_refusal(metric.name, 1, refusal);
            }
        }
        self.keep_overrides(scope_bytes);
        Ok(())
    }

    /// Adds a metric's metadata and the labels that its points inherit, and returns its name.
    fn enter_metric(&mut self, at: &ProtoReader<'_>, metric: &Metric<'a>, shape: Shape) -> PointResult<Arc<str>> {
        if !matches!(metric.temporality, None | Some(CUMULATIVE | DELTA)) {
            return refuse("temporality", "aggregationTemporality must be 1 (delta) or 2 (cumulative)");
        }
        let key = (metric.name, metric.unit, shape, metric.is_monotonic);
        let index = match self.families.get(&key) {
            Some(index) => *index,
            None => {
                let index = self.rows.metadata(at, metadata_of(metric, shape, self.options.settings)?)?;
                self.families.insert(key, index);
                index
            }
        };
        let family = &self.rows.builder.batch.metadata[index];
        if self.options.type_and_unit_labels {
            let overrides = &mut self.labels.inherited_mut().overrides;
            push_label(overrides, "__type__", family.kind.as_str());
            push_label(overrides, "__unit__", &family.unit);
        }
        Ok(Arc::clone(&family.metric))
    }

    fn add_point(&mut self, at: ProtoReader<'a>, metric: &Metric<'_>, shape: Shape, name: &str) -> PointResult<()> {
        let (point, rows, settings) = (&mut self.point, &mut self.rows, self.options.settings);
        if point.value.is_none() && !point.is_stale && matches!(shape, Shape::Gauge | Shape::Sum) {
            return refuse(
                "value",
                "a point has neither asDouble nor asInt; in JSON, write NaN as \"NaN\", not as null",
            );
        }
        let Inherited { defaults, overrides, made_up_instance } = self.labels.inherited();
        rows.charge_merging(&at, defaults.len() + overrides.len() + made_up_instance.len())?;
        if self.options.tells_senders_apart {
            self.labels.inherited().export_shadowed(&mut point.attributes)?;
        }
        let (labels, value) = (self.labels.merge(&point.attributes, settings)?, point.value.unwrap_or(0.0));
        // Relabelling may make the series of two points equal, and the second is then no retry.
        let origin = match metric.temporality == Some(DELTA) && self.options.tells_senders_apart {
            true => xxh3_64_with_seed(labels.canonical.as_bytes(), xxh3_64_with_seed(name.as_bytes(), self.origin)),
            false => self.origin,
        };
        let (t, start) = match metric.temporality {
            // Nothing was recorded, so there is nothing to add.
            Some(DELTA) if point.is_stale => return Ok(()),
            Some(DELTA) if !value.is_finite() || (metric.is_monotonic && value < 0.0) => {
                return refuse("value", format!("a delta of {value} would spoil the total"));
            }
            Some(DELTA) => mark(delta_interval(point, origin), point, origin).to_row(),
            _ => (point.time_ms(), (point.start_ns / NANOS_PER_MS) as i64),
        };
        let (common, before) =
            (Common { at, labels, t, start, is_stale: point.is_stale }, rows.builder.batch.series.len());
        match shape {
            Shape::Gauge | Shape::Sum => rows.number(&common, name, value, &point.exemplars)?,
            Shape::Summary => rows.summary(&common, name, point)?,
            Shape::Histogram if !settings.convert_histograms_to_nhcb => {
                point.exemplars.sort_by(|a, b| a.v.total_cmp(&b.v));
                rows.classic_histogram(&common, name, point)?;
            }
            Shape::Histogram | Shape::Exponential => {
                rows.native(&common, name, native_histogram(shape, point)?, &point.exemplars)?;
            }
        }
        let (samples, label_bytes) =
            ((rows.builder.batch.series.len() - before) as u32, (name.len() + labels.canonical.len()) as u32);
        self.report.translated.push(Translated { t, samples, label_bytes, is_point: true });
        Ok(())
    }

    /// Adds the series that has the resource's attributes, so that a query finds it at the time of each point.
    fn target_info(&mut self, at: ProtoReader<'a>, adds_instance: bool) -> PointResult<()> {
        let is_descriptive = |attribute: &Attribute<'_>| !IDENTIFYING.contains(&attribute.key);
        let times = &mut self.times[usize::from(adds_instance)];
        if times.is_empty() || !self.resource.iter().any(is_descriptive) {
            return Ok(());
        }
        if !self.options.settings.keep_identifying_resource_attributes {
            self.resource.retain(is_descriptive);
        }
        self.labels.inherited_mut().defaults.clear();
        self.labels.set_adds_instance(adds_instance);
        let labels = self.labels.merge(&self.resource, self.options.settings)?;
        if !std::mem::replace(&mut self.has_target_info, true) {
            let (metric, help, unit) = (TARGET_INFO.into(), "Target metadata".into(), Arc::default());
            self.rows.metadata(&at, MetadataRow { metric, kind: MetricType::Gauge, help, unit })?;
        }
        let (interval, label_bytes) = ((self.options.lookback_ms / 2).max(1), labels.canonical.len() as u32);
        times.sort_unstable();
        for run in times.chunk_by(|a, b| b - a <= MAX_FILLED_INTERVALS * interval) {
            let (first, last) = (run[0], run[run.len() - 1]);
            for t in (first..last).step_by(interval as usize).chain([last]) {
                self.rows.number(&Common { at, labels, t, start: 0, is_stale: false }, TARGET_INFO, 1.0, &[])?;
                self.report.translated.push(Translated { t, samples: 1, label_bytes, is_point: false });
            }
        }
        Ok(())
    }
}

fn derived_instance(resource: &[Attribute<'_>], settings: &Otlp) -> PointResult<String> {
    let find = |key: &String| resource.iter().find(|attribute| attribute.key == key.as_bytes());
    let values = settings.instance_from_attributes.iter().filter_map(find).map(|attribute| attribute.value.to_text());
    Ok(values.collect::<PointResult<Vec<_>>>()?.join("/"))
}

fn promote(list: &mut String, key: &str, value: Value<'_>, settings: &Otlp) -> PointResult<()> {
    let mut name = String::with_capacity(key.len());
    push_name(&mut name, key, settings)?;
    push_label(list, &name, &value.to_text()?);
    Ok(())
}

fn metadata_of(metric: &Metric<'_>, shape: Shape, settings: &Otlp) -> PointResult<MetadataRow> {
    let (kind, instrument) = match shape {
        Shape::Gauge => (MetricType::Gauge, Instrument::Gauge),
        Shape::Sum if metric.is_monotonic => (MetricType::Counter, Instrument::Counter),
        Shape::Sum => (MetricType::Gauge, Instrument::Other),
        Shape::Histogram | Shape::Exponential => (MetricType::Histogram, Instrument::Other),
        Shape::Summary => (MetricType::Summary, Instrument::Other),
    };
    if !(1..=MAX_NAME_BYTES).contains(&metric.name.len()) {
        return refuse("name", format!("its name is empty or longer than {MAX_NAME_BYTES} bytes"));
    }
    let unit = utf8(metric.unit)?;
    let Some(name) = metric_name(utf8(metric.name)?, unit, instrument, settings.translation_strategy) else {
        return refuse("name", "escaping leaves nothing of its name: rename it, or change otlp.translation_strategy");
    };
    let truncate = |text: &str| text[..text.floor_char_boundary(MAX_METADATA_TEXT_BYTES)].into();
    let (help, unit) = (truncate(utf8(metric.description)?), truncate(&unit_name(unit)));
    Ok(MetadataRow { metric: name.into(), kind, help, unit })
}

/// Hashes the strings and integers among attributes, in any order.
fn hash_of(attributes: &[Attribute<'_>]) -> u64 {
    let hashes = attributes.iter().map(|attribute| match attribute.value {
        Value::Text(bytes) | Value::Bytes(bytes) => xxh3_64_with_seed(attribute.key, xxh3_64(bytes)),
        Value::Int(number) => xxh3_64_with_seed(attribute.key, number as u64),
        _ => 0,
    });
    hashes.fold(0, u64::wrapping_add)
}

/// A shard takes a known interval for a retry. But two scopes or resources can share a series and report the same
/// interval, so their hash moves the start within its millisecond. All nodes of a protocol level must agree on this.
fn delta_interval(point: &Point<'_>, origin: u64) -> DeltaInterval {
    let latest_ms = (point.time_ns / NANOS_PER_MS).saturating_sub(1);
    let earliest_ms = (latest_ms + 2).saturating_sub(DeltaInterval::MAX_LENGTH_NS / NANOS_PER_MS);
    let start_ms = (point.start_ns / NANOS_PER_MS).clamp(earliest_ms, latest_ms);
    DeltaInterval::new(start_ms * NANOS_PER_MS + point.start_ns.wrapping_add(origin) % NANOS_PER_MS, point.time_ns)
}

/// Moves the end within its millisecond by a hash of the whole point. Two classic histograms that differ may still have
/// equal counts, whose series would take the second for a retry.
fn mark(interval: DeltaInterval, point: &Point<'_>, origin: u64) -> DeltaInterval {
    let words = [interval.end_ns, point.count, point.value.map_or(0, f64::to_bits)]
        .into_iter()
        .chain(point.buckets.counts.iter().copied());
    let hash = words.fold(origin, |hash, word| xxh3_64_with_seed(&word.to_le_bytes(), hash));
    DeltaInterval {
        end_ns: (interval.end_ns - interval.end_ns % NANOS_PER_MS).saturating_add(hash % NANOS_PER_MS),
        ..interval
    }
}
