//! Generates the seed inputs of the fuzz targets with the real encoders. Crashing inputs are added by hand.
#![allow(clippy::unwrap_used)]

use std::path::Path as FilePath;
use std::sync::Arc;

use bytes::Bytes;
use metrolith::block::FileKind;
use metrolith::env::{Disk, SeededRng, SimDisk, SystemClock};
use metrolith::head::Head;
use metrolith::ingest::shard::entry::{SectionBuilder, SeriesRef, append_entry, close_entry, flushed_entry};
use metrolith::meta::{
    ClusterId, Command, Commit, Init, JoinDetails, MetaMachine, MetaReply, Node, NodeStatus, Placement, TableCommit,
    shard_group,
};
use metrolith::model::labels::series_hash;
use metrolith::model::{
    Epoch, ExemplarRow, Histogram, HistogramRow, Labels, MetadataRow, MetricType, NodeId, SampleRow, ShardId, Span,
    TenantId,
};
use metrolith::raft::{Bootstrap, GroupId, Host, HostOptions, Metrics, ReplicaId, SnapshotWriter, StateMachine};
use metrolith::store::catalog::actions::TableSchema;
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use parquet::basic::Encoding;
use parquet::file::properties::WriterProperties;
use prometheus_client::registry::Registry;

use super::{block_checks, entry_checks, head_checks, log_checks, peer_checks};

const START: i64 = 1_780_272_000_000;

/// The target, name and bytes of short inputs whose encoders are private.
const SPELLED_OUT: [(&str, &str, &[u8]); 6] = [
    ("shard_entry", "expire_metadata", b"\x01\x0c\x02"),
    ("shard_entry", "delete_metadata", b"\x01\x0d\x09anonymous\x00\x01\x02up"),
    ("shard_entry", "adopt_metadata", b"\x01\x10\x01\x01t\x01\x02up\x01\x01h\x01u\x02"),
    ("shard_entry", "trash_saved", b"\x01\x0f\x01\x01t\x07\x00"),
    ("peer_messages", "drill_end", b"\x09\x01\x1b\x02"),
    ("peer_messages", "forget_table", b"\x09\x01\x1c\x01t"),
];

/// Writes all seed inputs below `corpus`.
pub fn write(corpus: &FilePath) {
    let save = |target: &str, name: &str, bytes: Vec<u8>| {
        let check = match target {
            "block_reader" => block_checks::block_reader,
            "head_snapshot" => head_checks::head_snapshot,
            "log_reader" => log_checks::log_reader,
            "peer_messages" => peer_checks::peer_messages,
            "trash" => metrolith::testkit::read_arbitrary_trash,
            _ => entry_checks::shard_entry,
        };
        assert!(check(&bytes), "{target} rejects the output of the real encoder: {name}");
        let dir = corpus.join(target);
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join(name), bytes).unwrap();
    };
    for (at, kind) in FileKind::ALL.into_iter().enumerate() {
        let block = block_checks::block();
        let file = block.files.iter().find(|f| f.kind == kind).unwrap();
        save("block_reader", &format!("{kind}"), [&[at as u8][..], &file.bytes].concat());
        save("block_reader", &format!("{kind}_plain"), [&[at as u8][..], &uncompressed(&file.bytes)].concat());
    }
    save("head_snapshot", "everything", [vec![1], head_snapshot()].concat());
    save("head_snapshot", "checked", [vec![0], head_snapshot()].concat());
    save("head_snapshot", "columnar", [vec![1], columnar_head_snapshot()].concat());
    for (name, snapshot, tenant) in
        [("everything", head_snapshot(), "team-0"), ("columnar", columnar_head_snapshot(), "anonymous")]
    {
        let (mut head, mut plain, mut with_trash) =
            (Head::restore(&mut &snapshot[..], 0).unwrap(), Vec::new(), vec![1]);
        let bags = metrolith::testkit::fill_trash(&mut head, &TenantId::new(tenant).unwrap());
        std::io::copy(&mut snap::read::FrameDecoder::new(&bags[0][..]), &mut plain).unwrap();
        save("trash", name, plain);
        head.snapshot().write(&mut with_trash).unwrap();
        save("head_snapshot", &format!("{name}_in_trash"), with_trash);
    }
    for (target, name, bytes) in SPELLED_OUT {
        save(target, name, bytes.to_vec());
    }
    for (name, entry) in entries() {
        save("shard_entry", name, entry.into());
    }
    for (name, log) in logs() {
        save("log_reader", name, log);
    }
    let rows = FilePath::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/rows_1.bin");
    save("peer_messages", "rows_1.bin", [vec![0], std::fs::read(rows).unwrap()].concat());
    // A reply for three sections; the second has one row that was too late.
    save("peer_messages", "reply", [2, 0, 0, 1, 1, 5, 2, 0, 0].into());
    save("peer_messages", "pieces", [8, 5, 0].into());
    save("peer_messages", "commands", [vec![4], commands()].concat());
    save("peer_messages", "answer", [&[5][..], &MetaReply::Done.encode()].concat());
    save("peer_messages", "snapshot", [vec![6], meta_snapshot()].concat());
    let request = commands();
    let compressed = snap::raw::Encoder::new().compress_vec(&request).unwrap();
    save("peer_messages", "question", [&[7][..], &(request.len() as u32).to_le_bytes(), &compressed].concat());
}

/// Returns the length-prefixed commands of a two-node cluster's life cycle.
fn commands() -> Vec<u8> {
    let node = Node { id: NodeId(1), name: "one".into(), ..Node::default() };
    let init = Init {
        cluster: ClusterId(uuid::Uuid::from_u128(1)),
        node,
        bucket: "memory://".into(),
        replication: 3,
        shards: 2,
        shard_replicas: vec![ReplicaId(11), ReplicaId(12)],
        epoch: Epoch(1),
        tables: Vec::new(),
    };
    let join = JoinDetails {
        name: "two".into(),
        grpc: "two:9010".into(),
        meta_replica: Some(ReplicaId(2)),
        ..JoinDetails::default()
    };
    let tenant = TenantId::new("team-a").unwrap();
    let table = TableCommit { tenant: tenant.clone(), lines: "{}\n".into() };
    let commit = Commit {
        app: "shard-1-0".into(),
        sequence: 1,
        schema: TableSchema { version: 1, json: "{}".into(), rules: None },
        timestamp_ms: START,
        uploaded_ms: START,
        tables: vec![table],
    };
    let shard = || Placement { replicas: [(ReplicaId(21), NodeId(1))].into(), ..Placement::default() };
    let all = [
        Command::Init(init),
        Command::Join(join),
        Command::RegisterTenant(tenant.clone()),
        Command::Commit(commit),
        Command::Copied(vec![(tenant, 0)]),
        Command::SetNodeStatus(NodeId(2), NodeStatus::Draining),
        Command::Place { changes: vec![(shard_group(Epoch(1), ShardId(0)), shard())], based_on: 6 },
        Command::Reshard { spread: None, epoch: Epoch(2), shards: vec![shard()] },
        Command::Emptied(shard_group(Epoch(1), ShardId(0))),
        Command::Lease { name: "compact-team-a".into(), node: NodeId(2), expired_renewal: None },
        Command::RenewLeases(NodeId(2)),
        Command::Lease { name: "compact-team-a".into(), node: NodeId(1), expired_renewal: Some(11) },
        Command::Release { name: "compact-team-a".into(), fence: 11 },
        Command::RemoveNode { node: NodeId(2), force: true },
    ];
    let framed = all.iter().map(Command::encode).map(|c| [&(c.len() as u16).to_le_bytes()[..], &c].concat());
    framed.collect::<Vec<_>>().concat()
}

/// Returns a snapshot of meta after applying [`commands`].
fn meta_snapshot() -> Vec<u8> {
    let (mut machine, _views) = MetaMachine::new();
    let (mut index, all) = (0, commands());
    let mut remaining = &all[..];
    while let Some((length, rest)) = remaining.split_first_chunk() {
        let (command, rest) = rest.split_at(usize::from(u16::from_le_bytes(*length)));
        (remaining, index) = (rest, index + 1);
        machine.apply(index, &Bytes::copy_from_slice(command));
    }
    let mut bytes = Vec::new();
    (machine.snapshot().unwrap())(&mut bytes).unwrap();
    bytes
}

/// Rewrites a file without compression, so that mutations reach the column decoders.
fn uncompressed(file: &Bytes) -> Vec<u8> {
    let reader = ParquetRecordBatchReaderBuilder::try_new(file.clone()).unwrap();
    let metadata = reader.metadata().file_metadata().key_value_metadata().cloned();
    let mut properties = WriterProperties::builder().set_key_value_metadata(metadata).set_data_page_row_count_limit(2);
    // The reader accepts number lists only in the encodings that the block writer uses.
    for column in reader.metadata().row_group(0).columns() {
        let uses = |wanted| column.encodings().any(|encoding| encoding == wanted);
        if uses(Encoding::RLE_DICTIONARY) {
            continue;
        }
        properties = properties.set_column_dictionary_enabled(column.column_path().clone(), false);
        if uses(Encoding::DELTA_BINARY_PACKED) {
            properties = properties.set_column_encoding(column.column_path().clone(), Encoding::DELTA_BINARY_PACKED);
        }
    }
    let properties = properties.set_write_batch_size(2).build();
    let mut writer = ArrowWriter::try_new(Vec::new(), reader.schema().clone(), Some(properties)).unwrap();
    for group in 0..reader.metadata().num_row_groups() {
        let reader = ParquetRecordBatchReaderBuilder::try_new(file.clone()).unwrap();
        for batch in reader.with_row_groups(vec![group]).build().unwrap() {
            writer.write(&batch.unwrap()).unwrap();
        }
        writer.flush().unwrap();
    }
    writer.into_inner().unwrap()
}

fn histogram() -> Histogram {
    Histogram {
        integer: true,
        schema: 3,
        zero_threshold: 1e-128,
        zero_count: 2.0,
        count: 5.0,
        sum: 18.4,
        positive_spans: vec![Span { offset: -3, length: 1 }, Span { offset: 4, length: 1 }],
        positive: vec![1.0, 2.0],
        ..Histogram::default()
    }
}

fn exemplar(t: i64) -> ExemplarRow {
    ExemplarRow { t, v: 0.5, labels: Labels::from_pairs([("trace_id", "x")]) }
}

fn metadata() -> MetadataRow {
    MetadataRow { metric: "up".into(), kind: MetricType::Gauge, help: "is it".into(), unit: "".into() }
}

fn head_snapshot() -> Vec<u8> {
    let mut head = Head::new(Default::default(), 0);
    for (t, name) in ["a", "b"].into_iter().enumerate() {
        let tenant = TenantId::new(&format!("team-{t}")).unwrap();
        let labels = Labels::from_pairs([("__name__", name), ("job", "x")]);
        let hash = series_hash(tenant.as_str(), labels.canonical());
        let floats = head.get_or_create(&tenant, hash, labels.canonical());
        for i in 0..20 {
            let value = [i as f64, 0.1 * i as f64][t];
            head.append_float(floats, START + i * 1_000_000, value, 0, 0);
        }
        head.append_float(floats, START + 15_500_000, 7.0, 0, i64::MAX / 2);
        head.append_exemplar(floats, &exemplar(START + 1));
        let labels = Labels::from_pairs([("__name__", "h")]);
        let hash = series_hash(tenant.as_str(), labels.canonical());
        let histograms = head.get_or_create(&tenant, hash, labels.canonical());
        for i in 0..4 {
            head.append_histogram(histograms, START + i * 15_000, Arc::new(histogram()), START - 1, 0);
        }
        head.put_metadata(&tenant, metadata());
    }
    head.close(START);
    let mut bytes = Vec::new();
    head.snapshot().write(&mut bytes).unwrap();
    bytes
}

/// Sealed chunks with grids and groups, of decimals and of raw bits.
fn columnar_head_snapshot() -> Vec<u8> {
    let (mut head, tenant) = (Head::new(Default::default(), 0), TenantId::anonymous());
    let values: [fn(i64) -> f64; 4] =
        [|i| (i / 30) as f64, |i| (900 * i + i % 7) as f64 / 100.0, |_| f64::NAN, |i| i as f64 / 7.0];
    for (n, value) in values.into_iter().enumerate() {
        let labels = Labels::from_pairs([("n", n.to_string())]);
        let id = head.get_or_create(&tenant, series_hash(tenant.as_str(), labels.canonical()), labels.canonical());
        for i in 0..=80 {
            head.append_float(id, START + i * 90_000 + i64::from(i % 25 == 24), value(i), 0, i64::MAX);
        }
    }
    let repacked = head.take_repack_batch().convert().unwrap();
    head.put_repacked(&repacked);
    let mut bytes = Vec::new();
    head.snapshot().write(&mut bytes).unwrap();
    bytes
}

fn entries() -> [(&'static str, Bytes); 3] {
    let mut rows = SectionBuilder::default();
    let new = rows.new_series(7, Labels::from_pairs([("a", "b")]).canonical());
    rows.float(SeriesRef::Known(900), &SampleRow { t: START, v: -0.0, start: 0 });
    rows.float(new, &SampleRow { t: START, v: 2.5, start: START - 1 });
    rows.histogram(new, &HistogramRow { t: START, h: Arc::new(histogram()), start: 0 });
    rows.exemplar(new, &exemplar(START));
    rows.metadata(&metadata());
    let (one, two) = (rows.finish("team-a", 3_600_000), SectionBuilder::default().finish("team-b", 0));
    [
        ("append", append_entry([one.as_slice(), two.as_slice()].into_iter())),
        ("close", close_entry(START)),
        ("flushed", flushed_entry(3, &[("team-a".to_owned(), 9)])),
    ]
}

struct NoopMachine;

impl StateMachine for NoopMachine {
    fn apply(&mut self, _: u64, _: &Bytes) -> Bytes {
        Bytes::new()
    }

    fn snapshot(&mut self) -> std::io::Result<SnapshotWriter> {
        Ok(Box::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &mut dyn std::io::Read) -> std::io::Result<()> {
        Ok(())
    }
}

/// Returns logs of two groups: in one segment, in several, and partly purged.
fn logs() -> Vec<(&'static str, Vec<u8>)> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let log = |segment_bytes, snapshot_log_bytes| {
        runtime.block_on(async {
            let disk = SimDisk::new(1);
            let options = HostOptions::new("/n", NodeId(1));
            let options = HostOptions { segment_bytes, snapshot_log_bytes, ..options };
            let metrics = Metrics::register(&mut Registry::default());
            let clock = Arc::new(SystemClock::new());
            let host = Host::open(options, Arc::new(disk.clone()), clock, Arc::new(SeededRng::new(3)), metrics);
            let host = host.await.unwrap();
            for id in [3, 9] {
                let group = host.start_group(GroupId(id), Box::new(NoopMachine), Bootstrap::SingleVoter).await.unwrap();
                for n in 0..6 {
                    group.propose(Bytes::from(vec![b'a' + n; 9])).await.unwrap();
                }
                group.propose(Bytes::from_static(b"last")).await.unwrap();
            }
            host.shutdown().await;
            encode_log_input(&disk)
        })
    };
    vec![("one_segment", log(1 << 20, 1 << 30)), ("segments", log(700, 1 << 30)), ("purged", log(700, 1_500))]
}

/// Encodes the newest four segments as an input of the `log_reader` target, which renumbers them from 1.
fn encode_log_input(disk: &SimDisk) -> Vec<u8> {
    let dir = FilePath::new("/n/log");
    let names: Vec<String> = disk.list(dir).unwrap().into_iter().filter(|n| n.ends_with(".log")).collect();
    let newest = &names[names.len().saturating_sub(4)..];
    let segments: Vec<Vec<u8>> = newest.iter().map(|n| disk.contents(&dir.join(n)).unwrap()).collect();
    let mut out = vec![4 | (segments.len() as u8 - 1)];
    for segment in &segments[..segments.len() - 1] {
        out.extend((segment.len() as u16).to_le_bytes());
    }
    out.extend(segments.concat());
    out
}
