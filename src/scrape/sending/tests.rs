//! Follows samples from a shard's entries to decoded requests.

mod refusals;

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use prost::Message;

use super::answer::{Answer, Outcome, WRITTEN_HEADERS};
use super::destination::Destination;
use super::encode::{Encoder, Round};
use super::rows::LabelSource;
use super::run::samples_in;
use super::spill::with_labels;
use super::wire::{Body, samples_message};
use metrolith_config::scrape::Scraping;
use metrolith_config::sending::DestinationConfig;
use metrolith_formats::proto::{prometheus as v1, write_v2 as v2};
use metrolith_ingest::shard::entry::{RowKind, SectionBuilder, append_entry, close_entry, flushed_entry, seal_entry};
use metrolith_ingest::shard::machine::{ShardMachine, ShardState, SharedShard};
use metrolith_ingest::shard::outbox::{FINISHED, update_entry};
use metrolith_model::labels::series_hash;
use metrolith_model::{ExemplarRow, Histogram, HistogramRow, Labels, SampleRow};
use metrolith_net::http_client::Response;
use metrolith_raft::StateMachine;
use metrolith_storage::head::Head;
use metrolith_storage::head::messages::update::Change;
use metrolith_storage::head::messages::{Queue, Sent, Span, Spill, Update};

const TENANT: &str = "anonymous";
const HOUR: u64 = 3_600_000;
const V2: &str = "protobuf_message: io.prometheus.write.v2.Request";

struct Replica(ShardMachine, SharedShard);

impl Replica {
    fn new() -> Self {
        let state = Arc::new(RwLock::new(ShardState::new(Head::new(Default::default(), 0))));
        Self(ShardMachine::new(Arc::clone(&state), Default::default()), state)
    }

    fn write(&mut self, kind: RowKind, name: &str, times: &[i64]) {
        let (mut section, labels) =
            (SectionBuilder::of_kind(kind, 0), Labels::from_pairs([("__name__", name), ("job", "own")]));
        let series = section.new_series(series_hash(TENANT, labels.canonical()), labels.canonical());
        for &t in times {
            match name {
                "histogram" if t % 2 == 0 => {
                    section.histogram(series, &HistogramRow { t, h: Histogram::default().into(), start: 1 })
                }
                _ => section.float(series, &SampleRow { t, v: -0.0, start: 0 }),
            }
            section.exemplar(series, &ExemplarRow { t, v: 1.0, labels: Labels::from_pairs([("trace", "1")]) });
        }
        self.0.apply(1, &append_entry([&section.finish(TENANT, HOUR as i64)[..]].into_iter()));
    }

    fn update(&mut self, destinations: &[&str], change: Change) -> Bytes {
        let destinations = destinations.iter().map(|name| name.to_string()).collect();
        self.0.apply(
            1,
            &update_entry(&Update { tenant: TENANT.into(), destinations, is_mirrored: false, change: Some(change) }),
        )
    }

    fn queue(&self) -> Queue {
        self.1.read().head.outbox.queue(TENANT).cloned().unwrap_or_default()
    }

    fn rounds(&self, settings: &str) -> Vec<Vec<Body>> {
        let source = LabelSource::Head(&self.1, TENANT);
        let to = destination(settings);
        bodies(&Encoder::new(&to).encode(&self.queue().parcels[0], source, 0).unwrap().rounds, to.config.is_v2())
    }
}

fn bodies(rounds: &[Round], is_v2: bool) -> Vec<Vec<Body>> {
    let body =
        |runs: &Vec<_>| Body::new(&samples_message(runs, is_v2, &Default::default()), samples_in(runs), false).unwrap();
    rounds.iter().map(|round| round.iter().map(body).collect()).collect()
}

pub(super) fn response(status: u16) -> Response {
    let (status, headers) = (hyper::StatusCode::from_u16(status).unwrap(), Default::default());
    Response { status, headers, body: Ok("<p>".into()), is_too_large: false, lacks_memory: false, secrets: Vec::new() }
}

fn destination(settings: &str) -> Arc<Destination> {
    let section =
        Scraping::from_yaml(&format!("remote_write: [{{url: 'http://a/', {settings}}}]")).unwrap().remote_write;
    destination_of(&section.destinations[0])
}

fn destination_of(config: &Arc<DestinationConfig>) -> Arc<Destination> {
    let external = Labels::from_pairs([("dc", "x"), ("job", "external"), ("zone", "z")]);
    Arc::new(Destination::new(config, external, "c", Default::default(), Default::default()).unwrap())
}

fn decode<M: Message + Default>(body: &Body) -> M {
    M::decode(&snap::raw::Decoder::new().decompress_vec(&body.bytes).unwrap()[..]).unwrap()
}

/// Rounds are separated by `;`, and requests by `|`.
fn show(rounds: &[Vec<Body>]) -> String {
    let series = |series: &v1::TimeSeries| {
        assert!(series.samples.iter().all(|sample| sample.value.is_sign_negative()));
        let values = Vec::from_iter(series.labels.iter().map(|label| label.value.as_str())).join(",");
        format!("{values}{:?}", Vec::from_iter(series.samples.iter().map(|sample| sample.timestamp)))
    };
    let request = |body| Vec::from_iter(decode::<v1::WriteRequest>(body).timeseries.iter().map(series)).join(" ");
    Vec::from_iter(rounds.iter().map(|round| Vec::from_iter(round.iter().map(request)).join("|"))).join(";")
}

fn sent(destination: &str, parcel: u64) -> Change {
    Change::Sent(Sent { destination: destination.into(), parcel })
}

#[test]
fn each_stored_sample_is_sent_once_and_late_ones_apart() {
    let mut replica = Replica::new();
    replica.write(RowKind::OwnSamples, "a", &[10, 20]);
    replica.write(RowKind::MirroredSamples, "b", &[10]);
    replica.write(RowKind::Samples, "c", &[10]);
    replica.write(RowKind::OwnSamples, "a", &[10, 15, 20, 30]);
    assert_eq!(show(&replica.rounds("")), "a,x,own,z[10, 20, 30];a,x,own,z[15]");
    let mirror = "mirror: true, queue_config: {max_samples_per_send: 2}";
    assert_eq!(show(&replica.rounds(mirror)), "a,x,own,z[10, 20]|b,x,own,z[10];a,x,own,z[30];a,x,own,z[15]");
    let rules = "[{source_labels: [__name__, dc], regex: a;x, action: drop}, {regex: zone, action: labeldrop}]";
    assert_eq!(show(&replica.rounds(&format!("mirror: true, write_relabel_configs: {rules}"))), "b,x,own[10];");
}

#[test]
fn a_parcel_outlives_its_series_in_a_snapshot_and_in_a_spill() {
    let (mut replica, mut restored, mut snapshot, name) =
        (Replica::new(), Replica::new(), Vec::new(), "n".repeat(20_000));
    replica.write(RowKind::OwnSamples, &name, &[10]);
    replica.0.apply(2, &close_entry(0));
    replica.0.apply(3, &flushed_entry(1, &[]));
    assert_eq!(replica.1.read().head.stats().series, 0);
    replica.0.snapshot().unwrap()(&mut snapshot).unwrap();
    restored.0.restore(&mut &snapshot[..]).unwrap();
    assert_eq!(show(&restored.rounds("")), format!("{name},x,own,z[10]"));

    restored.update(&["a"], Change::Seal(0));
    let spill = with_labels(restored.queue().parcels, &restored.1, TENANT).unwrap();
    restored.update(&["a"], Change::Spilled(Span { first: 0, end: 1 }));
    assert!(restored.queue().memory_bytes() == 0 && restored.queue().retired.is_empty());
    let requests = Encoder::new(&destination("")).encode(&spill.parcels[0], LabelSource::Spill(&spill.labels), 0);
    assert_eq!(bodies(&requests.unwrap().rounds, false)[0][0].bytes, replica.rounds("")[0][0].bytes);

    restored.0.apply(4, &seal_entry());
    assert!(!restored.1.read().is_drained() && restored.update(&[], Change::Ask("a".into())) != FINISHED);
    restored.update(&["a"], sent("a", 0));
    assert!(restored.1.read().is_drained() && restored.update(&[], Change::Ask("a".into())) == FINISHED);
}

#[test]
fn a_series_that_returns_after_a_flush_stays_in_order() {
    let mut replica = Replica::new();
    replica.write(RowKind::OwnSamples, "ended", &[10]);
    replica.write(RowKind::OwnSamples, "a", &[10, 20]);
    replica.0.apply(2, &close_entry(0));
    replica.0.apply(3, &flushed_entry(1, &[]));
    assert_eq!(replica.1.read().head.stats().series, 0);
    replica.write(RowKind::OwnSamples, "a", &[30]);
    replica.write(RowKind::OwnSamples, "new", &[30]);

    let settings = "queue_config: {max_samples_per_send: 2}";
    let spill = with_labels(replica.queue().parcels, &replica.1, TENANT).unwrap();
    let spilled = Encoder::new(&destination(settings)).encode(&spill.parcels[0], LabelSource::Spill(&spill.labels), 0);
    for rounds in [replica.rounds(settings), bodies(&spilled.unwrap().rounds, false)] {
        assert_eq!(show(&rounds).replace(",x,own,z", ""), "ended[10]|a[10, 20]|new[30];a[30]");
    }
}

#[test]
fn parcels_wait_for_the_slowest_destination_and_an_hour_for_an_unknown_one() {
    let mut replica = Replica::new();
    for number in 0..3 {
        replica.write(RowKind::OwnSamples, "a", &[number as i64]);
        replica.update(&["fast", "slow"], Change::Seal(number));
        replica.update(&["fast", "slow"], sent("fast", number));
    }
    replica.update(&["fast", "slow"], sent("fast", 0));
    replica.update(&["fast", "slow"], Change::ElapsedMs(2 * HOUR));
    replica.update(&["fast", "slow"], Change::Dropped(Span { first: 1, end: 2 }));
    let unsent = |replica: &Replica| ["fast", "slow", "new"].map(|name| replica.queue().unsent(name).count());
    replica.update(&["fast"], Change::ElapsedMs(HOUR - 1));
    assert_eq!(unsent(&replica), [0, 2, 2]);
    replica.update(&["fast"], Change::ElapsedMs(1));
    assert_eq!(unsent(&replica), [0, 0, 0]);
}

#[test]
fn version_2_keeps_the_order_of_floats_and_histograms() {
    let mut replica = Replica::new();
    (2..5).for_each(|t| replica.write(RowKind::OwnSamples, "histogram", &[t]));
    assert_eq!(show(&replica.rounds("")), "histogram,x,own,z[3]");
    let v2::Request { symbols, timeseries } = decode(&replica.rounds(&format!("{V2}, send_exemplars: true"))[0][0]);
    let counts =
        timeseries.iter().map(|series| (series.samples.len(), series.histograms.len(), series.exemplars.len()));
    assert_eq!(Vec::from_iter(counts), [(0, 1, 3), (1, 0, 0), (0, 1, 0)]);
    let labels = Vec::from_iter(timeseries[2].labels_refs.iter().map(|at| symbols[*at as usize].as_str()));
    assert_eq!((&*symbols[0], &*labels.join(" ")), ("", "__name__ histogram dc x job own zone z"));
    assert_eq!((timeseries[2].histograms[0].timestamp, timeseries[2].histograms[0].start_timestamp), (4, 1));
}

#[test]
fn the_status_and_the_headers_decide() {
    let (none, written) = (("server", "x"), (WRITTEN_HEADERS[0], "3"));
    for (settings, status, (name, value), outcome) in [
        ("", 204, none, Outcome::Stored(5)),
        ("", 200, ("content-type", "text/html"), Outcome::Failed),
        (V2, 204, none, Outcome::Failed),
        (V2, 204, written, Outcome::Stored(3)),
        (V2, 400, written, Outcome::Partial(3)),
        ("", 400, none, Outcome::Refused),
        ("", 404, none, Outcome::Unclear(404)),
        ("", 429, none, Outcome::Unclear(429)),
        ("queue_config: {retry_on_http_429: true}", 429, none, Outcome::Failed),
        ("queue_config: {retry_on_http_429: false}", 429, none, Outcome::Partial(0)),
        ("", 503, written, Outcome::Failed),
    ] {
        let headers = [(name.parse().unwrap(), value.parse().unwrap())].into_iter().collect();
        let answer = Answer::of(&Response { headers, ..response(status) }, &destination(settings).config, 5);
        assert_eq!(answer.outcome, outcome, "{settings} {status}");
    }
}

#[tokio::test]
async fn only_a_request_that_found_a_connection_may_have_arrived() {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let mut config = Arc::clone(&destination("").config);
    Arc::make_mut(&mut config).url.0 = format!("http://{}", socket.local_addr().unwrap());
    let to = destination_of(&config);
    assert!(!to.attempt(0, Arc::new(Vec::new)).await.is_ambiguous);
    let listener = socket.listen(1).unwrap();
    let (answer, ()) = tokio::join!(to.attempt(0, Arc::new(Vec::new)), async {
        listener.accept().await.unwrap().0.readable().await.unwrap()
    });
    assert!(answer.is_ambiguous);
}

#[test]
fn old_samples_and_histograms_have_requests_of_their_own() {
    let mut replica = Replica::new();
    replica.write(RowKind::OwnSamples, "a", &[3_000_000]);
    replica.write(RowKind::OwnSamples, "old", &[1, 3_000_000]);
    replica.write(RowKind::OwnSamples, "histogram", &[3_000_000]);
    replica.write(RowKind::OwnSamples, "b", &[2_990_000]);
    let expected = "old[1]|histogram[]|a[3000000] b[2990000];old[3000000]";
    assert_eq!(show(&replica.rounds("mirror: true")).replace(",x,own,z", ""), expected);
}

#[test]
fn each_entry_keeps_its_position_through_edits() {
    let entries = |list: &str| {
        let list =
            list.replace('A', "url: 'http://x', headers: {t: a}").replace('B', "url: 'http://x', headers: {t: b}");
        let list = list.replace('C', "url: 'http://y'");
        Scraping::from_yaml(&format!("remote_write: [{list}]")).unwrap().remote_write.destinations
    };
    let original = "{A}, {B}, {C}";
    for (edited, expected) in [
        ("{C}, {B}, {A}", &[2, 3, 1][..]),
        ("{B}, {C}", &[3, 2]),
        ("{A, name: n}, {B}, {C, name: m}", &[1, 3, 2]),
        ("{url: 'http://z'}, {B}, {C}", &[1, 3, 2]),
        ("{A, bearer_token: t}, {B, mirror: true}, {C}", &[1, 3, 2]),
        ("{A, mirror: true}, {A}, {B}, {C}", &[3, 1, 3, 2]),
    ] {
        // The positions begin under their names, as at level 12.
        let (mut replica, before) = (Replica::new(), entries(original));
        let names = Vec::from_iter(before.iter().map(|to| to.name.as_str()));
        for number in 0..3 {
            replica.write(RowKind::OwnSamples, "a", &[number as i64]);
            replica.update(&names, Change::Seal(number));
        }
        replica.update(&names, sent(names[0], 1));
        replica.update(&names, sent(names[2], 0));
        // During a rollout, a leader with the old file can follow one with the new.
        for (list, expected) in [(original, &[1, 3, 2][..]), (edited, expected), (original, &[1, 3, 2])] {
            let after = entries(list);
            let keys = Vec::from_iter(after.iter().map(|to| to.key.as_str()));
            replica.update(&keys, Change::ElapsedMs(0));
            let unsent = Vec::from_iter(keys.iter().map(|key| replica.queue().unsent(key).count()));
            assert_eq!(unsent, expected, "{edited}: {list}");
        }
    }
}

#[test]
fn entries_with_one_url_get_different_names_and_show_no_secret() {
    let text = "remote_write:\n- {url: 'http://u:hunter2@a'}\n- {url: 'http://a'}";
    let section = Scraping::from_yaml(text).unwrap().remote_write;
    assert_ne!(section.destinations[0].name, section.destinations[1].name);
    assert!(!format!("{section:?}{}", section.summary()).contains("hunter2"));
}

#[test]
fn damaged_updates_and_spills_never_panic() {
    let mut replica = Replica::new();
    replica.write(RowKind::OwnSamples, "histogram", &[1, 2]);
    let spill = with_labels(replica.queue().parcels, &replica.1, TENANT).unwrap();
    let damaged = |bytes: Vec<u8>| {
        (0..8 * bytes.len()).map(move |bit| {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            bytes
        })
    };
    let (to, mut errors) = (destination("mirror: true"), 0);
    for spill in damaged(spill.encode_to_vec()).filter_map(|bytes| Spill::decode(&bytes[..]).ok()) {
        let encode = |parcel| {
            Encoder::new(&to)
                .encode(parcel, LabelSource::Spill(&spill.labels), 0)
                .map(|requests| bodies(&requests.rounds, false))
        };
        errors += spill.parcels.iter().map(encode).filter(Result::is_err).count();
    }
    assert!(errors > 0);
    for (first, end) in [(0, 1), (2, 0), (0, 1 << 63), (1 << 63, 1 << 63)] {
        let span = Span { first, end };
        for change in [Change::Seal(end), Change::Spilled(span), sent("a", end), Change::Dropped(span)] {
            replica.write(RowKind::OwnSamples, &format!("{change:?}"), &[3]);
            replica.update(&["a"], change);
        }
    }
}
