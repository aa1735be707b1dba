//! Every Metrolith setting, with its default and range.
//!
//! *Invariants:* units are part of the name or of the written value; every default is in range (tested).
//!
//! *Terms:*
//! - `within`: a setting's inclusive range.
//! - `structured`: maps and nested structs that only the file can set.
//!
//! *Flow:*
//! 1. `section!` turns each definition into a struct field with a default.
//! 2. `config::docs` turns its doc comment into `--help` text and a row of the manual.
//!
//! *Not here:* reading them from files and flags (`lib.rs`, `file`).

mod limits;
mod ui;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use crate::alerting::Alerting;
use crate::alertmanager::Alertmanager;
use crate::features::Features;
use crate::roles::RoleSet;
use crate::scrape::Scraping;
use crate::section::section;
use crate::value::{ByteSize, LogFormat, LogLevel, StringList};
pub use limits::Limits;
use metrolith_model::TenantId;
pub use ui::Ui;

const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

const fn hours(n: u64) -> Duration {
    Duration::from_secs(n * 3600)
}

section! {
    /// The complete configuration of a node.
    pub struct Config {
        /// Directory for this node's local state: the WAL, snapshots and the block cache. With an empty directory
        /// and no `join`, the node bootstraps a single-node cluster; with existing state, it resumes.
        data_dir: PathBuf = PathBuf::from("./data");
        /// Listen address of the HTTP server for writes, queries and metrics.
        http: SocketAddr = SocketAddr::from((Ipv4Addr::LOCALHOST, 9009));
        /// File with the HTTP server's authentication and TLS settings, in the format of Prometheus'
        /// `--web.config.file`. Changes take effect within seconds.
        web_config_file: String = String::new();
        /// A second request header that names the tenant, such as `THANOS-TENANT`. If a request also has
        /// `X-Scope-OrgID`, the two must agree. Unless it is named here, `THANOS-TENANT` becomes the label `tenant_id`.
        tenant_header: String = String::new();
        /// URL at which browsers reach this node when a proxy rewrites the host, for example
        /// `https://metrics.example.com/`. Alerts link to it, or, if it is empty, to the node that evaluated their
        /// rule. Its path serves all routes too. A node on loopback without authentication needs it for browsers under
        /// a host name. A path alone, such as `/prom/`, is taken below this node's address.
        external_url: String = String::new();
        /// Regular expression for the origins whose web pages may read the API, such as `https://karma.example.org`.
        /// Empty means none. They never may change anything. In Prometheus' place, the default is `.*`, as there.
        cors_origin: String = String::new();
        /// A path below which all routes are served too, such as `/prom`.
        route_prefix: String = String::new();
        /// Listen address of the gRPC server for traffic between nodes.
        grpc: SocketAddr = SocketAddr::from((Ipv4Addr::LOCALHOST, 9095));
        /// Address (`host:port`) that other nodes use to reach this one. Empty means the `grpc` address.
        grpc_advertise: String = String::new();
        /// Comma-separated gRPC addresses (`host:port`) of cluster nodes. A node with an empty data directory joins
        /// their cluster; an existing member resumes. The list may include the node itself, so all nodes can share one
        /// list: the first node listed then bootstraps the cluster once all the others report that they belong to none.
        join: String = String::new();
        /// Whether a node that its cluster has removed joins as a new node when it starts on its old data directory.
        /// Otherwise it exits. The Helm chart and the manifests turn this on, because a pod that is added again gets its
        /// old volume.
        rejoin_after_removal: bool = false;
        /// File with a secret of at least 32 characters that all nodes share, relative to the configuration file. With
        /// it, nodes authenticate each other and encrypt their traffic. Client authentication requires it, or
        /// `grpc_tls`.
        cluster_secret_file: String = String::new();
        /// Replication factor: the replicas per shard, given enough nodes. An even number counts as the next odd one.
        /// Only read when a cluster is bootstrapped: `metrolith cluster replication` changes it later.
        replication: u32 = 3, within 1, 7;
        /// How long a node may be unreachable before its replicas move to other nodes.
        replace_after: Duration = secs(600), within secs(5), hours(240);
        /// Long-term storage: a directory, `s3://bucket/prefix`, `gs://…` or `az://…`. Credentials come from the usual
        /// environment variables. For a new node, empty means `file://<data_dir>/bucket`, or the cluster's bucket if
        /// `join` is set. That default moves to `<data_dir>-bucket` when a second node joins.
        bucket: String = String::new();
        /// The id of a cluster that is gone for good. A new cluster adopts its bucket, with all the data in it.
        take_over_bucket: String = String::new();
        /// Serves the tables of another cluster's `bucket`, and follows its commits. The node changes nothing there,
        /// joins no cluster, and runs no rules or scrapes.
        read_only: bool = false;
        /// Name of this node in logs and in the member list. Empty means the hostname.
        node_name: String = String::new();
        /// Failure zone of this node.
        zone: String = "default".to_owned();
        /// Memory that this node stays within, by refusing what does not fit. 0 means the container's limit, or else the
        /// machine's memory.
        memory_limit_bytes: ByteSize = ByteSize(0);
        /// Number of shards, each its own Raft group. Only read when a cluster is bootstrapped.
        shards: u32 = 12, within 1, 4096;
        /// A tenant begins in one shard, which saves CPU time and files. It gains shards once it has five times so many
        /// series in each. 0 spreads all tenants over all shards.
        small_tenant_series: u64 = 10_000;
        /// The work that this node does for the cluster: `all`, or any of `ingest`, `query`, `compact` and `rule`. A
        /// node that joins without `ingest` holds no replica and no vote, so it can be added and stopped at any time.
        role_set as "roles": RoleSet = RoleSet::ALL;
        /// Whether to send alerts about grave problems, such as a lost block, a full disk, failing rules or undelivered
        /// notifications.
        builtin_alerts: bool = true;
        /// How long such a problem must last before its alert fires.
        builtin_alerts_for: Duration = secs(60), within secs(1), hours(24);
        /// The admin tenant, whose Alertmanagers get the built-in alerts about nodes, storage and files. These
        /// alerts name other tenants. Empty means `rule_files_tenant` if that is set, and otherwise `anonymous`.
        builtin_alerts_tenant: String = String::new();
        /// Whether to serve the admin API (`/api/v1/admin/…`): flushes, compaction, draining and removing nodes, and
        /// the queries of all tenants.
        enable_admin_api: bool = false;
        /// Whether to accept remote write, Influx lines, pushed groups and `/api/v1/import`. In Prometheus' place, the
        /// default is `false`.
        enable_push_api: bool = true;
        /// Whether to accept OTLP. In Prometheus' place, the default is `false`.
        enable_otlp_api: bool = true;
        /// Whether clients and the web UI may change rules and start backfills. In Prometheus' place, the default is
        /// `false`.
        enable_rule_api: bool = true;
        /// Whether to serve `POST /-/reload`. SIGHUP always works. In Prometheus' place, the default is `false`.
        enable_reload_api: bool = true;
        /// Whether a new node without `join` imports the data that it finds in Prometheus' `--storage.tsdb.path`.
        import_prometheus: bool = true;
        /// Tenant of the scrape jobs that name none. Empty means `anonymous`.
        scrape_tenant: String = String::new();
        /// Whether scrapes store the start timestamps of counters, histograms and summaries, in place of `_created`
        /// series. Queries need the feature `use-start-timestamps` to count from them.
        scrape_start_timestamps: bool = false;
        /// Rule files in Prometheus format, relative to the configuration file; names may contain `*` and `?`. They are
        /// loaded at startup, on SIGHUP and on `POST /-/reload`, and apply to the whole cluster until a node loads
        /// different ones, so give all nodes the same files.
        rule_files: StringList = StringList::default();
        /// Tenant that the rules in `rule_files` read and write. Empty means `scrape_tenant`.
        rule_files_tenant: String = String::new();
        /// Default evaluation interval of rule groups.
        evaluation_interval: Duration = secs(60), within secs(1), hours(24);
        /// Default query offset of rule groups. If it is set, even to 0s, rules do not wait for delayed samples.
        rule_query_offset: Duration = secs(0), within secs(0), hours(24);
    }
    sections {
        /// Mutual TLS between nodes, disabled if nothing is set. When it is enabled, nodes verify each other's
        /// certificates and reject plaintext connections. Changed files are reloaded within seconds.
        grpc_tls: GrpcTls;
        /// Logging to standard error.
        log: Log;
        /// Admission and routing of write requests.
        write: Write;
        /// The metrics that batch jobs push.
        pushgateway: Pushgateway;
        /// Consensus and its write-ahead log.
        raft: Raft;
        /// Recent samples in memory.
        head: Head;
        /// Flushing from memory to the bucket.
        flush: Flush;
        /// Merging of small blocks into larger ones.
        compaction: Compaction;
        /// Caching and garbage collection of the bucket.
        store: Store;
        /// The WAL archive in the bucket: unflushed samples and tenants' settings.
        archive: crate::archive::Archive;
        /// The samples that wait for the destinations of `remote_write`.
        sending: crate::sending::Sending;
        /// The Prometheus Operator's objects, which are off by default.
        operator: crate::operator::Operator;
        /// PromQL query execution.
        query: Query;
        /// Queries across tenants, which are off by default.
        tenant_federation: crate::federation::TenantFederation;
        /// The built-in Alertmanager, which is off by default.
        alertmanager: Alertmanager;
        /// Default tenant limits, which `overrides` can change per tenant. The names match Mimir's.
        limits: Limits;
        /// Ingestion of the node's own metrics.
        self_monitoring: SelfMonitoring;
        /// The web UI.
        ui: Ui;
    }
    structured {
        /// How OTLP metrics become series.
        otlp: crate::otlp::Otlp;
        /// Per-tenant overrides of `limits`.
        overrides: BTreeMap<TenantId, Limits>;
        /// The Alertmanagers that receive alerts.
        alerting: Alerting;
        /// Labels added to outgoing alerts and series that do not already have them.
        external_labels: BTreeMap<String, String>;
        /// The jobs of `scrape_configs` and `scrape_config_files`.
        scraping: Scraping;
    }
}

section! {
    /// TLS between the nodes of a cluster.
    pub struct GrpcTls {
        /// PEM file with this node's certificate and any intermediates, used as both server and client certificate.
        cert_file: String = String::new();
        /// PEM file with the certificate's private key.
        key_file: String = String::new();
        /// PEM file with the CAs trusted to sign node certificates; list several during a rotation.
        ca_file: String = String::new();
        /// Name that every node's certificate must contain, and no other certificate of these CAs. Required.
        server_name: String = String::new();
    }
}

section! {
    /// Log level and format.
    pub struct Log {
        /// Minimum level to log (`error`, `warn`, `info`, `debug`, `trace`), or directives such as
        /// `info,metrolith::raft=debug`. Verbose libraries log only warnings or errors unless named.
        level: LogLevel = LogLevel::default();
        /// Format of log lines.
        format: LogFormat = LogFormat::Logfmt;
    }
}

section! {
    /// Admission and routing of write requests.
    pub struct Write {
        /// Maximum request body size, both before and after decompression; checked before allocating.
        max_body_bytes: ByteSize = ByteSize::mib(32), within ByteSize::kib(64), ByteSize::gib(1);
        /// Maximum decompressed size of all in-flight requests; above it, requests fail with 503.
        max_inflight_bytes: ByteSize = ByteSize::mib(256), within ByteSize::mib(1), ByteSize::gib(64);
        /// How long a request may try to reach its shards before it fails with 503. Slow links and disks extend it.
        timeout: Duration = secs(10), within Duration::from_millis(100), hours(1);
        /// Whether the field `value` of an Influx line is stored under the name of its measurement, without `_value`.
        influx_bare_value: bool = false;
        /// The label that gets the `bucket` of an InfluxDB 2 write. Empty means `bucket`.
        influx_bucket_label: String = String::new();
    }
}

section! {
    /// The metrics that batch jobs push.
    pub struct Pushgateway {
        /// How often the samples of pushed groups are stored. Use one value on all nodes.
        interval: Duration = secs(15), within secs(1), secs(60);
        /// Maximum size of the pushed groups of all tenants. Every node holds them in memory.
        max_total_bytes: ByteSize = ByteSize::mib(128), within ByteSize(0), ByteSize::gib(1);
        /// Like `limits.max_pushed_bytes_per_second`, for all tenants together.
        max_total_bytes_per_second: ByteSize = ByteSize::mib(8), within ByteSize::kib(1), ByteSize::gib(1);
    }
}

section! {
    /// Consensus and its write-ahead log.
    pub struct Raft {
        /// Size of one segment file of the WAL.
        segment_bytes: ByteSize = ByteSize::mib(64), within ByteSize::kib(64), ByteSize::gib(1);
        /// WAL bytes after which snapshots replace the oldest entries. If the disk has room, the WAL grows to
        /// at least twice their size.
        snapshot_log_bytes: ByteSize = ByteSize::mib(256), within ByteSize::mib(1), ByteSize::gib(64);
        /// Maximum total rate at which this node sends snapshots, so that moving replicas does not slow down writes.
        snapshot_send_bytes_per_second: ByteSize = ByteSize::mib(64), within ByteSize::mib(1), ByteSize::gib(64);
        /// Idle time after which a group quiesces and stops heartbeats until it is used again. 0s disables this;
        /// otherwise the minimum is 3s, which always applies to a shard without series.
        quiesce_after: Duration = secs(30), within Duration::ZERO, hours(1);
    }
}

section! {
    /// Recent samples in memory.
    pub struct Head {
        /// Memory limit for all heads on the node. At three quarters of it windows are closed early. At the limit new
        /// series are refused with 503, at 125 % pushed samples, and at 150 % scrapes.
        max_memory_bytes: ByteSize = ByteSize::gib(2), within ByteSize::mib(64), ByteSize::gib(4096);
    }
}

section! {
    /// Flushing from memory to the bucket.
    pub struct Flush {
        /// How often to check for windows that are due to be flushed.
        check_interval: Duration = secs(15), within Duration::from_millis(100), hours(1);
        /// How often to close windows that were already due when they were opened. Without this delay, a client
        /// catching up after an outage would produce a small block at every check.
        late_interval: Duration = secs(300), within secs(0), hours(1);
        /// Maximum size of closed windows waiting for an unavailable bucket; above it, writes fail with 503.
        max_backlog_bytes: ByteSize = ByteSize::gib(8), within ByteSize::mib(1), ByteSize::gib(65536);
    }
}

section! {
    /// Merging of small blocks into larger ones. Each third of a UTC day is merged when it ends, then the whole day.
    pub struct Compaction {
        /// Whether this node compacts.
        enabled: bool = true;
        /// How often to check tables for blocks to merge.
        check_interval: Duration = secs(300), within secs(1), hours(24);
        /// How long a period must receive no new blocks before it is merged, so that a backfill can finish first.
        quiet_period: Duration = secs(1800), within secs(0), hours(24 * 7);
        /// Number of jobs that this node runs at once; 0 means half its cores, but at most one per 128 MiB of
        /// `max_memory_bytes`.
        concurrency: usize = 0, within 0, 1024;
        /// Memory for the buffers of this node's jobs, which share it equally. The rest is spilled to `data_dir`.
        max_memory_bytes: ByteSize = ByteSize::mib(256), within ByteSize::mib(64), ByteSize::gib(1024);
        /// A period with more active series is compacted in parts, each of adjacent shards. Use one value on all nodes.
        part_series: u64 = 3_000_000, within 1000, 1_000_000_000;
    }
}

impl Compaction {
    /// The number of jobs that may run at once.
    pub fn jobs(&self) -> usize {
        let cores = || std::thread::available_parallelism().map_or(1, |cores| cores.get());
        match self.concurrency {
            0 => (cores() / 2).min((self.max_memory_bytes.0 / ByteSize::mib(128).0) as usize).max(1),
            jobs => jobs,
        }
    }
}

section! {
    /// Caching and garbage collection of the bucket.
    pub struct Store {
        /// Size of the in-memory block cache.
        cache_memory_bytes: ByteSize = ByteSize::mib(256), within ByteSize::mib(1), ByteSize::gib(1024);
        /// Size of the on-disk block cache under `data_dir`; 0 disables it.
        cache_disk_bytes: ByteSize = ByteSize::gib(4), within ByteSize(0), ByteSize::gib(65536);
        /// Memory for the catalogs of tables, at 1 KB a file. Small ones get what large ones leave, and at least 32MiB.
        catalog_memory_bytes: ByteSize = ByteSize::mib(512), within ByteSize::mib(1), ByteSize::gib(1024);
        /// Age at which a file without a catalog entry counts as an orphan and is removed.
        gc_age: Duration = hours(24), within hours(1), hours(48);
        /// How often to scan the bucket for orphans.
        gc_interval: Duration = hours(6), within secs(10), hours(24);
        /// Read a block of version 1 in full, to check its hash, before a query first uses it. If false, first queries
        /// are faster, but a damaged block of that version can give wrong values.
        verify_old_blocks: bool = true;
        /// Confirms that a lifecycle rule removes the old versions of a versioned bucket, where nodes cannot see it.
        old_versions_expire: bool = false;
    }
}

section! {
    /// PromQL query execution.
    pub struct Query {
        /// Maximum duration of a query; a request may set a shorter timeout.
        timeout: Duration = secs(120), within Duration::from_millis(1), hours(24);
        /// Maximum number of samples one query may hold in memory.
        max_samples: u64 = 50_000_000, within 1, u64::MAX;
        /// Number of queries that run at once. Further queries wait, up to their timeout, unless their user has less
        /// than an equal share of these slots. Rules have as many slots of their own.
        max_concurrency: usize = 20, within 1, 10_000;
        /// Maximum number of waiting queries; above it, the user with the most waiting queries gets 503.
        max_queued: usize = 5000, within 1, 1_000_000;
        /// Number of query threads. Each query has its own thread; threads beyond the first are shared helpers for
        /// queries that read many series. 1 disables the helpers; 0 means one thread per core.
        threads: usize = 0, within 0, 1024;
        /// Query sharding: a query gets one node for this many estimated samples. A series counts as 200.
        /// With 0, no query gets more nodes for its size.
        samples_per_node: u64 = 10_000_000;
        /// Queries that take this long are logged with their cost; 0 disables the log.
        slow_log_threshold: Duration = secs(10), within secs(0), hours(24);
        /// How far back an instant selector looks for a sample.
        lookback_delta: Duration = secs(300), within Duration::from_millis(1), hours(24);
        /// Comma-separated PromQL features to enable, named as in Prometheus' `--enable-feature`:
        /// `promql-experimental-functions`, `promql-extended-range-selectors`, `promql-binop-fill-modifiers`,
        /// `promql-delayed-name-removal`, `promql-per-step-stats`, `use-start-timestamps`, `type-and-unit-labels`;
        /// `promql-duration-expr` is always on. `--enable-feature` takes them too.
        features: Features = Features::default();
        /// Memory for caching finished steps of range queries for later queries; 0 disables the cache.
        results_cache_bytes: ByteSize = ByteSize::mib(64), within ByteSize(0), ByteSize::gib(1024);
        /// Memory limit for one query, on each node.
        max_bytes: ByteSize = ByteSize::gib(1), within ByteSize::mib(1), ByteSize::gib(1024);
        /// Memory limit for all queries on the node together. If others have used it up, rules get a quarter more,
        /// and users who hold little an eighth.
        max_total_bytes: ByteSize = ByteSize::gib(2), within ByteSize::mib(1), ByteSize::gib(4096);
    }
}

section! {
    /// The node's own metrics.
    pub struct SelfMonitoring {
        /// Whether the node ingests its own metrics.
        enabled: bool = true;
        /// Admin tenant that stores these metrics. It also sees the metrics about other tenants, both in storage and
        /// at `/api/v1/status/self_metrics`. Empty means `anonymous`, without the metrics about other tenants.
        tenant: String = String::new();
        /// How often the node ingests its own metrics.
        interval: Duration = secs(15), within secs(1), hours(1);
    }
}

pub(crate) fn is_http_url(text: &str) -> bool {
    url::Url::parse(text).is_ok_and(|url| matches!(url.scheme(), "http" | "https") && url.has_host())
}

impl SelfMonitoring {
    /// The tenant that stores the metrics.
    pub fn tenant_id(&self) -> TenantId {
        TenantId::new(&self.tenant).unwrap_or_else(|_| TenantId::anonymous())
    }

    /// Whether a tenant may see metrics about other tenants.
    pub fn is_operator(&self, tenant: &TenantId) -> bool {
        self.tenant == tenant.as_str()
    }
}
