//! Tests of `meta.json` and of the choice of blocks.
//!
//! *Invariants:* every case of the table runs with its candidates in both orders.
//!
//! *Not here:* reading blocks (the parent module).

use super::fixture::labels;
use crate::tsdb::{BlockMeta, Candidate, is_block_name, select};
use metrolith_model::TimeRange;

const ULID: &str = "01DXXFZDYD1MQW6079WK0K6EDQ";

fn parse(rest: &str) -> Result<BlockMeta, String> {
    let json = format!("\u{feff}{{\"ulid\":\"{ULID}\",\"minTime\":10,{rest}}}");
    BlockMeta::parse("b/meta.json", json.as_bytes()).map_err(|error| error.to_string())
}

#[test]
fn parses_meta_json() {
    let full = r#""version":1,"maxTime":20,"stats":{"numSeries":2,"numSamples":3},
        "compaction":{"level":4,"sources":["s"],"parents":[{"ulid":"p"}],"deletable":true},
        "thanos":{"labels":{"dc":"x","__compactor_shard_id__":"2_of_4"},"downsample":{"resolution":5}}"#;
    let want = BlockMeta {
        ulid: ULID.into(),
        range: TimeRange::new(10, 19),
        series: 2,
        samples: 3,
        external_labels: labels("dc=x"),
        resolution_ms: 5,
        parents: vec!["p".into()],
        sources: vec!["s".into()],
        level: 4,
        is_deletable: true,
        shard: Some((1, 4)),
    };
    assert_eq!(parse(full), Ok(want));
    let cortex = r#""version":1,"maxTime":20,
        "thanos":{"labels":null,"extensions":{"partition_info":{"partition_count":2,"partition_id":1}}}"#;
    assert_eq!(parse(cortex).unwrap().shard, Some((1, 2)));
    for (rest, want) in [
        (r#""version":2,"maxTime":20"#, "version 2"),
        (r#""version":1,"maxTime":9"#, "not a time range"),
        (r#""version":1"#, "maxTime"),
        (r#""version":1,"maxTime":20,"thanos":{"labels":{"__compactor_shard_id__":"0_of_4"}}"#, "0_of_4"),
    ] {
        let error = parse(rest).unwrap_err();
        assert!(error.starts_with("b/meta.json: ") && error.contains(want), "{error}");
    }
}

#[test]
fn block_names_are_ulids() {
    assert!(is_block_name(ULID) && is_block_name(&ULID.to_lowercase()));
    for name in ["wal", &format!("{ULID}.tmp-for-deletion"), &ULID.replace('Q', "U"), &ULID.replacen('0', "8", 1)] {
        assert!(!is_block_name(name), "{name}");
    }
}

/// Parses `name start-end` followed by properties and external labels. Block names are single letters.
fn candidate(text: &str) -> Candidate {
    let mut words = text.split(' ');
    let mut meta = parse(r#""version":1,"maxTime":20"#).unwrap();
    meta.ulid = words.next().unwrap().into();
    let (start, end) = words.next().unwrap().split_once('-').unwrap();
    meta.range = TimeRange::new(start.parse().unwrap(), end.parse().unwrap());
    meta.external_labels = labels(text);
    for word in words {
        match word.split_once(':').unwrap_or((word, "")) {
            ("parents", names) => meta.parents = names.chars().map(String::from).collect(),
            ("sources", names) => meta.sources = names.chars().map(String::from).collect(),
            ("half", index) => meta.shard = Some((index.parse().unwrap(), 2)),
            ("deletable", _) => meta.is_deletable = true,
            ("5m", _) => meta.resolution_ms = 300_000,
            _ => {}
        }
    }
    Candidate { meta, is_marked_for_deletion: text.contains("marked") }
}

/// The candidates, the selected blocks, and a part of the reason for each skipped block.
const CASES: &[(&[&str], &str, &[&str])] = &[
    (&["a 5-9", "b 0-6"], "b{} 0-6, a{} 5-9", &[]),
    (&["a 0-9 marked", "b 0-9 deletable", "c 1-0"], "", &["for deletion", "deletable", "empty"]),
    // Compaction.
    (&["a 0-4", "b 0-9 parents:a"], "b{} 0-9", &["superseded by block b"]),
    (&["a 0-4", "b 0-9 parents:a marked"], "a{} 0-4", &["for deletion"]),
    (&["a 0-9", "b 0-9 parents:a", "c 0-9 parents:b"], "c{} 0-9", &["block b", "block c"]),
    (&["a 0-9 parents:b", "b 0-9 parents:a"], "a{} 0-9, b{} 0-9", &[]),
    (&["a 0-4 sources:x", "b 0-9 sources:xy"], "b{} 0-9", &["block b"]),
    (&["a 0-4 sources:wx", "b 0-9 sources:wyz"], "a{} 0-4, b{} 0-9", &[]),
    (&["a 0-4 sources:x", "b 0-9 sources:xy dc=1"], "a{} 0-4, b{dc=\"1\"} 0-9", &[]),
    // Split compaction.
    (&["a 0-9 sources:xy", "b 0-9 sources:xy"], "a{} 0-9, b{} 0-9", &[]),
    (
        &["a 0-4 sources:x half:0", "b 0-4 sources:x half:1", "c 0-9 sources:xy half:0"],
        "b{} 0-4, c{} 0-9",
        &["block c"],
    ),
    (&["a 0-9", "b 0-9 parents:a half:0"], "a{} 0-9, b{} 0-9", &[]),
    (&["a 0-9", "b 0-9 parents:a half:0", "c 0-9 parents:a half:1"], "b{} 0-9, c{} 0-9", &["superseded"]),
    // Replicas.
    (&["a 0-9 replica=2", "b 0-9 replica=1"], "b{} 0-9", &["another replica"]),
    (&["a 2-3 replica=1", "b 6-7 replica=1", "c 0-9 replica=2"], "c{} 0-1 4-5 8-9, a{} 2-3, b{} 6-7", &[]),
    (&["a 0-3 replica=1", "b 2-6 replica=2", "c 0-9 replica=3"], "a{} 0-3, b{} 4-6, c{} 7-9", &[]),
    (&["a 0-9 replica=1 dc=1", "b 0-9 replica=2 dc=2"], "a{dc=\"1\"} 0-9, b{dc=\"2\"} 0-9", &[]),
    // Downsampling.
    (&["a 0-4", "b 5-9", "c 0-9 5m parents:ab"], "a{} 0-4, b{} 5-9", &["raw blocks cover"]),
    (&["a 5-9", "b 0-9 5m"], "a{} 5-9", &["no raw block covers part of its time"]),
    (&["a 0-9 dc=1", "b 0-9 5m"], "a{dc=\"1\"} 0-9", &["no raw block covers its time"]),
];

#[test]
fn selects_each_sample_from_one_place() {
    for (blocks, want, reasons) in CASES {
        let mut candidates: Vec<Candidate> = blocks.iter().map(|text| candidate(text)).collect();
        for _ in 0..2 {
            candidates.reverse();
            let (selected, skipped) = select(&candidates, &["replica".into()]);
            let described = selected.iter().map(|block| {
                let ranges: Vec<_> = block.ranges.iter().map(|r| format!("{}-{}", r.start, r.end)).collect();
                format!("{}{} {}", candidates[block.index].meta.ulid, block.labels, ranges.join(" "))
            });
            assert_eq!(described.collect::<Vec<_>>().join(", "), *want, "{blocks:?}");
            assert_eq!(skipped.len(), reasons.len(), "{blocks:?}");
            assert!(skipped.iter().zip(*reasons).all(|(block, part)| block.reason.contains(part)), "{skipped:?}");
        }
    }
}

#[test]
fn replicas_are_all_taken_unless_their_label_is_named() {
    let (selected, _) = select(&["a 0-9 replica=1", "b 0-9 replica=2"].map(candidate), &[]);
    assert_eq!(
        selected.into_iter().map(|block| block.labels).collect::<Vec<_>>(),
        ["replica=1", "replica=2"].map(labels)
    );
}
