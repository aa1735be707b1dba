//! Many seeds of the simulated cluster, each in a process of its own.
//!
//! - `METROLITH_SEED=K` runs one seed and prints its trace; `RUST_LOG=metrolith=debug` adds the nodes' logs.
//! - `METROLITH_SEEDS=N` runs N seeds, starting at `METROLITH_FIRST_SEED`, and the seeds that once failed.
//!   `make verify` sets it.
//! - `METROLITH_SIM_SECONDS` sets the length of the fault phase.
//! - `METROLITH_SIM_CONDITIONS` overrides the round trips, bandwidth and fsync time of the seeds
//!   (`docs/internals/testing.md`).
//!
//! `cargo test` runs three seeds. The other tests are slow without optimisation, so `make verify` and CI run them.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "test code, helpers included")]
// The future of a scenario nests those of a whole node.
#![recursion_limit = "256"]

mod scenarios;

use std::process::{Command, Stdio};
use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};

use metrolith::testkit::sim::{Options, Planted, peak_table_sizes, run, without_a_shard, without_meta};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

// With the system allocator, a third of the run time is spent on allocation.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The default number of seeds.
const SEEDS: u64 = 20;
/// The default length of the fault phase.
const SECONDS: u64 = 5;

/// Replaces libc's `getrandom` with constant output, which makes the standard library's hash seeds deterministic. tokio
/// derives its own randomness (which waiting task wakes first) from those seeds, and can otherwise be seeded only with
/// a compiler flag.
#[unsafe(no_mangle)]
#[allow(unsafe_code, reason = "the standard library calls this weak C symbol, which is meant to be replaced")]
extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    if !buffer.is_null() && length > 0 {
        // SAFETY: the caller owns `length` bytes at `buffer`.
        unsafe { std::ptr::write_bytes(buffer, 0x5A, length) };
    }
    length as isize
}

fn number<T: FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok()?.parse().ok()
}

fn seconds() -> u64 {
    number("METROLITH_SIM_SECONDS").unwrap_or(SECONDS)
}

fn simulate<T>(scenario: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let outcome = runtime.block_on(scenario);
    // Leak the runtime: tokio would drop pending tasks in an unspecified order, and the result is already complete.
    std::mem::forget(runtime);
    outcome
}

/// The result of one seed, parsed from its process's output.
#[derive(Debug, PartialEq, Eq)]
struct Verdict {
    seed: u64,
    trace: String,
    acked: u64,
    blocks: u64,
    violations: Vec<String>,
}

/// Runs a seed in a process of its own.
fn run_in_subprocess(seed: u64, seconds: u64, planted: &str) -> Verdict {
    let out = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "one_seed", "--nocapture"])
        .env("METROLITH_SEED", seed.to_string())
        .env("METROLITH_SIM_SECONDS", seconds.to_string())
        .env("METROLITH_SIM_PLANTED", planted)
        .env("METROLITH_SIM_QUIET", "1")
        .stderr(Stdio::piped())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    let lines = |prefix: &str| text.lines().filter_map(|l| l.strip_prefix(prefix)).map(str::to_owned).collect();
    let trace: Vec<String> = lines("trace ");
    let number = |prefix| lines(prefix).concat().parse().unwrap_or(0);
    let mut violations: Vec<String> = lines("violated ");
    let stderr = String::from_utf8_lossy(&out.stderr);
    // Count panics as violations: other nodes take over a panicked task's work, so the invariants may still hold.
    violations.extend(stderr.lines().filter(|line| line.contains("panicked at")).map(str::to_owned));
    if trace.is_empty() {
        violations.push(format!("crashed: {}", stderr.lines().take(6).collect::<Vec<_>>().join(" | ")));
    }
    let (acked, blocks) = (number("acked "), number("blocks "));
    Verdict { seed, trace: trace.concat(), acked, blocks, violations }
}

/// Runs `(seed, seconds)` pairs on all CPUs and returns the verdicts in seed order.
fn run_seeds(seeds: &[(u64, u64)], planted: &str) -> Vec<Verdict> {
    let (next, verdicts) = (AtomicU64::new(0), parking_lot::Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some((seed, seconds)) = seeds.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                    let verdict = run_in_subprocess(*seed, *seconds, planted);
                    verdicts.lock().push(verdict);
                }
            });
        }
    });
    let mut verdicts = verdicts.into_inner();
    verdicts.sort_by_key(|v| v.seed);
    verdicts
}

/// Returns the seeds that failed in the past, with their durations in seconds.
fn regression_seeds() -> Vec<(u64, u64)> {
    let text = std::fs::read_to_string("../../chaos/seeds.txt").unwrap();
    let lines = text.lines().map(|l| l.split('#').next().unwrap().trim()).filter(|l| !l.is_empty());
    lines.map(|l| l.split_once(' ').unwrap()).map(|(a, b)| (a.parse().unwrap(), b.parse().unwrap())).collect()
}

/// Runs one seed in this process; does nothing without `METROLITH_SEED`.
#[test]
fn one_seed() {
    let Some(seed) = number("METROLITH_SEED") else { return };
    let planted = std::env::var("METROLITH_SIM_PLANTED").unwrap_or_default();
    let find = || Planted::ALL.iter().find(|(name, _)| *name == planted).expect("METROLITH_SIM_PLANTED is unknown").1;
    let planted = (!planted.is_empty()).then(find);
    let quiet = std::env::var_os("METROLITH_SIM_QUIET").is_some();
    if let Ok(targets) = std::env::var("RUST_LOG") {
        // Avoid `EnvFilter`: creating its hash maps would change the hash seeds of all later maps, and so the trace.
        let targets: Targets = targets.parse().unwrap();
        tracing_subscriber::registry().with(tracing_subscriber::fmt::layer().without_time()).with(targets).init();
    }
    let outcome = simulate(run(Options { seed, seconds: seconds(), planted, print: !quiet }));
    println!("\ntrace {:016x}\nacked {}\nreads {}", outcome.trace, outcome.acked, outcome.reads);
    println!("blocks {}", outcome.blocks);
    println!("faults {:?}", outcome.faults);
    outcome.violations.iter().for_each(|(invariant, details)| println!("violated {invariant}: {details}"));
    assert!(quiet || outcome.violations.is_empty());
}

#[test]
#[ignore = "make simulations"]
fn invariants_hold_for_every_seed() {
    if number::<u64>("METROLITH_SEED").is_some() {
        return;
    }
    let first: u64 = number("METROLITH_FIRST_SEED").unwrap_or(1);
    let requested = (first..first + number("METROLITH_SEEDS").unwrap_or(SEEDS)).map(|seed| (seed, seconds()));
    // The regression seeds go first, because they take longest: half an hour in the unoptimised build of `cargo test`.
    let regressions = if number::<u64>("METROLITH_SEEDS").is_some() { regression_seeds() } else { Vec::new() };
    let verdicts = run_seeds(&regressions.into_iter().chain(requested).collect::<Vec<_>>(), "");
    let (acked, blocks) = verdicts.iter().fold((0, 0), |(acked, blocks), v| (acked + v.acked, blocks + v.blocks));
    println!("{} seeds, {acked} samples acknowledged, {blocks} blocks written", verdicts.len());
    let failed: Vec<String> = verdicts
        .iter()
        .filter(|v| !v.violations.is_empty())
        .map(|v| format!("METROLITH_SEED={} {}", v.seed, v.violations.join("\n    ")))
        .collect();
    assert!(failed.is_empty(), "{} seeds failed\n{}", failed.len(), failed.join("\n"));
    assert!(acked > 0 && blocks > 0, "nothing was written or flushed, so the run proves nothing");
}

/// For `make check`. Seed 3 flushes, and seed 4 evaluates rules.
#[test]
fn invariants_hold_for_three_seeds() {
    let verdicts = run_seeds(&[3, 4, 5].map(|seed| (seed, SECONDS)), "");
    assert!(verdicts.iter().all(|verdict| verdict.violations.is_empty() && verdict.acked > 0), "{verdicts:?}");
}

#[test]
#[ignore = "make simulations"]
fn writes_and_reads_continue_while_meta_is_unavailable() {
    if number::<u64>("METROLITH_SEED").is_some() {
        return;
    }
    let outcome = simulate(without_meta(1));
    assert!(outcome.violations.is_empty() && outcome.acked > 0, "{outcome:?}");
}

#[test]
#[ignore = "make simulations"]
fn rules_resume_after_a_shard_had_no_quorum_for_five_minutes() {
    if number::<u64>("METROLITH_SEED").is_some() {
        return;
    }
    let outcome = simulate(without_a_shard(1));
    assert!(outcome.violations.is_empty() && outcome.acked > 0, "{outcome:?}");
}

#[test]
#[ignore = "make simulations"]
fn retention_bounds_the_size_of_the_bucket() {
    if number::<u64>("METROLITH_SEED").is_some() {
        return;
    }
    let (outcome, peaks) = simulate(peak_table_sizes(10));
    assert!(outcome.violations.is_empty(), "{outcome:?}");
    // The table grows for four days, because deletion waits for tombstones to expire, for `gc_age` and for two Delta
    // checkpoints. Its catalog is then trimmed every second day, so compare the peaks of two-day periods.
    let (earlier, later) = (peaks[4].max(peaks[5]), peaks[8].max(peaks[9]));
    assert!(earlier > 0 && later < earlier + earlier / 4, "peak size of the table by day: {peaks:?}");
}

#[test]
#[ignore = "make simulations"]
fn a_seed_is_deterministic() {
    for seed in [3, 4] {
        let (first, second) = (run_in_subprocess(seed, 5, ""), run_in_subprocess(seed, 5, ""));
        assert_eq!(first, second);
        assert_ne!(first.trace, run_in_subprocess(seed + 2, 5, "").trace);
    }
}

/// Runs seeds until one of `invariants` detects a planted bug. A well-chosen `first_seed` saves time.
fn assert_detected(planted: &str, first_seed: u64, invariants: &[&str]) {
    assert_detected_in(SECONDS, planted, first_seed, invariants);
}

/// Like `assert_detected`, with a fault phase of `seconds`.
fn assert_detected_in(seconds: u64, planted: &str, first_seed: u64, invariants: &[&str]) {
    let seeds: Vec<_> = (first_seed..first_seed + 40).map(|seed| (seed, seconds)).collect();
    // The first seed usually suffices, so it runs alone.
    for batch in std::iter::once(&seeds[..1]).chain(seeds[1..].chunks(2)) {
        let verdicts = run_seeds(batch, planted);
        let detects = |v: &&Verdict| v.violations.iter().any(|text| invariants.iter().any(|i| text.starts_with(i)));
        if let Some(verdict) = verdicts.iter().find(detects) {
            println!("{planted} was detected by seed {}", verdict.seed);
            return;
        }
    }
    panic!("{planted} was not detected");
}

#[test]
#[ignore = "make simulations"]
fn an_ack_before_the_sync_is_detected() {
    let verdicts = run_seeds(&Vec::from_iter((1..=30).map(|seed| (seed, SECONDS))), "ack-before-sync");
    let is_loss =
        |text: &String| text.starts_with("catalog_and_heads_cover_once") || text.starts_with("reads_see_acks");
    let detections = verdicts.iter().filter(|verdict| verdict.violations.iter().any(is_loss)).count();
    assert!(5 * detections >= verdicts.len(), "{verdicts:?}");
}

#[test]
#[ignore = "make simulations"]
fn a_skipped_read_index_is_detected() {
    assert_detected("skipped-read-index", 2, &["reads_see_acks"]);
}

#[test]
#[ignore = "make simulations"]
fn an_unsynced_vote_is_detected() {
    assert_detected("vote-not-synced", 10, &["promises_are_kept", "leaders_are_elected"]);
}

#[test]
#[ignore = "make simulations"]
fn a_commit_before_its_upload_is_detected() {
    assert_detected("commit-before-upload", 2, &["catalog_and_heads_cover_once"]);
}

#[test]
#[ignore = "make simulations"]
fn a_duplicate_flush_by_a_new_leader_is_detected() {
    assert_detected("duplicate-flush", 3, &["catalog_and_heads_cover_once"]);
}

#[test]
#[ignore = "make simulations"]
fn rule_results_written_before_their_decision_are_detected() {
    assert_detected("written-before-decided", 4, &["only_decided"]);
}

#[test]
#[ignore = "make simulations"]
fn a_decision_not_rewritten_by_a_new_owner_is_detected() {
    assert_detected("not-written-again", 8, &["all_decided"]);
}

#[test]
#[ignore = "make simulations"]
fn slots_scheduled_by_the_local_clock_are_detected() {
    assert_detected("slots-by-own-clock", 14, &["slots_are_not_early", "rules_make_progress"]);
}

#[test]
#[ignore = "make simulations"]
fn expiry_by_a_single_nodes_clock_is_detected() {
    assert_detected_in(60, "expired-by-one-clock", 39, &["samples_are_kept"]);
}

#[test]
#[ignore = "make simulations"]
fn a_live_series_marked_stale_is_detected() {
    assert_detected("living-series-ended", 2, &["stale_once"]);
}

#[test]
#[ignore = "make simulations"]
fn a_delete_that_skips_the_heads_is_detected() {
    assert_detected("delete-skips-heads", 6, &["deleted_samples_stay_gone"]);
}
