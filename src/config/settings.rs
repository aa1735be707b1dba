//! Every setting of Metrolith, with its default and bound.
//!
//! *Invariants:* units are part of the name or of the written value; a default lies inside its bound (tested).
//!
//! *Not here:* reading them from files and flags (`config`, `config::yaml`).

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use super::alerting::Alerting;
use super::features::Features;
use super::section::section;
use super::value::{ByteSize, LogFormat, LogLevel, Roles, Texts};
use crate::model::TenantId;
use crate::model::time::format_duration_ms;

const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

const fn hours(n: u64) -> Duration {
    Duration::from_secs(n * 3600)
}

section! {
    /// Everything that can be set.
    pub struct Config {
        /// Directory of everything this node keeps on its own disk: the Raft log, snapshots, cached pieces of blocks.
        /// An empty one bootstraps a one-node cluster, any other resumes.
        data_dir: PathBuf = PathBuf::from("./data");
        /// Address of the HTTP server: writes, queries, metrics.
        http: SocketAddr = SocketAddr::from((Ipv4Addr::LOCALHOST, 9009));
        /// File that says who may ask the HTTP server, and with which certificate it answers, in the format of Prometheus'
        /// `--web.config.file`. A change takes effect within seconds.
        web_config_file: String = String::new();
        /// URL that browsers reach this node under, where that is not the address they ask: behind a proxy that replaces the
        /// host, for example `https://metrics.example.com/`. Alerts link to it; where it is empty, to the node that evaluated their
        /// rule. Web pages of any other origin may read, but are refused (403) whatever would change something.
        external_url: String = String::new();
        /// Address of the gRPC server, where the other nodes of the cluster reach this one.
        grpc: SocketAddr = SocketAddr::from((Ipv4Addr::LOCALHOST, 9095));
        /// What the other nodes are told to reach this one at, `host:port`. Empty means the address of `grpc`.
        grpc_advertise: String = String::new();
        /// Nodes of the cluster, `host:port` of their gRPC servers with commas between them. A node with an empty data
        /// directory joins the cluster that one of them is of; one that has joined resumes. The list may name the node
        /// itself: then the same list can be given to every node, and the first one named makes the cluster once all
        /// the others have told it that they have none either.
        join: String = String::new();
        /// Replicas of every shard. Only read when a cluster is bootstrapped; fewer nodes hold fewer.
        replication: u32 = 3, within 1, 7;
        /// How long a node is silent before its replicas are given to other nodes.
        replace_after: Duration = secs(600), within secs(5), hours(240);
        /// Where history goes: a directory, `s3://bucket/prefix`, `gs://…` or `az://…`, credentials from the usual
        /// environment variables. Empty means `file://<data_dir>/bucket`, or with `join` the bucket of that cluster.
        bucket: String = String::new();
        /// Name of this node in logs and in the cluster's list. Empty means the host's name.
        node_name: String = String::new();
        /// Failure zone this node stands in.
        zone: String = "default".to_owned();
        /// Number of shards, each its own Raft group. Only read when a cluster is bootstrapped.
        shards: u32 = 12, within 1, 4096;
        /// Roles this process plays.
        roles: Roles = Roles::All;
        /// Whether paths for operators are served (`/api/v1/admin/…`): flushes, compaction, draining and removing nodes, and the
        /// queries of all tenants.
        enable_admin_api: bool = false;
        /// Files with groups of rules in Prometheus' format, `*` and `?` allowed in names, relative to the configuration file. They are read at the start, at SIGHUP and at
        /// `POST /-/reload`, and then hold for the whole cluster, until a node reads others: give all nodes the same ones.
        rule_files: Texts = Texts::default();
        /// Tenant whose samples the rules of files read and write. Empty means `anonymous`.
        rule_files_tenant: String = String::new();
        /// How often groups of rules are evaluated that do not say it.
        evaluation_interval: Duration = secs(60), within secs(1), hours(24);
        /// How far in the past rules look that do not say it: longer than samples take to get here.
        rule_query_offset: Duration = secs(0), within secs(0), hours(24);
    }
    sections {
        /// TLS between the nodes of a cluster, off while nothing is set. Every node then shows its certificate to the others
        /// and checks theirs; a node that speaks plain text is refused. New files are taken up within seconds.
        grpc_tls: GrpcTls;
        /// Log lines, on standard error.
        log: Log;
        /// The write path in front of the shards.
        write: Write;
        /// Consensus and its write-ahead log.
        raft: Raft;
        /// Recent samples in memory.
        head: Head;
        /// The way from memory to the bucket.
        flush: Flush;
        /// From many small blocks to few large ones.
        compaction: Compaction;
        /// The bucket and what is cached of it.
        store: Store;
        /// PromQL.
        query: Query;
        /// What a tenant may do when `overrides` says nothing else. Names are Mimir's.
        limits: Limits;
        /// The node's own metrics, ingested like anyone's.
        self_monitoring: SelfMonitoring;
    }
    besides {
        /// Limits of single tenants, where they differ from `limits`.
        overrides: BTreeMap<TenantId, Limits>;
        /// Whom alerts are sent to.
        alerting: Alerting;
        /// Labels that alerts get when they are sent, where they have none of the name.
        external_labels: BTreeMap<String, String>;
    }
}

section! {
    /// TLS between the nodes of a cluster.
    pub struct GrpcTls {
        /// PEM file with this node's certificate, and those between it and the authority. It is shown to nodes that are
        /// dialled as well as to those that dial.
        cert_file: String = String::new();
        /// PEM file with the private key of that certificate.
        key_file: String = String::new();
        /// PEM file with the authorities whose certificates are taken for those of nodes; more than one while they change.
        ca_file: String = String::new();
        /// A name that the certificate of every node carries. Where it is empty a node that is dialled must carry the host
        /// of its address, and whoever dials only a certificate of the authority: set it if others have such ones too.
        server_name: String = String::new();
    }
}

section! {
    /// Log lines.
    pub struct Log {
        /// Least severe level written (`error`, `warn`, `info`, `debug`, `trace`), or directives such as
        /// `info,metrolith::raft=debug`. Libraries speak at `warn` unless named.
        level: LogLevel = LogLevel::default();
        /// Form of a log line.
        format: LogFormat = LogFormat::Logfmt;
    }
}

section! {
    /// The write path in front of the shards.
    pub struct Write {
        /// Largest request body, and largest body after decompression; checked before anything is allocated.
        max_body_bytes: ByteSize = ByteSize::mib(32), within ByteSize::kib(64), ByteSize::gib(1);
        /// Decompressed bytes of all requests in work at the same time; over it, requests are answered 503.
        max_inflight_bytes: ByteSize = ByteSize::mib(256), within ByteSize::mib(1), ByteSize::gib(64);
        /// How long a request's samples may look for the leaders of their shards before it is answered 503.
        timeout: Duration = secs(10), within Duration::from_millis(100), hours(1);
    }
}

section! {
    /// Consensus and its write-ahead log.
    pub struct Raft {
        /// Size of one segment file of the log.
        segment_bytes: ByteSize = ByteSize::mib(64), within ByteSize::kib(64), ByteSize::gib(1);
        /// Log bytes after which snapshots are taken, so that a restart replays no more than about this much.
        snapshot_log_bytes: ByteSize = ByteSize::mib(256), within ByteSize::mib(1), ByteSize::gib(64);
        /// Bytes of snapshots that this node sends to others in a second, all together: what moves must not slow writes down.
        snapshot_send_bytes_per_second: ByteSize = ByteSize::mib(64), within ByteSize::mib(1), ByteSize::gib(64);
        /// How long nothing happens in a group before its replicas fall silent: no heartbeats until something does. 0s is
        /// never, anything else 3s at least.
        quiesce_after: Duration = secs(30), within Duration::ZERO, hours(1);
    }
}

section! {
    /// Recent samples in memory.
    pub struct Head {
        /// Memory all heads of the node may take; at three quarters windows are closed early, at the bound writes are
        /// answered 503.
        max_memory_bytes: ByteSize = ByteSize::gib(2), within ByteSize::mib(64), ByteSize::gib(4096);
    }
}

section! {
    /// The way from memory to the bucket.
    pub struct Flush {
        /// How often windows are checked for being due.
        check_interval: Duration = secs(15), within Duration::from_millis(100), hours(1);
        /// How often windows are closed that were opened when they were due already. A sender that empties its queue after an
        /// outage would otherwise make a small block with every check.
        late_interval: Duration = secs(300), within secs(0), hours(1);
        /// Bytes of closed windows that may wait for a bucket that is away; over it, writes are answered 503.
        max_backlog_bytes: ByteSize = ByteSize::gib(8), within ByteSize::mib(1), ByteSize::gib(65536);
    }
}

section! {
    /// From many small blocks to few large ones: the blocks of a third of a UTC day are merged once it is over, then those
    /// of the day.
    pub struct Compaction {
        /// Whether this node compacts.
        enabled: bool = true;
        /// How often tables are looked at.
        check_interval: Duration = secs(300), within secs(1), hours(24);
        /// How long no block of a period must have been written before it is merged: history that is being loaded is left
        /// alone until it is there.
        quiet_period: Duration = secs(1800), within secs(0), hours(24 * 7);
    }
}

section! {
    /// The bucket and what is cached of it.
    pub struct Store {
        /// Memory for pieces of blocks.
        cache_memory_bytes: ByteSize = ByteSize::mib(256), within ByteSize::mib(1), ByteSize::gib(1024);
        /// Disk for pieces of blocks, under `data_dir`; 0 keeps none.
        cache_disk_bytes: ByteSize = ByteSize::gib(4), within ByteSize(0), ByteSize::gib(65536);
        /// Age from which a file without a catalog entry counts as left behind and is removed.
        gc_age: Duration = hours(24), within hours(1), hours(48);
        /// How often the bucket is searched for such files.
        gc_interval: Duration = hours(6), within secs(10), hours(24);
    }
}

section! {
    /// PromQL.
    pub struct Query {
        /// Longest a query may run; a request may ask for less.
        timeout: Duration = secs(120), within Duration::from_millis(1), hours(24);
        /// Most samples one query may hold in memory.
        max_samples: u64 = 50_000_000, within 1, u64::MAX;
        /// Queries running at the same time; more wait, within their timeout, and tenants take turns.
        max_concurrency: usize = 20, within 1, 10_000;
        /// Queries that may wait for that; when there are more, the tenant with most of them is answered 503.
        max_queued: usize = 5000, within 1, 1_000_000;
        /// Threads that compute for queries: each query has one of its own, and those beyond the first help whichever
        /// queries read many series. 1 leaves each query alone; 0 is one for each core.
        threads: usize = 0, within 0, 1024;
        /// From how long on a query is written to the log, with what it cost; 0 logs none.
        slow_log_threshold: Duration = secs(10), within secs(0), hours(24);
        /// How far back an instant selector looks for a sample.
        lookback_delta: Duration = secs(300), within Duration::from_millis(1), hours(24);
        /// Parts of PromQL to switch on, by the names Prometheus' `--enable-feature` gives them, with commas between them:
        /// `promql-experimental-functions`, `promql-extended-range-selectors`, `promql-binop-fill-modifiers`,
        /// `promql-delayed-name-removal`, `promql-per-step-stats`, `use-start-timestamps`, `type-and-unit-labels`;
        /// `promql-duration-expr` is always on. The flag is also called `--enable-feature`.
        features: Features = Features::default();
        /// Memory for finished steps of range queries, which later ones then need not compute again; 0 keeps none.
        results_cache_bytes: ByteSize = ByteSize::mib(64), within ByteSize(0), ByteSize::gib(1024);
        /// Memory one query may take.
        max_bytes: ByteSize = ByteSize::gib(1), within ByteSize::mib(1), ByteSize::gib(1024);
        /// Memory all queries of the node may take together.
        max_total_bytes: ByteSize = ByteSize::gib(2), within ByteSize::mib(1), ByteSize::gib(4096);
    }
}

section! {
    /// What a tenant may do.
    pub struct Limits {
        /// How late a sample may be, measured from the newest sample of its tenant. Up to an hour is never late.
        out_of_order_time_window: Duration = hours(4), within secs(0), hours(24 * 365 * 100);
        /// How far in the future a sample may lie.
        creation_grace_period: Duration = secs(600), within secs(0), hours(24 * 365);
        /// Most labels a series may have, the metric's name included.
        max_label_names_per_series: usize = 64, within 1, 1024;
        /// Longest label name, bytes.
        max_label_name_length: usize = 1024, within 1, 65_536;
        /// Longest label value, bytes.
        max_label_value_length: usize = 2048, within 1, 65_536;
        /// Most active series a tenant may have in the whole cluster; 0 is no limit. Known series are never refused.
        max_global_series_per_user: u64 = 2_000_000;
        /// Most samples a second that a tenant may send to the cluster; 0 is no limit. Requests beyond it are answered 503, and senders
        /// repeat them.
        ingestion_rate: f64 = 0.0, within 0.0, 1e12;
        /// Most samples of a tenant that may come at once; 0 is ten seconds of the rate.
        ingestion_burst_size: u64 = 0;
        /// Most write requests a second that a tenant may send to the cluster; 0 is no limit.
        request_rate: f64 = 0.0, within 0.0, 1e12;
        /// Most write requests of a tenant that may come at once; 0 is ten seconds of the rate.
        request_burst_size: u64 = 0;
        /// Whether what comes too fast is answered 429, as Mimir does, and not 503. **Prometheus drops samples that are answered 429**,
        /// unless its `queue_config` has `retry_on_http_429`.
        rate_limits_answer_429: bool = false;
        /// Most series that a query may read; 0 is no limit. A series that several selectors read counts for each of them.
        max_fetched_series_per_query: u64 = 0;
        /// How far back queries see samples and labels; 0s is as far as there are any.
        max_query_lookback: Duration = secs(0), within secs(0), hours(24 * 365 * 100);
        /// Longest time from the first to the last step of a range query; 0s is no limit.
        max_total_query_length: Duration = secs(0), within secs(0), hours(24 * 365 * 100);
        /// Most rules of a group that the configuration API takes; 0 is no limit.
        ruler_max_rules_per_rule_group: u64 = 0;
        /// Most groups of rules that a tenant may set by the configuration API; 0 is no limit.
        ruler_max_rule_groups_per_tenant: u64 = 0;
        /// How long a series without a sample counts as active.
        active_series_idle_timeout: Duration = secs(1200), within secs(60), hours(24);
        /// Whether samples come from pairs of senders that send the same series: of the replicas of a cluster one is elected, and the
        /// samples of the others are dropped. After 30 s without samples another one takes over.
        accept_ha_samples: bool = false;
        /// Label that names the cluster of such senders.
        ha_cluster_label: String = "cluster".to_owned();
        /// Label that tells its replicas apart. It is not stored.
        ha_replica_label: String = "__replica__".to_owned();
        /// Most such clusters that a tenant may have.
        ha_max_clusters: u64 = 100;
        /// How long samples are kept: 2h at least, 0s is for ever. Blocks are removed as a whole once their newest sample is older, which may
        /// be an eighth of the time later. Older samples are refused. Also called `compactor_blocks_retention_period`.
        retention: Duration = secs(0), within secs(0), hours(24 * 365 * 100);
    }
}

impl Limits {
    /// How long samples are kept, milliseconds; `None`: for ever.
    pub fn retention_ms(&self) -> Option<i64> {
        Some(self.retention.as_millis() as i64).filter(|ms| *ms > 0)
    }

    /// How much time a block may span: it is removed as a whole, once its newest sample is over.
    pub fn longest_block_ms(&self) -> i64 {
        self.retention_ms().map_or(i64::MAX, |kept| kept / 8)
    }

    /// A retention as a file would say it.
    pub fn shown_retention(ms: Option<i64>) -> String {
        format_duration_ms(ms.unwrap_or(0))
    }
}

section! {
    /// The node's own metrics.
    pub struct SelfMonitoring {
        /// Whether the node ingests its own metrics.
        enabled: bool = true;
        /// Tenant that they are stored for, one of the operators. It also gets what they say about other tenants, and so does
        /// who asks as this tenant at `/api/v1/status/self_metrics`. Empty means `anonymous`, without that.
        tenant: String = String::new();
        /// How often.
        interval: Duration = secs(15), within secs(1), hours(1);
    }
}

impl SelfMonitoring {
    /// Whose the metrics are.
    pub fn owner(&self) -> TenantId {
        TenantId::new(&self.tenant).unwrap_or_else(|_| TenantId::anonymous())
    }

    /// Whether a tenant may know what the metrics say about others.
    pub fn is_operator(&self, tenant: &TenantId) -> bool {
        self.tenant == tenant.as_str()
    }
}
