//! Replays the fuzz corpus through each target's checks, on stable Rust and without a fuzzer.

use std::path::{Path, PathBuf};

#[path = "../../fuzz/checks/block.rs"]
pub mod block_checks;
#[path = "../../fuzz/checks/entry.rs"]
pub mod entry_checks;
#[path = "../../fuzz/checks/head.rs"]
pub mod head_checks;
#[path = "../../fuzz/checks/log.rs"]
pub mod log_checks;
#[path = "../../fuzz/checks/peer.rs"]
pub mod peer_checks;
#[path = "../../fuzz/checks/promql.rs"]
pub mod promql_checks;
#[path = "../../fuzz/checks/remote_write.rs"]
pub mod remote_write_checks;
#[path = "../../fuzz/seeds.rs"]
pub mod seeds;

fn corpus() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus")
}

fn replay<T>(target: &str, check: fn(&[u8]) -> T) {
    let dir = corpus().join(target);
    let mut seen = 0;
    for entry in std::fs::read_dir(&dir).unwrap_or_else(|e| panic!("list {}: {e}", dir.display())) {
        let path = entry.unwrap().path();
        // Print the input's name so that it appears above any panic.
        println!("{}", path.display());
        check(&std::fs::read(&path).unwrap());
        seen += 1;
    }
    assert!(seen > 0, "no inputs in {}", dir.display());
}

#[test]
fn block_reader() {
    replay("block_reader", block_checks::block_reader);
}

#[test]
fn client_certificate() {
    replay("client_certificate", metrolith::api::http::read_arbitrary_certificate);
}

#[test]
fn exposition() {
    replay("exposition", metrolith::testkit::parse_arbitrary_exposition);
}

#[test]
fn head_snapshot() {
    replay("head_snapshot", head_checks::head_snapshot);
}

#[test]
fn influx_lines() {
    replay("influx_lines", metrolith::ingest::decode::influx::decode_arbitrary);
}

#[test]
fn alertmanager_entry() {
    replay("alertmanager_entry", metrolith::testkit::apply_arbitrary_alertmanager_entries);
}

#[test]
fn archive_with_any_byte_changed() {
    replay("archive", |data| {
        for (at, byte) in (0..data.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
            metrolith::testkit::read_arbitrary_archive(&[&data[..at], &[byte], &data[at + 1..]].concat());
        }
    });
}

#[test]
fn log_reader() {
    replay("log_reader", log_checks::log_reader);
}

#[test]
fn notification_template() {
    replay("notification_template", metrolith::testkit::notification_template::render_arbitrary);
}

#[test]
fn otlp() {
    replay("otlp", metrolith::ingest::decode::otlp::decode_arbitrary);
}

#[test]
fn peer_messages() {
    replay("peer_messages", peer_checks::peer_messages);
}

#[test]
fn posted_alerts() {
    replay("posted_alerts", metrolith::api::http::decode_arbitrary_alerts);
}

#[test]
fn promql_parser() {
    replay("promql_parser", promql_checks::promql_parser);
}

#[test]
fn remote_write_v1() {
    replay("remote_write_v1", remote_write_checks::remote_write_v1);
}

#[test]
fn remote_write_v2() {
    replay("remote_write_v2", remote_write_checks::remote_write_v2);
}

#[test]
fn sample_dump() {
    replay("sample_dump", metrolith::transfer::dump::decode_arbitrary);
}

#[test]
fn alertmanager_config() {
    replay("alertmanager_config", metrolith::testkit::alertmanager_config::load_arbitrary);
}

#[test]
fn scrape_job() {
    replay("scrape_job", metrolith::testkit::scrape_job::resolve_arbitrary);
}

#[test]
fn tsdb_block() {
    replay("tsdb_block", metrolith::transfer::tsdb::decode_arbitrary);
}

#[test]
fn shard_entry() {
    replay("shard_entry", entry_checks::shard_entry);
}

#[test]
fn trash_with_a_bit_of_any_byte_flipped_or_cut_short() {
    replay("trash", |data| {
        metrolith::testkit::read_arbitrary_trash(data);
        for (at, byte) in data.iter().enumerate() {
            metrolith::testkit::read_arbitrary_trash(&data[..at]);
            // All eight would take too long, because each valid input is encoded as a block.
            let flipped: u8 = byte ^ (1_u8 << (at % 8));
            metrolith::testkit::read_arbitrary_trash(&[&data[..at], &[flipped], &data[at + 1..]].concat());
        }
    });
}

/// Run by hand after a format has changed: `cargo test --test project fuzz_corpus -- --ignored`.
#[test]
#[ignore = "writes the seed inputs of the fuzz targets"]
fn write_seeds() {
    seeds::write(&corpus());
}
