//! The public items of the library's releases, up to 79ab7e6b. This file stops compiling if one of them goes.
//!
//! *Invariants:* a release adds its new items, and nothing is removed. An item that is renamed or moved keeps its old
//! path in the `compat.rs` of its top-level module.
//!
//! *Not here:* signatures, generated protobuf code and `testkit`.

#![allow(unused, clippy::let_unit_value, clippy::disallowed_methods, reason = "the items are only named")]

use metrolith::*;

/// Items of modules, or variants of enums.
macro_rules! paths {
    ($($($parent:ident)::+ => $($name:ident)+;)+) => {
        $(const _: () = { use metrolith::$($parent)::+::{$($name as _),+}; };)+
    };
}

macro_rules! fields {
    ($($parent:ty => $($name:ident)+;)+) => {
        $(const _: () = { fn check(value: &$parent) { $(let _ = &value.$name;)+ } };)+
    };
}

/// Methods without type parameters, and constants.
macro_rules! methods {
    ($($parent:ty => $($name:ident)+;)+) => {
        $(const _: () = { fn check() { $(let _ = <$parent>::$name;)+ } };)+
    };
}

macro_rules! trait_methods {
    ($($parent:path => $($name:ident)+;)+) => {
        $(const _: () = { fn check<T: $parent>() { $(let _ = T::$name;)+ } };)+
    };
}

paths! {
    api::grpc => PeerService PreJoinService Roles;
    api::http => App AppState EventStreams MAX_CONCURRENT_IMPORTS ProcessInfo Readiness RulerHandles StartupRouter
        WebConfig WebError router serve;
    block => AllocationCheck BlockReader BlockSeries BlockWriter ColumnSize EncodedBlock EncodedFile Error FileBounds
        FileKind FileRef FileSizes HourSelection PART_BYTES PackedHours PackedSeries Result RollupSeries SeriesInput
        SeriesUsage WriterOptions format;
    block::order => Key compare;
    block::schema => DEFAULT_PROMOTED FileKind PARTITION_COLUMNS TENANT_KEY VERSION VERSION_KEY check_promoted
        delta_schema_json file_schema promoted_column union_schema;
    chunk => Chunk ChunkCursor ChunkKind Error FloatEncoder HistogramEncoder StartRuns merge;
    chunk::bits => FreeBits;
    chunk::error => Error;
    chunk::prometheus => MAX_SAMPLES PrometheusEncoder Xor;
    cli => Cli run;
    cli::load => generate_load;
    compact::compactor => CompactionSummary;
    compact::merge => MergeInput MergedSeries SeriesMerger;
    compact::plan => EIGHT_HOURS_MS Eligibility CompactionJob;
    config => Alerting ApiLimits ByteSize Config Error Feature Features Flush GrpcTls Head LimitValues Limits LiveConfig
        LoadedConfig Log LogFormat LogLevel Query Raft Roles SelfMonitoring Store StringList Ui Write bucket_url
        flag_name RuleDefault;
    config::docs => SettingDescription flags markdown;
    config::section => SettingsSection;
    config::settings => Ui Pushgateway;
    config::value => SettingValue LogLevel StringList;
    env => CLOCK_TOLERANCE_MS Clock ClusterClock Disk DiskFile Rng SeededRng SimDisk SystemClock SystemDisk SystemRng;
    env::clock => CLOCK_TOLERANCE_MS Clock ClusterClock ManualClock SystemClock;
    env::crash => point;
    env::rng => seed_thread is_seeded random_u64;
    env::work => offload;
    error => Error HasKind Kind root_cause;
    head => Head HeadOptions HeadPart HeadPartKind HeadReader HeadSeries HeadSnapshot HeadUsage LabelPairs LateSamples
        PartReader RepackBatch RepackedChunks RestoreError SeriesExemplars SharedHead TenantIdx TenantStats TenantWindow
        Verdict WindowInfo WindowSeries WindowSnapshot WindowState;
    ingest => Ingest IngestError Shards;
    ingest::codec => ByteReader;
    ingest::decode => DecodeError DecodeLimits Decoder DecoderPool PooledDecoder UnsupportedMedia WireError
        WireErrorKind WriteProtocol influx;
    ingest::decode::exposition => push read;
    ingest::decode::otlp => decode_arbitrary;
    ingest::delete => DeleteRequest Deleter;
    ingest::error => IngestError;
    ingest::forward::rows => ForwardedRows PackedRows pack uncompressed_len unpack;
    ingest::import => ImportedBlock ImportedFile Importer Registration;
    ingest::limits::series_budget => ReserveGuard SeriesBudget SeriesBudgets SeriesReservation;
    ingest::metrics => RetryReason;
    ingest::shard::drop => DropSamples;
    ingest::shard::entry => Command Section SectionBuilder SeriesRef append_entry close_entry drop_entry flushed_entry
        seal_entry validate_forwarded with_out_of_order_limit;
    ingest::shard::ingester => IngestRequest KnownRows Shard;
    ingest::shard::machine => AppliedDelete ClosedWindow Ledger SalvagedShard ShardMachine ShardState SharedShard;
    ingest::shard::registry => Shards;
    ingest::shard::reply => RowRejection SectionReply append_reply read_append_reply;
    meta => Client ClusterId Command Commit Committed Copier HorizonKeeper Init JoinDetails Lease LeaseGuard Leases META
        MetaBarrier MetaMachine MetaReply Metrics Node NodeStatus Placement RecordedTime Refusal RestoredTable ShardMap
        State Table TableCommit TableEditor TableView TenantMap Views shard_group shard_of_group;
    meta::codec => MetaDecodeError FieldWriter FieldReader;
    meta::command => JoinDetails;
    meta::copier => RETRY_BACKOFF;
    meta::leases => LeaseGuard;
    meta::machine => MetaMachine Views;
    meta::membership => MembershipStep;
    meta::metrics => TableLabels;
    meta::placement => MAX_MOVES;
    meta::rebuild => RestoredBucket;
    meta::reply => Committed MetaReply Refusal;
    meta::shard_map => TenantMap;
    meta::state => TableTransaction;
    model => Batch BlockName CancelCheck Columns Epoch Exemplar ExemplarRow Glances Histogram HistogramRow Labels
        LabelsBuilder METRIC_NAME MatchOp Matcher MetadataRow MetricType NodeId ReadWindows ResetHint STALE_NAN_BITS
        SampleRow SampleSelection SeriesId SeriesRow ShardId Sight Span StepGrid Stopped TENANT_LABEL TenantId TimeRange
        TimeRanges is_stale simd stale_nan;
    model::batch => Batch ExemplarRow HistogramRow MetadataRow MetricType SampleRow SeriesRow;
    model::buckets => Bucket buckets exponential_bound indexed negative positive reversed zero;
    model::histogram => Accumulator CUSTOM_BUCKETS_SCHEMA Combined CombinedHistogram Compensated Histogram HistogramMean
        IncompatibleSchemas Keep Mean NanObservations ResetHint Span TrimSide add compacted detect_reset divided
        fraction quantile same scaled sub text trimmed variance;
    model::histogram::accumulator => Accumulator Added AdditionFlags IncompatibleSchemas;
    model::histogram::arithmetic => Combined CombinedHistogram add compacted divided same scaled sub;
    model::histogram::cell => Cell Compensated;
    model::histogram::mean => HistogramMean Mean;
    model::histogram::quantile => NanObservations fraction quantile variance;
    model::histogram::reset => detect_reset;
    model::histogram::side => Coarser SchemaReduction Side coarser steps;
    model::histogram::text => text;
    model::histogram::trim => Keep TrimSide trimmed;
    model::hours => Aggregates Summary TAIL_MS ceil_hour compensated_add floor_hour higher is_in_tail lower merge
        summarise whole_hours;
    model::ids => ANONYMOUS BlockName Epoch NodeId SeriesId ShardId TENANT_MAX_BYTES TenantId;
    model::labels => LabelIter Labels LabelsBuilder METRIC_NAME Quoted TENANT_LABEL is_canonical is_legacy_label_name
        is_legacy_metric_name long_length push_canonical quote_bytes series_hash series_hash_seeded tenant_seed;
    model::matcher => CancelCheck MatchOp Matcher Stopped all_match;
    model::number => format_f format_g format_g_precision format_json parse_float;
    model::ranges => TimeRanges;
    model::regexp => MAX_LIST_BYTES MAX_PATTERN_BYTES MOST_BYTES MOST_LIST_BYTES Pattern Replacer Search SyntaxError
        Template check_length working_bytes;
    model::sample => Columns Exemplar STALE_NAN_BITS is_stale is_start_reset stale_nan;
    model::selection => Glances ReadWindows SampleSelection Sight;
    model::sight => Glances ReadWindows SampleSelection Sight;
    model::time => DAY_MS HOUR_MS StepGrid TimeRange WINDOW_MS date_of format_duration_ms parse_duration_ms
        window_start;
    node => PermanentFailure RunningNode run;
    peers => CLUSTER Client FROM Identity IdentityInterceptor MESSAGE_BYTES PeerChannel PeerError PeerProbe PeerProbes
        Peers SimulatedHandler TO check_listening compress_zstd decompress_request decompress_zstd failed server;
    peers::tls => PeerConnection Tls TlsError;
    promql => ParseError ParseOptions fold_durations parse parse_metric parse_selector parse_within;
    promql::annotations => API_LIMIT Annotations ForcedMonotonicity Severity;
    promql::ast => Aggregate AggregateOp Ast At Binary BinaryOp Call Cardinality Children DurationExpr DurationOp Expr
        ExprId Matching MatrixSelector Node Shift Subquery VectorSelector;
    promql::duration => fold_durations folded;
    promql::error => ParseError;
    promql::exec => Engine EngineOptions Times grouping;
    promql::exec::aggregate => Aggregation Place SeriesPosition key_labels;
    promql::exec::binary => Elements ElementwiseOp changes_meaning;
    promql::exec::call => Call EvaluatedCall absent works_in_place;
    promql::exec::cells => Cells;
    promql::exec::classic => Classic ClassicHistogram Histograms Native NativeHistograms VectorHistograms with_metric;
    promql::exec::column => Column RangeSeries Sample ScalarColumn Series Value Vector;
    promql::exec::control => Budget CancelToken Limits Meter;
    promql::exec::counts => SampleCounts;
    promql::exec::error => Error;
    promql::exec::evaluate => Evaluation;
    promql::exec::helpers => Borrowed Cut HelperPermits Helpers WorkSplit;
    promql::exec::histogram_cell => HistogramCell;
    promql::exec::histogram_notes => conflicting_resets mixed_schemas reconciled_bounds start_overlap;
    promql::exec::info => info;
    promql::exec::join => Join;
    promql::exec::labels => KeyIndex KeyLabels TYPE_LABEL UNIT_LABEL drop_name drop_reserved has_equal is_reserved
        merge_equal merge_steps;
    promql::exec::parallel => Seen Share THREAD_NAME Take run;
    promql::exec::partial => End Malformed Partial Partials Reader Row Shape VERSION encode_chunks pieces;
    promql::exec::range => FloatFunction RangeFunction matrix;
    promql::exec::range_histogram => HistogramFunction Inside WindowContents note;
    promql::exec::reader => RangeSamples SeriesHours read_all totals_only;
    promql::exec::result => InstantSample QueryResult QueryStats QueryValue RangeSeries;
    promql::exec::select => select;
    promql::exec::select_k => SelectK count_values;
    promql::exec::set => numbers set_operation signature_ids signature_labels;
    promql::exec::shared => AnnotationRecorder ConsumedValue Fetched FetchedSeries Said Taken ValueStore Values;
    promql::exec::sort => sorted;
    promql::exec::stage => Stage;
    promql::exec::stream => Context Partitions Pipeline Ranked RankedSeries as_stored as_they_come computed_input
        in_label_order in_reading_order one per_step stored_input;
    promql::exec::work => Input InputSeries Leaf NameRemoval Read ReadAmount Rules SeriesOptions Worker;
    promql::functions::histogram_extended => Extended ExtendedHistogramRate interpolate;
    promql::functions::histogram_range => Counter Finding Findings HintsSeen HistogramPoints Mixed MixedSchemas
        MixedTransitions Rate Transitions instant total;
    promql::functions::hours => HourKernel;
    promql::functions::kahan => Mean add;
    promql::functions::label => MAX_VALUE_BYTES MOST_BYTES Replace compare_by join;
    promql::functions::math => arithmetic clamp compare go_max go_min round unary;
    promql::functions::over_time => Avg Edge Extreme MedianDeviation Quantile Sum Variance;
    promql::functions::quantile => Bucket ClassicBucket MonotonicityRepair Repair bucket_fraction bucket_quantile
        nan_first quantile;
    promql::functions::rate => Extended ExtendedRate Extrapolated ExtrapolatedRate Instant InstantRate Transitions
        interpolate is_start_overlap is_start_reset starts_overlap;
    promql::functions::regression => Deriv PredictLinear Smoothing linear_regression;
    promql::functions::time => calendar;
    promql::functions::window => ABSENT Edges Kernel Points Window Windows is_absent run run_until seek;
    promql::histogram => Accumulator CUSTOM_BUCKETS_SCHEMA Combined CombinedHistogram Compensated Histogram
        HistogramMean IncompatibleSchemas Keep Mean NanObservations ResetHint Span TrimSide add compacted detect_reset
        divided fraction same scaled sub trimmed variance;
    promql::histogram::accumulator => Accumulator Added AdditionFlags IncompatibleSchemas;
    promql::histogram::arithmetic => Combined CombinedHistogram add compacted divided same scaled sub;
    promql::histogram::cell => Cell Compensated;
    promql::histogram::mean => HistogramMean Mean;
    promql::histogram::quantile => NanObservations fraction quantile variance;
    promql::histogram::reset => detect_reset;
    promql::histogram::side => Coarser SchemaReduction Side coarser steps;
    promql::histogram::text => text;
    promql::histogram::trim => Keep TrimSide trimmed;
    promql::memory => MemorySource Point;
    promql::operator => AggregateOp BinaryOp;
    promql::parser => PATTERN_BYTES ParseOptions parse parse_metric parse_selector parse_within;
    promql::plan => Fragment HoursRequest NodeId Op Pick Plan PlanNode PlanOptions RangeInput RangeVector SelectorOutput
        Shared SharedNode build;
    promql::position => LineCol Span;
    promql::pretty => LINE_WIDTH;
    promql::series_values => ParsedValue Written parse_starts parse_values;
    promql::signature => FUNCTIONS Function FunctionName;
    promql::source => SampleCursor SelectRequest SelectedSeries SeriesSet Source;
    promql::stepwise => Entangled StepDependency reach;
    promql::value_type => ValueType;
    proto => client prometheus write_v2;
    proto::v1 => RequestPayload ResponsePayload;
    query => ActiveQueries ActiveQuery HeadServer JobOutput Metrics NewestSample Querier Queries QueryBatch QueryError
        QueryId QueryJob QueryKind QueryOptions QueryOutput QueryRequest ReadQuery RemoteHeads Resolution parse_options
        with_caller;
    query::active => with_caller QueryJob QueryCost ActiveQuery JobOutcome JobOutput;
    query::blocks => BlockReaders;
    query::budget => BatchedCharge NodeBudget QueryBudget QueryScope;
    query::frontend => QueryOutput parse_options;
    query::gather => SERIES_BYTES SeriesCollector;
    query::merge => CommitOrder SampleRun SampleRuns;
    query::metrics => CacheOutcome BypassReason;
    query::newest => NewestSample;
    query::remote::heads_client => ReadHeadRpc RemoteHeads;
    query::remote::wire => EvaluateRpc;
    query::results_cache => ResultsKey CacheRequest;
    query::results_cache::cover => StepRun UsableSteps;
    query::results_cache::extent => StepAlignment StepRange ExtentAnnotations SeriesSlice;
    query::settled => HistoryVersion;
    query::slow => SlowLog;
    query::source => TenantSource;
    query::statistics => NamedCount LabelValueCounts;
    raft => AppliedEntry Bootstrap Damage Group GroupId GroupKind GroupSummary Host HostOptions Members Metrics NewLog
        Peer RaftError ReplayStep ReplaySummary ReplicaActivity ReplicaId ReplicaStatuses Router Salvage SnapshotWriter
        StateMachine read_log;
    store => AddFile Bucket CacheConfig CachedStore ConditionalPut Error FetchStats Metrics RemoveFile TableSnapshot
        Tables;
    store::cache => CACHE_PART_BYTES;
    store::catalog => AddFile Block BlockFile BlockTags Delete FileStats ForeignCommit Horizon HorizonFile Horizons
        RemoveFile TableChange TableRules TableSchema TableSnapshot Tables VersionWrite write_version;
    store::catalog::actions => AddFile BlockTags FileStats PARTITION_COLUMNS RemoveFile SCHEMA_VERSION_KEY TableChange
        TableRules TableSchema WRITER_FEATURE commit_lines table_lines;
    store::catalog::checkpoint => VERSION_INTERVAL;
    store::catalog::delete => Delete FINISHED_APP_ID KIND;
    store::catalog::log => VersionWrite;
    store::catalog::snapshot => TOMBSTONE_RETENTION_MS TableSnapshot;
    store::error => Error;
    store::faulty => StoreOp FaultyStore;
    store::gc => LogRetention SweepStats SweepCandidates DecidedCommits;
    store::layout => BlockOrigin CLOCK DELETE_APP_PREFIX DataFile DirEncoding FlushId HOURLY IMPORT_APP_PREFIX LOG
        LogFile METADATA_DIR OWNER PROBE RAW TABLES TableDir checkpoint compaction_app_id date_of delete_app_id
        flush_app_id history_app_id import_app_id kind_name last_checkpoint log log_entry needs_encoding
        parse_flush_app_id parse_kind parse_log_name relative_to_table table table_file tables;
    store::staged => RemovalStats;
    telemetry => Error Exposition LogFilter Metrics RootRegistry init_logs;
    transfer => Error Series decompressed;
    transfer::dump => CsvFormat Format Options Report decode;
    transfer::export => Exporter Format Summary to_stream to_tsdb;
    transfer::tsdb => BlockMeta Candidate Damage Selected Skipped TsdbBlock is_block_name select;
}

paths! {
    block::Error => Corrupt Store Input Encode Refused;
    block::FileKind => Series Timelines Samples Histograms Exemplars Hours HourTimelines;
    chunk::ChunkKind => Float IntegerHistogram FloatHistogram;
    chunk::Error => Truncated UnknownKind Malformed;
    chunk::prometheus::Encoding => Xor FloatHistogram;
    compact::CompactError => Block Write Store Raft Refused Meta Superseded Stopping;
    config::Error => Read File Flag Variable InvalidSetting;
    config::Feature => ExperimentalFunctions DurationExpressions ExtendedRangeSelectors FillModifiers DelayedNameRemoval
        PerStepStats UseStartTimestamps TypeAndUnitLabels;
    config::LogFormat => Logfmt Json;
    config::Roles => All;
    error::Kind => Invalid NotFound Limited Expired Unavailable Corrupt Cancelled Internal;
    head::HeadPartKind => Samples Labels Names Values Exemplars Counts Metadata Tenant;
    head::RestoreError => Io Magic Checksum Chunk Malformed;
    head::Verdict => Accepted Duplicate Conflict TooOld UnknownSeries TooManyWindows;
    head::WindowState => Open Closed;
    ingest::IngestError => Decode Overloaded RateLimited Raft SeriesRetired Reply Block Bucket AppendTimeout Refused
        NoShards Meta Commit ReadStored Election History ClockNotCompared ClockSkewed Sealed Stopping;
    ingest::answer::Answer => Stored StaleEpoch Retry Failed;
    ingest::decode::DecodeError => TooLarge Inflated Snappy Malformed;
    ingest::decode::UnsupportedMedia => Type Encoding;
    ingest::decode::WireErrorKind => Truncated Varint Length Tag WireType TooMany Utf8 OtherVersion;
    ingest::decode::WriteProtocol => V1 V2;
    ingest::metrics::RetryReason => NotLeader Unavailable Unknown Unreachable NoResponse StaleEpoch;
    ingest::outcome::Reason => LabelInvalid DuplicateLabelNames LabelSetTooLong MissingMetricName MaxLabelNamesPerSeries
        LabelNameTooLong LabelValueTooLong NativeHistogramInvalid ExemplarInvalid TooFarInFuture SampleTooOld
        NewValueForTimestamp MaxSeriesPerUser TooManyWindows SampleOutOfOrder HeadFull TooManyHaClusters;
    ingest::route::Step => Local Send Pause;
    ingest::shard::entry::Command => Append Close Flushed Seal Drop;
    ingest::shard::entry::SeriesRef => Known New;
    ingest::shard::reply::RowRejection => Conflict TooOld UnknownSeries TooManyWindows;
    meta::Command => Init RegisterTenant Commit CommitPiece CommitIf Copied Join SetNodeStatus RemoveNode Place Reshard
        Emptied Lease Release RenewLeases Bootstrapped CreateAlerting RecordTime MoveBucket ForgetRetiredFlushes
        SetLimits;
    meta::MetaReply => Done Committed Refused Joined Leased;
    meta::NodeStatus => Active Draining;
    meta::Refusal => Invalid NotInitialised OtherCluster UploadTooOld NotARepeat Backlog TableBacklog Stale Conflict
        UnknownNode LeaseHeld;
    meta::codec::MetaDecodeError => Truncated Number Text Unknown TrailingBytes Checksum;
    meta::membership::MembershipStep => Nothing AddLearner ChangeVoters RemoveLearners TransferLeader;
    model::MatchOp => Equal NotEqual Regex NotRegex;
    model::MetricType => Unknown Counter Gauge Histogram GaugeHistogram Summary Info StateSet;
    model::ResetHint => Unknown Reset NotReset Gauge;
    peers::PeerChannel => Connection Simulated;
    peers::PeerError => Unknown Address Failed;
    promql::annotations::Severity => Warning Info;
    promql::ast::AggregateOp => Sum Avg Min Max Count Group Stddev Stdvar Topk Bottomk Quantile CountValues Limitk
        LimitRatio;
    promql::ast::At => Time Start End;
    promql::ast::BinaryOp => Add Sub Mul Div Mod Pow Atan2 Eq Ne Gt Lt Ge Le And Or Unless TrimUpper TrimLower;
    promql::ast::Cardinality => OneToOne ManyToOne OneToMany ManyToMany;
    promql::ast::DurationOp => Add Sub Mul Div Mod Pow Step Range Min Max;
    promql::ast::Expr => Number String Vector Matrix Subquery Unary Binary Aggregate Call Paren Duration;
    promql::exec::Times => Instant Range;
    promql::exec::cells::Cells => Sum Avg Min Max Count Group Variance;
    promql::exec::column::Sample => Float Histogram;
    promql::exec::column::ScalarColumn => Same Steps;
    promql::exec::column::Value => Scalar Text Vector Matrix;
    promql::exec::error::Error => Query Duration TooManySamples TooManyBytes Bytes Cancelled TimedOut Panicked
        NotMergeable Storage;
    promql::exec::partial::Malformed => Bytes Unasked Incomplete;
    promql::exec::result::QueryValue => Scalar String Vector Matrix;
    promql::exec::stage::Stage => Negate Math Round Clamp Scalar StepTime Nothing Histogram;
    promql::exec::stream::Partitions => Same Different;
    promql::exec::work::InputSeries => Stored Made;
    promql::exec::work::Leaf => Select Range Subquery Ready;
    promql::exec::work::NameRemoval => AtOnce Delayed;
    promql::functions::histogram_range::Finding => NotCounter NotGauge MixedSchemas MixedFloats IgnoredHistograms
        ReconciledAddition ReconciledSubtraction ReconciledAggregation ConflictingResets StartOverlap;
    promql::functions::histogram_range::MixedSchemas => AtEdges Inside;
    promql::functions::over_time::Edge => Count Present First Last FirstTime LastTime;
    promql::histogram::NanObservations => Result Skew;
    promql::histogram::TrimSide => Below Above;
    promql::memory::Point => Float Histogram;
    promql::plan::Op => Number String Time Select Matrix RangeCall Repeat Same Negate ScalarBinary VectorScalar
        VectorBinary Aggregate Absent Info Call;
    promql::plan::RangeInput => Stored Subquery;
    promql::plan::SelectorOutput => Value Timestamp StartTimestamp InfoTimestamp Smoothed Totals;
    promql::signature::FunctionName => Abs Absent AbsentOverTime Acos Acosh Asin Asinh Atan Atanh AvgOverTime Ceil
        Changes Clamp ClampMax ClampMin Cos Cosh CountOverTime DayOfMonth DayOfWeek DayOfYear DaysInMonth Deg Delta
        Deriv DoubleExponentialSmoothing End Exp FirstOverTime Floor HistogramAvg HistogramCount HistogramFraction
        HistogramQuantile HistogramQuantiles HistogramStddev HistogramStdvar HistogramSum Hour Idelta Increase Info
        Irate LabelJoin LabelReplace LastOverTime Ln Log10 Log2 MadOverTime MaxOf MaxOverTime MinOf MinOverTime Minute
        Month Pi PredictLinear PresentOverTime QuantileOverTime Rad Range Rate Resets Round Scalar Sgn Sin Sinh Sort
        SortByLabel SortByLabelDesc SortDesc Sqrt Start StartTimestamp StddevOverTime StdvarOverTime Step SumOverTime
        Tan Tanh Time Timestamp TsOfFirstOverTime TsOfLastOverTime TsOfMaxOverTime TsOfMinOverTime Vector Year;
    promql::stepwise::StepDependency => Range Names Order Parameter Gaps Hints Constant;
    promql::value_type::ValueType => Scalar String Vector Matrix;
    query::QueryError => Parse RangeType Eval Lost;
    query::QueryKind => Instant Range Fragment Exemplars Read Federate Series Labels Metadata Statistics;
    query::Resolution => Auto Raw;
    query::active::JobOutcome => Succeeded Failed Abandoned;
    query::job::Interrupted => TimedOut Cancelled ShuttingDown QueueFull Lost;
    query::metrics::BypassReason => Wanted Counted OneStep Hidden Entangled;
    query::metrics::CacheOutcome => Hit Partial Miss Bypassed;
    query::metrics::Distribution => Merged Whole;
    query::search::Algorithm => Subsequence JaroWinkler;
    query::search::Order => Ascending Descending Score;
    raft::Bootstrap => SingleVoter Members Resume Joining;
    raft::GroupKind => Meta Shard Alerting;
    raft::RaftError => NotLeader Unavailable Unknown TooLarge NoSuchGroup Corrupt Disk Fatal;
    raft::ReplayStep => Restore Entry Lost;
    store::ConditionalPut => Enforced Ignored Unsupported;
    store::Error => Url Probe Bucket Corrupt NoVersion Foreign Cache;
    store::catalog::VersionWrite => Created AlreadyPresent;
    store::faulty::Fault => None Reject LostResponse FalseConflict IgnoreCondition Denied NotImplemented DelayedWrite;
    store::faulty::StoreOp => Put Create Get List Delete;
    store::gc::LogRetention => All SinceCheckpoint;
    store::layout::DirEncoding => Percent At;
    store::layout::LogFile => Entry Checkpoint;
    telemetry::Error => AlreadyInstalled Encode;
    telemetry::Exposition => Prometheus OpenMetrics;
    transfer::Error => Invalid Io;
    transfer::dump::Format => OpenMetrics PrometheusText JsonLines Csv Native;
    transfer::export::Format => Parquet Csv OpenMetrics Tsdb;
}

// Revision 6f0d784 also had these.
paths! {
    api::grpc => Service Waiting;
    api::http => About Front Shared;
    block => Admit Block BlockFile FileStats Kind;
    block::decimal => Decimal split;
    block::schema => Kind partition_date;
    chunk::bits => BitReader Free fits push_bits push_dod push_signed push_varint push_zigzag read_dod read_signed
        sign_extend take_varint take_zigzag;
    chunk::float => FloatEncoder;
    chunk::histogram => HistogramEncoder;
    chunk::iter => ChunkCursor merge;
    chunk::packed => Chunk ChunkKind;
    chunk::prometheus => Encoding PrometheusChunk PrometheusChunks SAMPLES;
    chunk::starts => StartRuns;
    cli::load => Args Report drive run;
    cli::load::ack_log => Ack AckLog read;
    cli::load::workload => Workload;
    compact => CompactError CompactOptions Compacted Compactor Metrics;
    compact::compactor => CompactOptions Compacted Compactor;
    compact::error => CompactError;
    compact::merge => Input Merge Merged;
    compact::metrics => Metrics;
    compact::plan => DAY_MS Job MAX_BLOCK_SAMPLES MAX_LONG_SAMPLES RAW Ripe THIRD_MS jobs rank;
    config => Loaded;
    config::features => FEATURES Feature Features;
    config::section => Section Setting;
    config::settings => Compaction Config Flush GrpcTls Head Limits Log Query Raft SelfMonitoring Store Write;
    config::value => ByteSize LogFormat Roles Value;
    env::disk => Disk DiskFile SimDisk SystemDisk blocking;
    env::rng => Rng SeededRng SystemRng drawn fix is_fixed;
    env::work => apart;
    head => Stats Want;
    ingest => receive;
    ingest::admit => admit;
    ingest::answer => Answer failure reply refusal;
    ingest::codec => Malformed Reader put_f64 put_str put_varint put_zigzag;
    ingest::decode => Fault Protocol;
    ingest::distributor => Distributor SendRows Ways over;
    ingest::entry => Command Section SectionBuilder SeriesRef append_entry check_known close_entry flushed_entry
        seal_entry with_lateness;
    ingest::exposition => push read;
    ingest::flush => FlushOptions Flusher Passes;
    ingest::flush_block => Built build;
    ingest::gate => Gate GateOptions Pass;
    ingest::histogram_codec => put_histogram read_histogram;
    ingest::ingester => KnownRows Request Shard AHEAD_MS;
    ingest::metrics => Metrics Setback;
    ingest::outcome => Metrics Reason Rejections WriteOutcome;
    ingest::pipeline => Ingest;
    ingest::queue => AppendQueue;
    ingest::reply => Refused SectionReply append_reply read_append_reply;
    ingest::route => Attempts Hints Known Step;
    ingest::rows => Packed Rows pack uncompressed_len unpack;
    ingest::series_budget => Reservation Reserving SeriesBudget SeriesBudgets;
    ingest::shard => ClosedWindow Ledger ShardMachine ShardState SharedShard;
    ingest::shards => Shards;
    meta => Answer Held Join Machine Recent;
    meta::answer => Answer Committed Refusal;
    meta::client => Client;
    meta::cluster => DEFAULT_REPLICATION META Node NodeStatus Placement shard_group shard_of_group;
    meta::codec => Malformed Reader Writer;
    meta::command => Command Commit Init Join RestoredTable TableCommit;
    meta::copier => Copier Propose WAITS;
    meta::leases => Held Leases;
    meta::machine => Machine;
    meta::membership => Step attainable next;
    meta::metrics => Metrics;
    meta::placement => META_VOTERS MOVES place_epoch plan;
    meta::rebuild => Restored restore;
    meta::recent => Recent;
    meta::shard_map => ShardMap;
    meta::state => ClusterId Decided Lease PENDING_MAX_BYTES SHARDS_MAX State Table UPLOAD_GRACE_MS;
    meta::sweep => sweep;
    node => Node Refused;
    peers => Carry Stamp Way listens unpack;
    peers::tls => Secured;
    query => Active Answered Done Job Leaf Newest Remote lookup;
    query::active => Active ActiveQueries Job QueryId QueryKind Spent;
    query::blocks => Blocks;
    query::budget => Steps;
    query::distribute => AskEvaluate;
    query::evaluate => evaluate_through;
    query::frontend => Answered Queries QueryError QueryOptions QueryRequest;
    query::gather => Gathered;
    query::job => Done Ended Interrupted;
    query::leaf => Leaf TenantSource;
    query::merge => IN_HEAD Piece Rank merge;
    query::metrics => Bypass Distribution Metrics Outcome;
    query::newest => Newest;
    query::read => ReadQuery;
    query::remote => AskNode Remote;
    query::results_cache => Asked Evaluate Key ResultsCache;
    query::results_cache::cover => Run Usable cover;
    query::results_cache::extent => Extent Part Raster Said Steps join;
    query::results_cache::lru => ENTRY_BYTES Lru;
    query::search => Algorithm Hit Order Search;
    query::serve => HeadServer ask_through;
    query::settled => History Settled;
    query::statistics => LabelCounts Ranked Statistics Values highest;
    raft => Activity Applied Standings;
    raft::state_machine => SnapshotWriter StateMachine;
    store::bucket => Bucket ConditionalPut;
    store::cache => CacheConfig CachedStore PIECE_BYTES;
    store::catalog => Written;
    store::catalog::checkpoint => EVERY write;
    store::catalog::log => Written write_version;
    store::catalog::snapshot => Block BlockFile TOMBSTONE_MS;
    store::catalog::tables => Tables newest_version;
    store::counted => FetchStats FetchTotals counting;
    store::faulty => Fault Faulty Op;
    store::gc => Candidates DecidedFlushes Swept candidates sweep GRACE;
    store::layout => Origin app_of compaction_of parse_app;
    store::metrics => Metrics;
    store::staged => Removed remove;
    telemetry => Root;
    telemetry::exposition => Exposition;
}

fields! {
    api::grpc::PeerService => host meta roles;
    api::grpc::Roles => ingest deleter heads queries shared_cache;
    api::http::AppState => ingest compactor queries shards host cluster rules telemetry ready process_info admin
        import_permits event_streams;
    api::http::ProcessInfo => node_name directory started_ms;
    api::http::RulerHandles => context files backfills;
    api::http::WebError => path reason;
    block::BlockSeries => labels hash samples;
    block::ColumnSize => name bytes encoded_bytes;
    block::EncodedBlock => name files min_ts max_ts series samples;
    block::EncodedFile => kind bytes rows stats;
    block::FileBounds => min_ts max_ts metric series_hash samples;
    block::FileRef => kind path size;
    block::FileSizes => kind bytes rows row_groups columns;
    block::HourSelection => samples aggregates;
    block::PackedHours => labels has_histograms len batch;
    block::PackedSeries => labels hash span;
    block::RollupSeries => labels tails hours;
    block::SeriesInput => labels hash samples exemplars;
    block::SeriesUsage => samples value_bytes;
    block::WriterOptions => block tenant slice_ms promoted row_group_rows page_rows level series_level;
    block::decimal::Decimal => scale mul;
    chunk::prometheus::PrometheusChunk => min_t max_t encoding bytes;
    cli::load::Args => url tenant series interval duration scrapes max_speed start_time protocol concurrency batch seed
        retry_for ack_log verify json;
    cli::load::Report => series seconds samples_acked samples_rejected samples_lost samples_per_second requests retries
        late_scrapes bytes_sent latency_ms first_error;
    cli::load::ack_log::Ack => series t;
    compact::CompactOptions => interval quiet out_of_order_ms;
    compact::Compactor => me config meta views leases editor deleter unflushed clock options metrics pass_lock passes
        quarantined retention_mismatches is_retention_paused;
    compact::Metrics => failures quarantined;
    compact::compactor::CompactionSummary => periods blocks expired rollups failed elsewhere;
    compact::merge::MergeInput => name rank reader mask;
    compact::merge::MergedSeries => labels hash samples exemplars;
    compact::plan::CompactionJob => start length blocks;
    compact::plan::Eligibility => ended_by_ms quiet_since_ms;
    config::Alerting => alert_relabel_configs alertmanagers;
    config::Config => data_dir http web_config_file external_url grpc grpc_advertise join replication replace_after
        bucket take_over_bucket node_name zone shards small_tenant_series roles enable_admin_api rule_files
        rule_files_tenant evaluation_interval rule_query_offset tenant_header role_set builtin_alerts builtin_alerts_for
        builtin_alerts_tenant scrape_tenant grpc_tls log write pushgateway raft head flush compaction store query
        tenant_federation alertmanager limits self_monitoring ui otlp overrides alerting external_labels scraping
        route_prefix read_only memory_limit_bytes import_prometheus archive sending operator;
    config::Flush => check_interval late_interval max_backlog_bytes;
    config::GrpcTls => cert_file key_file ca_file server_name;
    config::Head => max_memory_bytes;
    config::Limits => out_of_order_time_window creation_grace_period max_label_names_per_series max_label_name_length
        max_label_value_length max_global_series_per_user ingestion_rate ingestion_burst_size request_rate
        request_burst_size rate_limits_answer_429 max_fetched_series_per_query max_query_lookback max_total_query_length
        ruler_max_rules_per_rule_group ruler_max_rule_groups_per_tenant active_series_idle_timeout accept_ha_samples
        ha_cluster_label ha_replica_label ha_max_clusters retention retention_rules retention_1h rollups
        max_pushed_bytes max_pushed_bytes_per_second pushed_group_expiry ruler_evaluation_interval ruler_query_offset
        ruler_max_rule_evaluation_results alertmanager_max_config_size_bytes alertmanager_max_templates_count
        alertmanager_max_template_size_bytes alertmanager_max_alerts_count alertmanager_max_alerts_size_bytes
        alertmanager_alerts_rate_limit alertmanager_max_dispatcher_aggregation_groups alertmanager_max_silences_count
        alertmanager_max_silence_size_bytes alertmanager_notification_rate_limit alertmanager_allowed_networks
        alertmanager_allow_proxies alertmanager_secrets_dir align_long_queries series_reserve
        max_global_series_per_metric limits_per_label_set metric_relabel_configs drop_labels blocked_queries
        retention_size;
    config::LoadedConfig => config warnings origins;
    config::Log => level format;
    config::Query => timeout max_samples max_concurrency max_queued threads slow_log_threshold lookback_delta features
        results_cache_bytes max_bytes max_total_bytes samples_per_node;
    config::Raft => segment_bytes snapshot_log_bytes snapshot_send_bytes_per_second quiesce_after;
    config::SelfMonitoring => enabled tenant interval;
    config::Store => cache_memory_bytes cache_disk_bytes gc_age gc_interval catalog_memory_bytes verify_old_blocks;
    config::Ui => user_header time_zone trace_url cost_per_gib_month currency sign_in_url sign_out_url;
    config::Write => max_body_bytes max_inflight_bytes timeout influx_bare_value influx_bucket_label;
    config::docs::SettingDescription => key value default origin help;
    config::section::Setting => key doc value bound is_in_range;
    config::settings::Compaction => enabled check_interval quiet_period concurrency max_memory_bytes part_series;
    config::settings::Pushgateway => interval max_total_bytes max_total_bytes_per_second;
    error::Error => kind message;
    head::HeadOptions => exemplars metadata_metrics;
    head::HeadSeries => labels hash;
    head::HeadUsage => series bytes samples;
    head::LabelPairs => series;
    head::SeriesExemplars => labels hash exemplars;
    head::TenantStats => series newest_t;
    head::TenantWindow => tenant series exemplars;
    head::WindowInfo => start generation state min_t max_t samples bytes;
    head::WindowSeries => labels hash;
    head::WindowSnapshot => start generation tenants;
    ingest::Ingest => config distributor flusher history stored elections gate rates senders quotas budgets decoders
        decode_limits clock metrics outcomes;
    ingest::codec::Malformed => what at;
    ingest::decode::DecodeLimits => body_bytes series labels_per_series text_bytes samples histograms histogram_buckets
        exemplars metadata symbols;
    ingest::decode::Decoder => batch rejected;
    ingest::decode::WireError => message field offset fault;
    ingest::delete::DeleteRequest => selectors range;
    ingest::delete::Deleter => me shards editor;
    ingest::distributor::Distributor => context;
    ingest::distributor::Ways => me views shards send probes timeout clock rng metrics;
    ingest::flush::FlushOptions => late_interval out_of_order_ms pressure_bytes commit_piece_bytes;
    ingest::flush::Flusher => shards meta views bucket schema clock options metrics pass trigger;
    ingest::flush_block::Built => tenant files samples;
    ingest::forward::rows::PackedRows => bytes uncompressed;
    ingest::gate::GateOptions => inflight_bytes head_bytes backlog_bytes;
    ingest::import::ImportedBlock => name min_ts max_ts samples files;
    ingest::import::ImportedFile => kind size stats;
    ingest::import::Importer => ingest editor tenant id;
    ingest::import::Registration => tenant is_done sequence longest_block_ms oldest_ms newest_ms;
    ingest::metrics::Metrics => write_seconds inflight_bytes overloaded head_series head_samples head_bytes
        head_unrelieved backlog_bytes flushes flush_failures forwarded_rows forwarded_bytes ha_dropped;
    ingest::outcome::WriteOutcome => samples histograms exemplars dropped_exemplars rejected;
    ingest::route::Attempts => failures last;
    ingest::route::Known => me is_local_leader followed_leader hint placement_nodes;
    ingest::shard::drop::DropSamples => tenant from to cuts;
    ingest::shard::entry::Section => tenant out_of_order_ms;
    ingest::shard::ingester::IngestRequest => tenant batch out_of_order_ms budget series_limit quotas accepts_new_series
        series_out_of_order_ms;
    ingest::shard::ingester::KnownRows => section;
    ingest::shard::ingester::Shard => id epoch state group;
    ingest::shard::machine::AppliedDelete => version last_sequence;
    ingest::shard::machine::ClosedWindow => sequence start generation;
    ingest::shard::machine::Ledger => last_sequence flushed closed tables sealed deletes;
    ingest::shard::machine::SalvagedShard => lost_samples;
    ingest::shard::machine::ShardState => head ledger;
    ingest::shard::reply::SectionReply => created refused dropped_exemplars;
    meta::Client => group views peers clock;
    meta::Commit => app sequence timestamp_ms uploaded_ms schema tables;
    meta::Committed => versions repeat;
    meta::Copier => bucket tables views propose schema is_leader backoff clock metrics store_metrics;
    meta::HorizonKeeper => tables views disk;
    meta::Init => cluster node bucket replication shards shard_replicas epoch tables;
    meta::JoinDetails => node cluster name zone grpc http version meta_replica bucket;
    meta::Lease => node fence;
    meta::Metrics => backlog_versions backlog_bytes backlog_age copied copy_failures conflicts blocked;
    meta::Node => id name zone grpc http status version meta_replica;
    meta::Placement => replicas learners preferred;
    meta::RecordedTime => last_ms jumped_ms;
    meta::RestoredTable => tenant table_id version schema_version transactions;
    meta::ShardMap => epoch shards;
    meta::State => applied cluster bucket replication nodes next_node shard_map epochs spread groups initial_members
        emptied changed_at leases renewals tables applications time limits;
    meta::Table => id version copied schema_version transactions pending;
    meta::TableCommit => tenant lines;
    meta::TableEditor => meta tables bucket schema;
    meta::TableView => state table;
    meta::TenantMap => map home;
    meta::rebuild::RestoredBucket => epoch tables;
    meta::state::TableTransaction => sequence version;
    model::Batch => labels series samples histograms exemplars metadata;
    model::Columns => timestamps values histograms starts;
    model::Exemplar => labels value t;
    model::ExemplarRow => t v labels;
    model::Histogram => integer schema reset_hint zero_threshold zero_count count sum positive_spans positive
        negative_spans negative custom_values;
    model::HistogramRow => t h start;
    model::Matcher => name op value;
    model::MetadataRow => metric kind help unit;
    model::ReadWindows => end every length newest;
    model::SampleRow => t v start;
    model::SampleSelection => range windows;
    model::SeriesRow => labels hash samples histograms exemplars;
    model::Span => offset length;
    model::StepGrid => start end step;
    model::TimeRange => start end;
    model::buckets::Bucket => lower upper lower_inclusive upper_inclusive count;
    model::hours::Aggregates => min max sum lost;
    model::hours::Summary => first_t last_t count first last min max sum lost;
    peers::Identity => cluster node;
    peers::PeerProbe => at ahead_ms;
    promql::ParseError => span position message;
    promql::ParseOptions => experimental_functions extended_range_selectors fill_modifiers long_patterns;
    promql::annotations::ForcedMonotonicity => steps buckets max_diff samples;
    promql::ast::Aggregate => op expr param without grouping;
    promql::ast::Ast => nodes root text;
    promql::ast::Binary => op lhs rhs return_bool matching;
    promql::ast::Call => function args;
    promql::ast::DurationExpr => op lhs rhs wrapped;
    promql::ast::Matching => cardinality on labels include fill_left fill_right;
    promql::ast::MatrixSelector => vector range_ms range_expr;
    promql::ast::Node => expr span value_type;
    promql::ast::Shift => offset_ms offset_expr at;
    promql::ast::Subquery => expr range_ms range_expr step_ms step_expr shift;
    promql::ast::VectorSelector => name matchers shift anchored smoothed;
    promql::exec::EngineOptions => lookback subquery_step limits delayed_name_removal use_start_timestamps
        type_and_unit_labels count_samples hours_span;
    promql::exec::aggregate::SeriesPosition => rank partition;
    promql::exec::binary::ElementwiseOp => op return_bool span;
    promql::exec::call::EvaluatedCall => function args spans span grid instant removal;
    promql::exec::classic::ClassicHistogram => labels;
    promql::exec::classic::VectorHistograms => classic native;
    promql::exec::column::Column => values histograms;
    promql::exec::column::RangeSeries => labels floats histograms;
    promql::exec::column::Series => labels dropped column;
    promql::exec::column::Vector => series ordered;
    promql::exec::control::Budget => peak_samples samples_read counts;
    promql::exec::control::Limits => max_samples max_bytes;
    promql::exec::counts::SampleCounts => grid queryable read;
    promql::exec::helpers::HelperPermits => count;
    promql::exec::helpers::Helpers => cut;
    promql::exec::helpers::WorkSplit => first fewest least_work shortest_run longest_run;
    promql::exec::join::Join => elements matching removal steps;
    promql::exec::parallel::Seen => series;
    promql::exec::partial::End => metric samples_read series_read notes;
    promql::exec::partial::Partial => rows end;
    promql::exec::partial::Row => labels first dropped partition cells;
    promql::exec::partial::Shape => op steps;
    promql::exec::range::RangeFunction => function windows span totals;
    promql::exec::range_histogram::WindowContents => samples floats histograms;
    promql::exec::reader::RangeSamples => ts vs starts histogram_ts histograms histogram_starts;
    promql::exec::reader::SeriesHours => is_used all;
    promql::exec::result::InstantSample => labels t sample;
    promql::exec::result::QueryResult => value annotations stats;
    promql::exec::result::QueryStats => samples_read peak_samples series_read counts entangled;
    promql::exec::select_k::SelectK => op keys param param_span input_span span steps instant;
    promql::exec::shared::ConsumedValue => value last;
    promql::exec::stream::Context => notes budget cancel helpers max_bytes;
    promql::exec::work::ReadAmount => samples bytes;
    promql::exec::work::SeriesOptions => removal with_starts type_labels;
    promql::exec::work::Worker => leaf stages rules;
    promql::functions::histogram_extended::ExtendedHistogramRate => counter per smoothed;
    promql::functions::histogram_range::HistogramPoints => ts hs starts;
    promql::functions::histogram_range::Rate => counter per;
    promql::functions::over_time::Quantile => q scratch;
    promql::functions::over_time::Variance => stddev;
    promql::functions::quantile::ClassicBucket => upper count;
    promql::functions::quantile::MonotonicityRepair => min max diff;
    promql::functions::rate::ExtendedRate => counter per smoothed;
    promql::functions::rate::InstantRate => rate;
    promql::functions::rate::Transitions => resets anchored;
    promql::functions::regression::PredictLinear => ahead;
    promql::functions::regression::Smoothing => smoothing trend;
    promql::functions::window::Edges => lo hi;
    promql::functions::window::Points => ts vs starts;
    promql::functions::window::Window => start end t step;
    promql::functions::window::Windows => grid offset range at before after;
    promql::histogram::CombinedHistogram => histogram hints_clash bounds_reconciled;
    promql::histogram::accumulator::AdditionFlags => hints_clash bounds_reconciled;
    promql::plan::Fragment => begin node request;
    promql::plan::HoursRequest => aggregates is_preferred;
    promql::plan::Plan => nodes root value_type grid requests shared text;
    promql::plan::PlanNode => op grid span streamed;
    promql::plan::PlanOptions => lookback subquery_step share;
    promql::plan::RangeVector => input windows anchored smoothed totals span absent;
    promql::plan::SharedNode => begin root again;
    promql::position::LineCol => line column;
    promql::position::Span => start end;
    promql::series_values::ParsedValue => point has_hint;
    promql::signature::Function => id name args variadic returns experimental;
    promql::source::SelectRequest => matchers sight;
    promql::source::SelectedSeries => labels place partition batch cursor;
    promql::source::SeriesSet => series warnings;
    query::ActiveQuery => id job caller since_ms since budget fetched cost;
    query::JobOutput<f64> => value active;
    query::NewestSample => labels t sample;
    query::Querier => shards tables meta meta_barrier blocks config remote evaluate;
    query::Queries => querier;
    query::QueryBatch => tenant sources at queries;
    query::QueryJob => tenant kind text times;
    query::QueryOptions => timeout lookback_ms concurrency queue threads limits features results_cache_bytes;
    query::QueryOutput => result active;
    query::QueryRequest => tenant sources text times timeout lookback_ms count_samples no_cache partial resolution;
    query::ReadQuery => matchers range;
    query::active::QueryCost => queue prepare evaluate cpu series samples cached_steps;
    query::budget::QueryScope => oldest_ms max_series now_ms;
    query::gather::SeriesCollector => has_histograms;
    query::merge::SampleRun => rank range cursor;
    query::results_cache::CacheRequest => key text grid reach;
    query::results_cache::ResultsKey => tenant query alignment lookback max_series hours;
    query::results_cache::cover::StepRun => steps extent_index;
    query::results_cache::cover::UsableSteps => extent steps indivisible;
    query::results_cache::extent::Extent => steps series annotated;
    query::results_cache::extent::ExtentAnnotations => annotations text;
    query::results_cache::extent::SeriesSlice => series times;
    query::results_cache::extent::StepAlignment => step phase;
    query::results_cache::extent::StepRange => first last;
    query::search::Hit => name score;
    query::search::Search => terms algorithm threshold case_sensitive;
    query::settled::HistoryVersion => epoch shards_without_tenant table head_deletes watermarks;
    query::settled::Settled => until history;
    query::slow::SlowLog => config;
    query::statistics::LabelCounts => series names;
    query::statistics::Statistics => series label_pairs chunks range series_by_metric values_by_label bytes_by_label
        series_by_pair;
    raft::AppliedEntry => index reply;
    raft::Damage => file from to;
    raft::GroupSummary => group replica vote purged committed last entries bytes;
    raft::HostOptions => dir node segment_bytes snapshot_log_bytes cache_bytes inflight_bytes heartbeat_ms election_ms;
    raft::Members => voters learners voter_sets;
    raft::Metrics => quiesced_groups;
    raft::Peer => node;
    raft::ReplaySummary => entries lost;
    raft::Salvage => damage segments torn_bytes;
    store::AddFile => file size modified_ms stats tags;
    store::CacheConfig => memory_bytes disk namespace;
    store::FetchStats => requests bytes cache_hits cache_misses hours rollups;
    store::Metrics => fetch_requests fetch_bytes fetch_errors peer_bytes cache_hits cache_misses cache_shared
        versions_written versions_repeated checkpoints_written checkpoints_repaired versions_read orphans_removed
        log_entries_removed;
    store::RemoveFile => file size data_change;
    store::catalog::Block => name resolution tags files deletes;
    store::catalog::BlockFile => kind key size rows modified_ms stats;
    store::catalog::BlockTags => range shard epoch window_start generation sequence samples deletes_applied is_rolled_up
        expiry_mark;
    store::catalog::Delete => version epoch range selectors matchers created_ms file size;
    store::catalog::FileStats => rows min max nulls;
    store::catalog::ForeignCommit => version writer file;
    store::catalog::Horizon => version history newest_ms;
    store::catalog::TableChange => adds removes;
    store::catalog::TableRules => protocol properties;
    store::catalog::TableSchema => version json rules;
    store::counted::FetchTotals => requests bytes cache_hits cache_misses;
    store::gc::DecidedCommits => applications first_epoch;
    store::gc::SweepCandidates => checkpoints;
    store::gc::SweepStats => removed waiting foreign;
    store::layout::BlockOrigin => app sequence epoch;
    store::layout::DataFile => resolution kind date block;
    store::layout::FlushId => epoch shard window_start sequence;
    store::staged::RemovalStats => files failure;
    transfer::Series => labels samples;
    transfer::dump::Options => extra_labels default_time_ms;
    transfer::dump::Report => lines samples skipped_lines examples;
    transfer::export::Summary => samples bytes left_out;
    transfer::tsdb::BlockMeta => ulid range series samples external_labels resolution_ms parents sources level
        is_deletable shard;
    transfer::tsdb::Candidate => meta is_marked_for_deletion;
    transfer::tsdb::Damage => chunks examples;
    transfer::tsdb::Selected => index labels ranges;
    transfer::tsdb::Skipped => index reason;
}

methods! {
    api::grpc::PeerService => new server;
    api::grpc::PreJoinService<fn(&proto::v1::JoinRequest) -> String> => new server;
    api::http::Readiness => set_ready set_stopping set_isolated is_ready set_alone;
    api::http::StartupRouter => router open;
    api::http::WebConfig => open watch requires_authentication tls;
    block::BlockReader => read_rollup open hides_anything hidden_times series_count select series label_names
        label_values read_all exemplars heap_bytes usage;
    block::BlockWriter => new push push_with_hours finish;
    block::EncodedBlock => stored_name;
    block::FileKind => ALL as_str parse;
    block::FileSizes => read footer_bytes;
    block::PackedHours => append_to;
    block::PackedSeries => samples append_to selection_has_histograms batch shared_bytes;
    block::WriterOptions => flush spanning for_rollup for_tenant;
    block::decimal::Decimal => from_stored value;
    block::order::Key => new;
    chunk::Chunk => from_bytes bytes kind len first_t last_t range heap_bytes decode decode_until write take;
    chunk::ChunkCursor => is_empty next read_into samples_left;
    chunk::FloatEncoder => len is_empty last_t set_last_t last_v first_t bytes heap_bytes push snapshot newest finish;
    chunk::HistogramEncoder => len is_empty bytes heap_bytes first_t last accepts push snapshot finish;
    chunk::StartRuns => is_empty clear push last heap_bytes;
    chunk::bits::BitReader => new peek skip read read_bit left overrun;
    chunk::prometheus::PrometheusEncoder => push_float push_histogram finish;
    cli::load::ack_log::AckLog => open write;
    cli::load::workload::Workload => new labels value;
    compact::Compactor => run compact;
    compact::Metrics => register;
    compact::merge::SeriesMerger => new next;
    compact::plan::Eligibility => ALWAYS;
    config::Alerting => files_mut validation_error;
    config::ByteSize => kib mib gib;
    config::Config => load limits_of set to_yaml to_flags validate;
    config::Features => has with;
    config::Limits => values keeps longest_keep_ms retention_ms has_retention_rules has_retention rollups_outlive_raw
        writes_rollups is_expired expiry_mark retention_fingerprint longest_block_ms block_lengths format_retention;
    config::LiveConfig => new limits_of overridden_tenants has_retention slow_log_threshold to_yaml
        to_yaml_with_overrides describe to_flags prepare_reload;
    config::LoadedConfig => to_yaml fit_into;
    config::LogLevel => directives;
    config::SelfMonitoring => tenant_id is_operator;
    env::ClusterClock => new set_offsets offsets;
    env::SeededRng => new;
    env::SimDisk => new crash_at is_down operations crash restart set_full set_failing_syncs contents corrupt fork;
    env::SystemClock => new;
    env::clock::ManualClock => at set;
    head::Head => active_series is_recently_retired written_series append_float append_histogram append_float_row
        append_histogram_row append_exemplar new tenant tenant_or_create seed tenants lookup get_or_create
        next_series_id series_exists windows tenant_stats stats bytes put_metadata check_invariants delete close
        window_snapshot mark_flushed apply_late metadata needs_repacking take_repack_batch put_repacked restore labels
        label_names exemplars snapshot window_series chunks count;
    head::HeadPart => into_frames into_pieces;
    head::HeadReader => chunks series_ids new head pause label_names exemplars;
    head::HeadSeries => cursor into_cursor bounds has_histograms samples bytes;
    head::HeadSnapshot => write;
    head::LabelPairs => iter;
    head::LateSamples => verdicts;
    head::PartReader => read bytes finish;
    head::RepackBatch => convert;
    head::WindowSeries => decode samples bytes;
    ingest::Ingest => store_computed store_imported append_rows tenant_load max_body_bytes write store flush_now
        observe;
    ingest::IngestError => retry_after_s;
    ingest::Shards => all get add remove;
    ingest::answer::Answer => here of;
    ingest::codec::ByteReader => new is_empty rest malformed byte varint zigzag count take part str u64 f64;
    ingest::decode::DecodeLimits => for_body_size;
    ingest::decode::Decoder => decode decode_message batch_bytes clear heap_bytes;
    ingest::decode::DecoderPool => new take;
    ingest::decode::WriteProtocol => negotiate content_type version;
    ingest::delete::Deleter => effective_range delete apply_everywhere apply;
    ingest::distributor::Distributor => new append;
    ingest::distributor::Ways => share_of;
    ingest::flush::Flusher => run flush_due flush_all;
    ingest::forward::rows::ForwardedRows => read tenant out_of_order_ms batch_bytes decode;
    ingest::gate::Gate => new accepts_new_series observe close enter;
    ingest::gate::Pass => grow;
    ingest::import::Importer => status register upload commit;
    ingest::limits::series_budget::ReserveGuard => try_reserve finish take done;
    ingest::limits::series_budget::SeriesBudget => active holds_series reserve quota_lock reserve_granted add
        record_retired retired;
    ingest::limits::series_budget::SeriesBudgets => of;
    ingest::limits::series_budget::SeriesReservation => hashes merge record_applied applied;
    ingest::metrics::Metrics => setback flushed register record_refused record_retry record_flush;
    ingest::outcome::Metrics => register record_rate_limited;
    ingest::outcome::Reason => named ALL as_str from_name id kind;
    ingest::outcome::Rejections => merge first clear total is_empty count iter kind;
    ingest::outcome::WriteOutcome => merge;
    ingest::queue::AppendQueue => start append;
    ingest::route::Attempts => refused next;
    ingest::route::Hints => get set forget;
    ingest::shard::entry::Command => decode;
    ingest::shard::entry::Section => float_count new_series floats histograms exemplars metadata;
    ingest::shard::entry::SectionBuilder => for_floats new_series rows is_empty float histogram exemplar metadata
        rows_of finish;
    ingest::shard::ingester::KnownRows => tally_reply settle;
    ingest::shard::ingester::Shard => new append known_rows append_section;
    ingest::shard::machine::Ledger => last_delete;
    ingest::shard::machine::SalvagedShard => new restore mark_gap apply tables finish;
    ingest::shard::machine::ShardMachine => new;
    ingest::shard::machine::ShardState => new series_of is_drained is_over;
    meta::Client => propose propose_entry members_of fetch_members leaderless reachable_nodes quorum_loss
        is_permanent_refusal barrier members_by answering is_final;
    meta::Command => encode decode;
    meta::Commit => new table with_change into_pieces;
    meta::Copier => run copy_pending round;
    meta::HorizonKeeper => run;
    meta::LeaseGuard => is_valid is_mine;
    meta::Leases => new acquire run take;
    meta::MetaBarrier => new group catch_up;
    meta::MetaMachine => new;
    meta::MetaReply => encode decode;
    meta::Metrics => register set_blocked;
    meta::Node => lost_name is_lost;
    meta::Placement => single replica_on voting_nodes;
    meta::RecordedTime => after is_trusted is_due;
    meta::ShardMap => shard_of ids for_tenant;
    meta::State => shards_without_majority describe_quorum_loss name_of backlog tenant_map apply has_retired_flushes
        check_invariants find_node has_node protocol_level has_group has;
    meta::Table => dir pending_at pending_bytes pending;
    meta::TableEditor => read read_or_create commit_if_unchanged wait_until_copied;
    meta::TableView => version;
    meta::TenantMap => shard_of uses;
    meta::Views => current changed applied wait_for_table table_at;
    meta::codec::FieldReader => number signed optional number32 count bytes text tenant uuid optional_uuid end;
    meta::codec::FieldWriter => number signed optional bytes text;
    model::Batch => weight parts times clear labels_of samples_of histograms_of exemplars_of;
    model::BlockName => of_flush of_history of_compaction of_import of_delete stored;
    model::Columns => len is_empty clear append append_values push_float push_histogram set_last_start start histogram
        heap_bytes;
    model::Histogram => is_custom is_stale is_same_observation heap_bytes validate;
    model::Labels => empty from_canonical canonical iter get has metric len is_empty to_builder heap_bytes;
    model::LabelsBuilder => new set remove build;
    model::MatchOp => as_str is_negative;
    model::Matcher => new accepted equal until pattern_bytes matches matches_empty literals matches_everything;
    model::MetricType => from_wire as_str;
    model::ResetHint => from_u8;
    model::SampleSelection => newest is_newest_only runs;
    model::StepGrid => instant len is_empty at iter span_ms;
    model::TenantId => new anonymous as_str;
    model::TimeRange => new all contains overlaps is_empty intersection;
    model::TimeRanges => is_empty iter contains covers overlaps within;
    model::hours::Aggregates => ALL union;
    model::hours::Summary => has_histograms span;
    model::labels::LabelIter => over;
    model::regexp::Pattern => new matches literals heap_bytes matches_everything;
    model::regexp::Replacer => new heap_bytes template replace replace_within;
    model::regexp::Search => new is_match replace_all;
    node::RunningNode => address stop;
    peers::PeerError => reason;
    peers::PeerProbes => record of is_alive clock_deviation_ms clocks;
    peers::Peers => simulated over identify me set_address address client raft append replica_statuses series_quota
        retention_of rates_of flush apply_deletes clock_of probes is_reachable wait_for_disconnect is_connected_to at
        check node_report settings_report tenant_load standings answers contact_lost has_contact;
    peers::tls::Tls => open watch reload channel incoming look_again;
    promql::ParseOptions => all;
    promql::annotations::Annotations => is_empty len agrees is_whole plain merge moved render;
    promql::ast::AggregateOp => merges depends_on_order ALL as_str has_param is_experimental;
    promql::ast::Ast => expr expr_mut span line_col unwrap_parens selector value_type push children depth post_order
        heap_bytes to_json pretty;
    promql::ast::BinaryOp => as_str is_comparison is_set;
    promql::ast::Cardinality => as_str;
    promql::exec::Engine => new options with_helpers plan reach hours_requests fetch evaluate evaluate_with partials
        query;
    promql::exec::Times => grid;
    promql::exec::aggregate::Aggregation => new mergeable is_mergeable push is_compensated absorb into_rows finish;
    promql::exec::binary::ElementwiseOp => is_possible pair columns with_scalar;
    promql::exec::call::EvaluatedCall => eval;
    promql::exec::cells::Cells => new bytes_per_step has push merge finish write read;
    promql::exec::classic::VectorHistograms => of labels buckets;
    promql::exec::column::Column => absent reset histogram sample has is_empty put merge samples bytes;
    promql::exec::column::RangeSeries => samples bytes;
    promql::exec::column::ScalarColumn => at to_vec;
    promql::exec::column::Series => bytes;
    promql::exec::column::Value => size;
    promql::exec::control::Budget => new check hold check_fits release settle room;
    promql::exec::control::CancelToken => cancel time_out check;
    promql::exec::counts::SampleCounts => new selected windowed summarised;
    promql::exec::error::Error => same_labels;
    promql::exec::evaluate::Evaluation => new run into_parts;
    promql::exec::helpers::Helpers => new eager borrow;
    promql::exec::histogram_cell::HistogramCell => new behind_floats push finish;
    promql::exec::join::Join => eval;
    promql::exec::labels::KeyIndex => number find count;
    promql::exec::labels::KeyLabels => only all_but write of;
    promql::exec::parallel::Seen => add share;
    promql::exec::partial::Reader => new read finish;
    promql::exec::partial::Row => bytes;
    promql::exec::range::RangeFunction => new eval eval_hours;
    promql::exec::range_histogram::HistogramFunction => new begin eval_extended extended eval note;
    promql::exec::reader::RangeSamples => points histogram_points take take_steps;
    promql::exec::reader::SeriesHours => read;
    promql::exec::result::InstantSample => bytes;
    promql::exec::result::QueryValue => bytes;
    promql::exec::select_k::SelectK => eval;
    promql::exec::shared::AnnotationRecorder => begin end repeat;
    promql::exec::shared::FetchedSeries => new take;
    promql::exec::shared::ValueStore => new keep has take;
    promql::exec::stage::Stage => drops_name keeps_metadata apply;
    promql::exec::stream::Context => count_read;
    promql::exec::stream::Partitions => of heap_bytes;
    promql::exec::stream::Pipeline => new delay_removal order_by_labels drops_names mixes_names metric partitions
        may_collide collect_at_once;
    promql::exec::work::InputSeries => labels partition batch;
    promql::exec::work::Leaf => drops_names is_range_call inner_bytes steps;
    promql::exec::work::Worker => new fork column count stage apply;
    promql::functions::histogram_extended::ExtendedHistogramRate => bounds eval;
    promql::functions::histogram_range::Counter => scan;
    promql::functions::histogram_range::Findings => add add_if merge has is_empty;
    promql::functions::histogram_range::HintsSeen => record conflict see;
    promql::functions::histogram_range::HistogramPoints => is_reset;
    promql::functions::histogram_range::MixedTransitions => scan count count_anchored;
    promql::functions::histogram_range::Rate => eval;
    promql::functions::hours::HourKernel => new aggregates run;
    promql::functions::kahan::Mean => of push merge to_parts from_parts get;
    promql::functions::label::Replace => new target apply;
    promql::functions::over_time::Extreme => new;
    promql::functions::rate::ExtrapolatedRate => rate increase delta;
    promql::functions::rate::Transitions => new;
    promql::functions::window::Edges => advance;
    promql::functions::window::Windows => window;
    promql::histogram::Accumulator<f64> => of add reduce_to overflows count finish;
    promql::histogram::HistogramMean => of push finish;
    promql::histogram::side::SchemaReduction<std::iter::Empty<(i32, f64)>> => of;
    promql::histogram::side::Side<f64> => of iter cells drop_first into_spans;
    promql::memory::MemorySource => new append insert iter len is_empty;
    promql::plan::HoursRequest => tails cut_hours;
    promql::plan::Op => streams request;
    promql::plan::Plan => node span heap_bytes is_instant fragments hours_requests;
    promql::position::LineCol => of;
    promql::position::Span => new moved to;
    promql::signature::Function => by_name;
    promql::source::SelectedSeries => fork;
    promql::value_type::ValueType => raw_name documented_name;
    query::ActiveQueries => new list find;
    query::ActiveQuery => cancel cancelled peak_bytes;
    query::HeadServer => new budget serve;
    query::Metrics => register record_finished record_rejected record_cache_outcome record_cache_bypass
        record_distribution record_cache_size finished refused cached bypassed distributed cache_holds;
    query::Querier => series series_ignoring_lookback label_names label_values metadata exemplars settled source
        statistics label_counts table_blocks blocks_of;
    query::Queries => run_batch shut_down new active options now_ms monotonic parse_options run begin newest
        read_samples read_chunks evaluate end;
    query::QueryId => parse;
    query::QueryKind => as_str;
    query::QueryRequest => of_rule;
    query::RemoteHeads => new with_quorum_check with_backoff with_pauses;
    query::Resolution => hours_span;
    query::blocks::BlockReaders => new open;
    query::budget::BatchedCharge => new charge;
    query::budget::NodeBudget => new;
    query::budget::QueryBudget => new within now_ms visible has_series_limit check_series charge check cancel_check
        release set_held held remaining peak stopped settle left;
    query::budget::QueryScope => of;
    query::gather::SeriesCollector => add_head add_block add_hours;
    query::results_cache::ResultsCache => answer new;
    query::results_cache::extent::Extent => bytes;
    query::results_cache::extent::SeriesSlice => bytes;
    query::results_cache::extent::StepAlignment => of number time grid steps;
    query::results_cache::extent::StepRange => count is_empty clip contains touches;
    query::results_cache::lru::Lru<u8, u8> => new bytes capacity get insert;
    query::slow::SlowLog => record note;
    raft::Group => activity is_fully_replicated is_sole_replica set_timers_enabled id replica now_ms is_leader
        applied_index durable_index propose is_stalled read_index leader_read_index snapshot_now force_election shutdown
        leader members committed_members members_if_leader has_member is_replicated is_voter caught_up
        time_since_response never_responded add_learner change_voters remove_learners is_blank bootstrap transfer_leader
        has_applied_all read_index_from is_even is_alone keep_clock flushed_index lead_read_index succeed
        decided_members led_members votes silent_for unheard found read_index_by;
    raft::GroupId => ALERTING kind of_shard shard name;
    raft::Host => deliver install open open_with_router stored_groups start_group stored_replica groups group
        delete_group log_bytes snapshots_in_transit machine_ms is_stalled fatal accepts_leadership
        set_accepts_leadership shutdown log_extent takes_leads take_leads;
    raft::Members => is_joint;
    raft::Metrics => register;
    raft::NewLog => create add finish;
    raft::RaftError => from_failure;
    raft::ReplicaStatuses => fetch ask;
    raft::Router => over with_snapshot_rate cut heal paced;
    raft::Salvage => read groups replay;
    store::Bucket => open open_dir over fail_fast url directory store put create get get_if_exists exists list
        list_directories delete probe conservative_now_ms owner claim;
    store::CachedStore => open close;
    store::Error => is_not_found;
    store::FetchStats => totals;
    store::Metrics => register;
    store::TableSnapshot => empty tenant dir version history_version foreign blocks deletes blocks_in table_id
        schema_version transactions has_file removed_at history;
    store::Tables => new horizons is_cached bucket latest at_exact all;
    store::catalog::Block => pending_deletes is_rollup has_pending_deletes open rank file file_refs bytes written_ms;
    store::catalog::BlockTags => new;
    store::catalog::Delete => hides_in;
    store::catalog::FileStats => of;
    store::catalog::Horizon => of;
    store::catalog::HorizonFile => open;
    store::catalog::Horizons => get take_unsaved all changed;
    store::catalog::TableChange => lines;
    store::catalog::TableRules => read_only;
    store::layout::BlockOrigin => parse;
    store::layout::DataFile => new relative key parse;
    store::layout::DirEncoding => of_table table_id;
    store::layout::FlushId => parse app;
    store::layout::TableDir => new parse tenant encoding;
    telemetry::Exposition => from_accept content_type;
    telemetry::LogFilter => set;
    telemetry::Metrics => families families_for encode encode_for;
    telemetry::RootRegistry => new modules unprefixed finish;
    transfer::dump::CsvFormat => parse;
    transfer::dump::Format => detect;
    transfer::tsdb::BlockMeta => parse;
    transfer::tsdb::TsdbBlock => open series_count merged_series metric_names read;
}

trait_methods! {
    config::section::SettingsSection => visit sections;
    config::value::SettingValue => set show kind;
    env::Clock => now_ms monotonic latest_ms machine_ms deviation_ms is_synchronised thread_cpu;
    env::Disk => create open rename remove list create_dir sync_dir device_time free_bytes create_private read_file;
    env::DiskFile => write_at read_at len is_empty sync read_exact_at evict;
    env::Rng => next_u64 below;
    error::HasKind => kind;
    head::SharedHead => head pause;
    promql::exec::control::Meter => take give_back take_at_least;
    promql::exec::range::FloatFunction => run begin one fork;
    promql::functions::window::Kernel => begin eval;
    promql::histogram::cell::Cell => of absorb raw value add;
    promql::source::SampleCursor => next read_into read_hours prefetch fork;
    promql::source::Source => select select_unsorted select_unlabelled select_hours;
    raft::StateMachine => apply snapshot restore;
    transfer::export::Exporter => write finish;
}

/// Stands for an argument of any type. The methods below have type parameters, which only a call determines.
fn any<T>() -> T {
    unreachable!("nothing in this file runs")
}

fn block_reader_select_hours(a: impl Fn(u64) -> bool) {
    let _unused = block::BlockReader::select_hours(any(), any(), any(), a, any());
}

fn block_reader_hiding<'a>(a: impl Iterator<Item = (&'a [model::Matcher], model::TimeRange)>) {
    let _unused = block::BlockReader::hiding(any(), a);
}

fn block_reader_hiding_series(a: impl Fn(&model::Labels) -> bool) {
    let _unused = block::BlockReader::hiding_series(any(), a);
}

fn block_reader_select_packed(a: impl Into<model::SampleSelection>) {
    let _unused = block::BlockReader::select_packed(any(), any(), a);
}

fn block_reader_select_within(a: impl Into<model::SampleSelection>) {
    let _unused = block::BlockReader::select_within(any(), any(), a, any());
}

fn block_reader_select_hashes(a: impl Fn(u64) -> bool) {
    let _unused = block::BlockReader::select_hashes(any(), any(), any(), a, any());
}

fn chunk_cursor_new(a: impl IntoIterator<Item = chunk::Chunk>) {
    let _unused = chunk::ChunkCursor::new(a, any());
}

fn error_new(a: impl Into<String>) {
    let _unused = error::Error::new(any(), a);
}

fn head_count_active(a: impl Fn(&model::TenantId) -> u16) {
    let _unused = head::Head::count_active(any(), a);
}

fn head_lookup_all<'a>(a: impl Iterator<Item = (u64, &'a str)>) {
    let _unused = head::Head::lookup_all(any(), any(), a);
}

fn head_out_of_order(a: impl Iterator<Item = i64>) {
    let _unused = head::Head::out_of_order(any(), any(), a);
}

fn head_select(a: impl Into<model::SampleSelection>) {
    let _unused = head::Head::select(any(), any(), any(), a);
}

fn head_reader_label_pairs<E>(a: impl FnMut(usize) -> Result<(), E>) {
    let _unused = head::HeadReader::label_pairs::<E>(any(), any(), a);
}

fn head_reader_metadata<E>(a: impl FnMut(&model::MetadataRow) -> Result<(), E>) {
    let _unused = head::HeadReader::metadata::<E>(any(), any(), a);
}

fn head_reader_part<E>(a: impl FnMut(usize) -> Result<(), E>) {
    let _unused = head::HeadReader::part::<E>(any(), any(), any(), any(), a);
}

fn head_reader_select(a: impl Into<model::SampleSelection>) {
    let _unused = head::HeadReader::select(any(), any(), a);
}

fn head_reader_select_within<E>(a: impl FnMut(&head::HeadSeries) -> Result<(), E>) {
    let _unused = head::HeadReader::select_within::<E>(any(), any(), any(), a);
}

fn head_reader_series_labels<E>(a: impl FnMut(model::Labels) -> Result<(), E>) {
    let _unused = head::HeadReader::series_labels::<E>(any(), any(), any(), a);
}

fn head_reader_label_values<E>(a: impl FnMut(&str) -> Result<(), E>) {
    let _unused = head::HeadReader::label_values::<E>(any(), any(), any(), any(), a);
}

fn series_budget_share_reserved(a: impl Iterator<Item = u64>) {
    let _unused = ingest::limits::series_budget::SeriesBudget::share_reserved(any(), a);
}

fn series_budget_count(a: impl Fn() -> u64) {
    let _unused = ingest::limits::series_budget::SeriesBudget::count(any(), a);
}

fn series_budget_record_applied(a: impl Iterator<Item = u64>) {
    let _unused = ingest::limits::series_budget::SeriesBudget::record_applied(any(), any(), a);
}

fn batch_part(a: impl Fn(i64) -> bool) {
    let _unused = model::Batch::part(any(), a);
}

fn batch_part_of(
    a: impl Fn(&model::SeriesRow, &model::SampleRow) -> bool,
    b: impl Fn(&model::SeriesRow, &model::HistogramRow) -> bool,
    c: impl Fn(&model::SeriesRow, &model::ExemplarRow) -> bool,
) {
    let _unused = model::Batch::part_of(any(), a, b, c);
}

fn columns_append_where(a: impl Fn(i64) -> bool) {
    let _unused = model::Columns::append_where(any(), any(), a);
}

fn labels_from_pairs<N: AsRef<str>, V: AsRef<str>>(a: impl IntoIterator<Item = (N, V)>) {
    let _unused = model::Labels::from_pairs::<N, V>(a);
}

fn labels_builder_retain(a: impl FnMut(&str) -> bool) {
    let _unused = model::LabelsBuilder::retain(any(), a);
}

fn summary_of(a: impl Iterator<Item = (i64, f64)>) {
    let _unused = model::hours::Summary::of(a);
}

fn running_node_start(a: impl Into<config::LiveConfig>) {
    let _unused = node::RunningNode::start(a, any());
}

fn peer_probes_retain(a: impl Fn(model::NodeId) -> bool) {
    let _unused = peers::PeerProbes::retain(any(), a);
}

fn annotations_warning(a: impl Into<Box<str>>) {
    let _unused = promql::annotations::Annotations::warning(any(), any(), a);
}

fn annotations_info(a: impl Into<Box<str>>) {
    let _unused = promql::annotations::Annotations::info(any(), any(), a);
}

fn annotations_forced_monotonicity(a: impl Into<Box<str>>) {
    let _unused = promql::annotations::Annotations::forced_monotonicity(any(), any(), a, any());
}

fn annotations_storage_warning(a: impl Into<Box<str>>) {
    let _unused = promql::annotations::Annotations::storage_warning(any(), a);
}

fn engine_fetch_some(a: impl Fn(usize) -> bool) {
    let _unused = promql::exec::Engine::fetch_some(any(), any(), any(), a, any());
}

fn vector_histograms_map_native(a: impl FnMut(usize, &model::Histogram) -> f64) {
    let _unused = promql::exec::classic::VectorHistograms::map_native(any(), any(), a);
}

fn vector_histograms_quantile(a: impl Fn(usize) -> f64, b: impl Fn(usize) -> i64) {
    let _unused = promql::exec::classic::VectorHistograms::quantile(any(), any(), a, b, any(), any());
}

fn vector_histograms_fraction(a: impl Fn(usize) -> (f64, f64)) {
    let _unused = promql::exec::classic::VectorHistograms::fraction(any(), any(), a, any(), any());
}

fn error_query(a: impl Into<String>) {
    let _unused = promql::exec::error::Error::query(a);
}

fn pipeline_run(
    a: impl FnMut(
        &mut promql::exec::column::Series,
        u32,
        &mut promql::exec::control::Budget,
    ) -> Result<(), promql::exec::error::Error>,
) {
    let _unused = promql::exec::stream::Pipeline::run(any(), any(), a);
}

fn accumulator_map(a: impl Fn(f64) -> f64) {
    let _unused = promql::histogram::Accumulator::<f64>::map(any(), a);
}

fn side_map(a: impl Fn(f64) -> f64) {
    let _unused = promql::histogram::side::Side::<f64>::map(any(), a);
}

fn side_remap(a: impl Fn(i32) -> i32) {
    let _unused = promql::histogram::side::Side::<f64>::remap(any(), a);
}

fn side_add(a: impl Iterator<Item = (i32, f64)>) {
    let _unused = promql::histogram::side::Side::<f64>::add(any(), a, any());
}

fn op_inputs(a: impl FnMut(promql::plan::NodeId, bool)) {
    let _unused = promql::plan::Op::inputs(any(), a);
}

fn queries_look_up<T: Send + 'static>(
    a: impl for<'a> FnOnce(
        &'a query::Querier,
        &'a query::ActiveQuery,
    ) -> futures::future::BoxFuture<'a, Result<T, error::Error>>
    + Send
    + 'static,
) {
    let _unused = query::Queries::look_up::<T>(any(), any(), a);
}

fn query_budget_with_temporary_charge<T>(a: impl FnOnce(&dyn Fn(usize) -> bool) -> T) {
    let _unused = query::budget::QueryBudget::with_temporary_charge::<T>(any(), a);
}

fn series_collector_into_series(a: impl Fn(&model::Labels) -> u32) {
    let _unused = query::gather::SeriesCollector::into_series(any(), a);
}

fn host_replica_statuses(a: impl IntoIterator<Item = raft::GroupId>) {
    let _unused = raft::Host::replica_statuses(any(), a);
}

fn host_options_new(a: impl Into<std::path::PathBuf>) {
    let _unused = raft::HostOptions::new(a, any());
}

fn tables_horizon(a: impl Fn(u64) -> Option<bytes::Bytes>) {
    let _unused = store::Tables::horizon(any(), any(), any(), a);
}

fn tables_at(a: impl Fn(u64) -> Option<bytes::Bytes> + Send + Sync) {
    let _unused = store::Tables::at(any(), any(), any(), a);
}

fn horizon_file_save(a: impl FnOnce() -> std::collections::BTreeMap<model::TenantId, store::catalog::Horizon>) {
    let _unused = store::catalog::HorizonFile::save(any(), any(), a);
}

fn horizons_restore(a: impl IntoIterator<Item = (model::TenantId, store::catalog::Horizon)>) {
    let _unused = store::catalog::Horizons::restore(any(), a);
}

fn error_invalid(a: impl std::fmt::Display, b: impl std::fmt::Display) {
    let _unused = transfer::Error::invalid(a, b);
}

fn error_io(a: impl std::fmt::Display) {
    let _unused = transfer::Error::io(a, any());
}

fn cell_map(cell: impl promql::histogram::cell::Cell) {
    cell.map(f64::abs);
}

fn failure_new() {
    let _unused = proto::v1::Failure::new(any::<proto::v1::failure::Kind>(), any());
}

fn host_standings(a: impl IntoIterator<Item = raft::GroupId>) {
    let _unused = raft::Host::standings(any(), a);
}

fn head_part_and_select_within<E>() {
    let _unused = head::Head::part::<E>(any(), any(), any(), any(), any(), |_| any());
    let _unused = head::Head::select_within::<E>(any(), any(), any(), any(), |_| any());
}

fn faulty_stores() {
    let _unused = store::faulty::FaultyStore::over(any(), |_, _| any());
    let _unused = store::faulty::FaultyStore::far_away(any(), |_, _| any(), any);
    let _unused = store::faulty::FaultyStore::with_latency(any(), |_, _| any(), any);
    let _unused = store::faulty::FaultyStore::in_time(any(), |_, _| any(), any, |_| any());
    let _unused = store::faulty::FaultyStore::with_modified_times(any(), |_, _| any(), any, |_| any());
}

fn ingest_callbacks(a: impl Iterator<Item = u64>) {
    ingest::limits::series_budget::SeriesBudget::applied(any(), any(), a);
    ingest::route::Hints::retain(any(), |_| any());
    ingest::outcome::Rejections::add(any(), any(), any(), any);
    ingest::outcome::Metrics::record(any(), any(), any(), any);
}
