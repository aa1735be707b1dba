//! The series of a scrape target, modelled on node_exporter and an HTTP service in Kubernetes.
//!
//! *Invariants:* the labels of a [`SeriesTemplate`] are sorted by name and distinct. Every run has the same series.
//!
//! *Not here:* values (`workload`), the wire format (`encode`).

use metrolith_model::METRIC_NAME;

/// A label value that depends on the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TargetField {
    Cluster,
    Instance,
    Namespace,
    Node,
    Pod,
    Region,
    Service,
}

/// Number of [`TargetField`]s.
pub(super) const FIELD_COUNT: usize = 7;

/// Where a label's value comes from.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum ValueTemplate {
    Fixed(String),
    Field(TargetField),
}

/// How the values of a series change over time.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum ValuePattern {
    /// An event counter with this maximum rate per second.
    Count(f64),
    /// A counter of seconds with two decimals and this maximum rate per second.
    Seconds(f64),
    /// A gauge of about this size, rounded down to a multiple of 4096. Gauges that are not in bytes use it too.
    Bytes(f64),
    /// A ratio or load average with three decimals and this maximum.
    Level(f64),
    Constant(f64),
    /// A bucket that counts the fraction `share` of a histogram's observations, which arrive at up to `rate` a second.
    Bucket {
        rate: f64,
        share: f64,
    },
    /// The sum of at most `rate` observations per second with the given mean.
    Sum {
        rate: f64,
        mean: f64,
    },
}

/// The template of one series, repeated for each target.
#[derive(Debug, Clone)]
pub(super) struct SeriesTemplate {
    pub(super) labels: Vec<(&'static str, ValueTemplate)>,
    pub(super) pattern: ValuePattern,
    /// Seeds the series' random values. The series of one histogram share the id, so that buckets, sum and count agree.
    pub(super) noise_id: u32,
    /// The metric type, as numbered in remote write.
    pub(super) kind: i32,
}

const COUNTER: i32 = 1;
const GAUGE: i32 = 2;
const HISTOGRAM: i32 = 3;

const SERVICE_LABELS: &[(&str, TargetField)] = &[
    ("cluster", TargetField::Cluster),
    ("container", TargetField::Service),
    ("instance", TargetField::Instance),
    ("job", TargetField::Service),
    ("namespace", TargetField::Namespace),
    ("node", TargetField::Node),
    ("pod", TargetField::Pod),
];
const MACHINE_LABELS: &[(&str, TargetField)] = &[
    ("cluster", TargetField::Cluster),
    ("instance", TargetField::Instance),
    ("node", TargetField::Node),
    ("region", TargetField::Region),
];

struct TemplateListBuilder {
    target_labels: &'static [(&'static str, TargetField)],
    templates: Vec<SeriesTemplate>,
    noise_id: u32,
}

impl TemplateListBuilder {
    fn add(&mut self, kind: i32, metric: &str, extra: &[(&'static str, &str)], pattern: ValuePattern) {
        let fixed = |(name, value): &(&'static str, &str)| (*name, ValueTemplate::Fixed((*value).to_owned()));
        let mut labels: Vec<_> = extra.iter().map(fixed).collect();
        labels.extend(self.target_labels.iter().map(|(name, field)| (*name, ValueTemplate::Field(*field))));
        labels.push((METRIC_NAME, ValueTemplate::Fixed(metric.to_owned())));
        labels.sort_unstable_by_key(|(name, _)| *name);
        self.templates.push(SeriesTemplate { labels, pattern, noise_id: self.noise_id, kind });
    }

    /// Adds a series that is not part of a histogram.
    fn add_single(&mut self, kind: i32, metric: &str, extra: &[(&'static str, &str)], pattern: ValuePattern) {
        self.noise_id += 1;
        self.add(kind, metric, extra, pattern);
    }

    fn add_histogram(&mut self, metric: &str, extra: &[(&'static str, &str)], rate: f64, mean: f64) {
        self.noise_id += 1;
        for le in ["0.005", "0.01", "0.025", "0.05", "0.1", "0.25", "0.5", "1", "2.5", "5", "10", "+Inf"] {
            // Exponentially distributed observations; `+Inf` parses as infinity, whose share is one.
            let bound: f64 = le.parse().unwrap_or(f64::INFINITY);
            let mut labels = extra.to_vec();
            labels.push(("le", le));
            let share = 1.0 - (-bound / mean).exp();
            self.add(HISTOGRAM, &format!("{metric}_bucket"), &labels, ValuePattern::Bucket { rate, share });
        }
        self.add(HISTOGRAM, &format!("{metric}_count"), extra, ValuePattern::Bucket { rate, share: 1.0 });
        self.add(HISTOGRAM, &format!("{metric}_sum"), extra, ValuePattern::Sum { rate, mean });
    }
}

/// The series of a machine.
pub(super) fn machine() -> Vec<SeriesTemplate> {
    let mut list = TemplateListBuilder { target_labels: MACHINE_LABELS, templates: Vec::new(), noise_id: 0 };
    let job = ("job", "node-exporter");
    for cpu in ["0", "1", "2", "3", "4", "5", "6", "7"] {
        for (mode, rate) in [
            ("idle", 1.0),
            ("iowait", 0.05),
            ("irq", 0.0),
            ("nice", 0.0),
            ("softirq", 0.02),
            ("steal", 0.0),
            ("system", 0.2),
            ("user", 0.6),
        ] {
            list.add_single(
                COUNTER,
                "node_cpu_seconds_total",
                &[("cpu", cpu), job, ("mode", mode)],
                ValuePattern::Seconds(rate),
            );
        }
    }
    for name in ["MemAvailable", "MemFree", "Cached", "Buffers", "Active", "Inactive", "Slab", "Dirty", "Mapped"] {
        list.add_single(GAUGE, &format!("node_memory_{name}_bytes"), &[job], ValuePattern::Bytes(4e9));
    }
    list.add_single(GAUGE, "node_memory_MemTotal_bytes", &[job], ValuePattern::Constant(33_554_432_000.0));
    for (mount, device) in
        [("/", "/dev/nvme0n1p1"), ("/var/lib/containerd", "/dev/nvme1n1"), ("/boot/efi", "/dev/nvme0n1p15")]
    {
        let extra = [("device", device), ("fstype", "ext4"), job, ("mountpoint", mount)];
        list.add_single(GAUGE, "node_filesystem_avail_bytes", &extra, ValuePattern::Bytes(8e10));
        list.add_single(GAUGE, "node_filesystem_size_bytes", &extra, ValuePattern::Constant(107_361_579_008.0));
        list.add_single(GAUGE, "node_filesystem_files_free", &extra, ValuePattern::Bytes(6e9));
    }
    for device in ["eth0", "lo", "cni0", "veth1a2b3c"] {
        for direction in ["receive", "transmit"] {
            let metric_name = |counter: &str| format!("node_network_{direction}_{counter}_total");
            let extra = [("device", device), job];
            list.add_single(COUNTER, &metric_name("bytes"), &extra, ValuePattern::Count(200_000.0));
            list.add_single(COUNTER, &metric_name("packets"), &extra, ValuePattern::Count(900.0));
            list.add_single(COUNTER, &metric_name("errs"), &extra, ValuePattern::Count(0.0));
            list.add_single(COUNTER, &metric_name("drop"), &extra, ValuePattern::Count(0.0));
        }
    }
    for (name, level) in [("node_load1", 6.0), ("node_load5", 5.0), ("node_load15", 4.0)] {
        list.add_single(GAUGE, name, &[job], ValuePattern::Level(level));
    }
    list.add_single(GAUGE, "up", &[job], ValuePattern::Constant(1.0));
    list.templates
}

/// The series of one pod of an HTTP service.
pub(super) fn service() -> Vec<SeriesTemplate> {
    let mut list = TemplateListBuilder { target_labels: SERVICE_LABELS, templates: Vec::new(), noise_id: 0 };
    for handler in ["/api/v1/orders", "/api/v1/orders/{id}", "/api/v1/users/{id}", "/healthz"] {
        for method in ["GET", "POST"] {
            list.add_histogram(
                "http_request_duration_seconds",
                &[("handler", handler), ("method", method)],
                40.0,
                0.08,
            );
            for (code, rate) in [("200", 40.0), ("404", 0.5), ("500", 0.0)] {
                let extra = [("code", code), ("handler", handler), ("method", method)];
                list.add_single(COUNTER, "http_requests_total", &extra, ValuePattern::Count(rate));
            }
        }
    }
    list.add_single(COUNTER, "process_cpu_seconds_total", &[], ValuePattern::Seconds(0.8));
    list.add_single(GAUGE, "process_resident_memory_bytes", &[], ValuePattern::Bytes(3e8));
    list.add_single(GAUGE, "process_open_fds", &[], ValuePattern::Bytes(300_000.0));
    list.add_single(GAUGE, "process_start_time_seconds", &[], ValuePattern::Constant(1_758_000_000.42));
    list.add_single(GAUGE, "go_goroutines", &[], ValuePattern::Bytes(900_000.0));
    for (quantile, level) in [("0", 0.0001), ("0.25", 0.001), ("0.5", 0.002), ("0.75", 0.005), ("1", 0.05)] {
        list.add_single(GAUGE, "go_gc_duration_seconds", &[("quantile", quantile)], ValuePattern::Level(level));
    }
    for (resource, unit, value) in [("cpu", "core", 0.5), ("memory", "byte", 536_870_912.0)] {
        let extra = [("resource", resource), ("unit", unit)];
        list.add_single(GAUGE, "kube_pod_container_resource_limits", &extra, ValuePattern::Constant(value));
    }
    list.add_single(GAUGE, "up", &[], ValuePattern::Constant(1.0));
    list.templates
}
