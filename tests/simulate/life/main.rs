//! A model test of a cluster's life. Whole nodes and the real commands run on simulated machines, through random
//! sequences of all that an operator does. After each step, every view is compared with a model.
//!
//! *Terms:* a *script* is a seed, which draws the settings, and steps: `7 write:12 delete:3! undo:0`. A step names an
//! operation and the seed of its choices. With `!`, a *mishap* strikes during it: a crash, or an outage of the bucket.
//!
//! *Flow:* each life runs in a process of its own, and ends at its first fault. The script is then shrunk.
//! `docs/internals/testing.md` has the variables.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "test code, helpers included")]
// For the settings in `json!`.
#![recursion_limit = "256"]

mod bucket;
mod life;
mod machine;
mod model;
mod nodes;
mod operations;
mod receivers;
mod scheduler;
mod views;
mod wire;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use metrolith::env::{Rng, SeededRng, rng};
use parking_lot::Mutex;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use life::Life;
use machine::{START_MS, World};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const STEPS_PER_LIFE: u64 = 40;

/// Replaces libc's `getrandom`. Hash seeds, which the standard library asks for with flags, are constant, because
/// threads ask in any order. Ids must differ.
#[unsafe(no_mangle)]
#[allow(unsafe_code, reason = "the standard library calls this weak C symbol, which is meant to be replaced")]
extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: u32) -> isize {
    static BYTES: LazyLock<SeededRng> = LazyLock::new(|| SeededRng::new(0));
    for at in 0..length {
        // SAFETY: the caller owns `length` bytes at `buffer`.
        unsafe { buffer.add(at).write(if flags == 0 { BYTES.next_u64() as u8 } else { 0x5A }) };
    }
    length as isize
}

fn variable(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().unwrap())
}

struct LogPrefix(&'static World);

impl FormatTime for LogPrefix {
    fn format_time(&self, out: &mut Writer<'_>) -> std::fmt::Result {
        write!(out, "{:>10.3} {}", wire::seconds(self.0.now() - START_MS), self.0.running.lock())
    }
}

/// A directory for the nodes' files. In memory if possible, where a sync costs nothing.
fn new_home() -> PathBuf {
    let root = Some(PathBuf::from("/dev/shm")).filter(|dir| dir.is_dir()).unwrap_or_else(std::env::temp_dir);
    let home = root.join(format!("metrolith-life-{:08}", std::process::id()));
    std::fs::create_dir(&home).unwrap();
    home
}

/// A script without steps takes those of its seed.
fn live(script: &str) {
    let (seed, given) = script.split_once(' ').unwrap_or((script, ""));
    let (seed, home) = (seed.parse().unwrap(), new_home());
    let (world, doomed) = (World::new(seed), home.clone());
    // The panic of a node's task is a fault too.
    std::panic::set_hook(Box::new(move |panic| {
        println!(
            "fault {} ({})",
            panic.payload_as_str().unwrap_or_default().replace('\n', " "),
            panic.location().unwrap()
        );
        std::fs::remove_dir_all(&doomed).unwrap();
        std::process::exit(1);
    }));
    // Without a subscriber, every span and event would be offered to the crate `log`, which takes longer.
    let targets = std::env::var("RUST_LOG").unwrap_or_else(|_| "off".into());
    let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_timer(LogPrefix(world));
    tracing_subscriber::registry().with(lines).with(targets.parse::<Targets>().unwrap()).init();
    rng::seed_thread(seed);
    // Paths must be the same in each run: that of a rule file decides when its groups are due.
    std::env::set_current_dir(&home).unwrap();
    let alias = Some(PathBuf::from("/proc/self/cwd")).filter(|alias| alias.is_dir());
    let mut life = Life::begin(world, seed, alias.unwrap_or_else(|| home.clone()));
    let (drawn, length) = match given {
        "" => (Some(operations::steps_of(seed)), variable("METROLITH_LIFE_LENGTH").unwrap_or(STEPS_PER_LIFE) as usize),
        _ => (None, usize::MAX),
    };
    let steps = given.split_whitespace().map(str::to_owned).chain(drawn.into_iter().flatten());
    steps.filter(|step| life.step(step)).take(length).for_each(drop);
    life.end();
    println!("ended after {} rounds and {} ms", life.scheduler.rounds, life.now() - START_MS);
    std::fs::remove_dir_all(&home).unwrap();
    // Dropping a runtime would wait for its threads, which wait for their turn.
    std::mem::forget(life);
}

/// Runs the script in `METROLITH_LIFE`, if any, and prints what happens.
#[test]
fn one_life() {
    let Ok(script) = std::env::var("METROLITH_LIFE") else { return };
    std::thread::Builder::new()
        .stack_size(scheduler::STACK_BYTES)
        .spawn(move || live(&script))
        .unwrap()
        .join()
        .unwrap();
}

struct Outcome {
    /// The seed, and the steps that applied.
    script: Vec<String>,
    fault: Option<String>,
}

impl Outcome {
    fn of(script: &str, length: u64) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "one_life", "--nocapture"]).env_clear();
        // Or glibc returns the memory of each zstd context to the system.
        command.envs(["MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_"].map(|name| (name, "30000000")));
        let output =
            command.env("METROLITH_LIFE", script).env("METROLITH_LIFE_LENGTH", length.to_string()).output().unwrap();
        let mut script = Vec::from_iter(script.split(' ').take(1).map(str::to_owned));
        let mut fault = (!output.status.success()).then(|| output.status.to_string());
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            match line.split_once(' ') {
                Some(("step", step)) => script.extend(step.split(' ').take(1).map(str::to_owned)),
                Some(("skipped", _)) => drop(script.pop()),
                Some(("fault", text)) => fault = Some(text.to_owned()),
                _ => {}
            }
        }
        Self { script, fault }
    }

    /// A fault's details follow its first colon.
    fn kind(&self) -> Option<&str> {
        self.fault.as_deref()?.split(':').next()
    }

    /// Leaves out ever smaller runs of steps, and then mishaps, as long as the same kind of fault remains.
    fn shrink(&mut self) {
        let mut size = self.script.len() / 2;
        while size > 0 {
            let mut end = self.script.len();
            while end > 1 {
                let start = end.saturating_sub(size).max(1);
                self.try_instead(&[&self.script[..start], &self.script[end..]].concat());
                end = start.min(self.script.len());
            }
            size /= 2;
        }
        for at in 1..self.script.len() {
            let mut calmer = self.script.clone();
            if calmer.get_mut(at).and_then(String::pop) == Some('!') {
                self.try_instead(&calmer);
            }
        }
    }

    fn try_instead(&mut self, script: &[String]) {
        let other = Self::of(&script.join(" "), 0);
        if other.kind() == self.kind() {
            *self = other;
        }
    }

    fn assert_faultless(&mut self) {
        if let Some(fault) = &self.fault {
            println!("{fault}\nshrinking '{}'", self.script.join(" "));
            self.shrink();
            panic!("{}\nmake life SCRIPT='{}'", self.fault.take().unwrap(), self.script.join(" "));
        }
    }
}

#[test]
fn a_few_lives_match_the_model() {
    (1..=2).for_each(|seed| Outcome::of(&seed.to_string(), 12).assert_faultless());
}

/// The restore cuts the log that tells of the delete.
#[test]
fn a_recovery_soon_after_a_restore_keeps_unflushed_samples() {
    Outcome::of("6 write:1 delete:4 tidy:1 backup:1 lose_bucket:3 write:9 recover:2", 0).assert_faultless();
}

/// The shards are younger than the delete, so they cannot tell that they have missed none.
#[test]
#[ignore = "make test-long"]
fn a_recovery_a_day_after_a_restore_keeps_unflushed_samples() {
    Outcome::of("6 write:1 delete:4 tidy:1 reshard:1 backup:1 lose_bucket:3 write:9 late_recover:2", 0)
        .assert_faultless();
}

/// The cluster reuses the number of the commit that the repair has deleted.
#[test]
fn a_read_only_node_is_right_after_a_table_repair() {
    Outcome::of("1018 write:67 foreign_commit:5458 write:67 flush:1", 0).assert_faultless();
}

#[test]
#[ignore = "make test-long"]
fn the_last_node_is_ready_beside_the_entry_of_a_replaced_disk() {
    Outcome::of("22 replace_disk:5254 shrink:2768 crash:1", 0).assert_faultless();
}

/// A node starts on the copy of a predecessor's backup before the cluster has claimed it.
#[test]
#[ignore = "make test-long"]
fn a_restore_into_the_emptied_bucket_revives_no_rule() {
    Outcome::of("94 configure:7176 backup:8209 take_over:3329 configure:3426 lose_bucket:3262!", 0).assert_faultless();
}

/// The operator first tries the backup from after the delete, which has the same blocks.
#[test]
#[ignore = "make test-long"]
fn an_earlier_backup_brings_back_what_a_later_one_hides() {
    Outcome::of("1000 write:2055 backup:3224 delete:4691 backup:3224 restore_tenant:10 restore_tenant:5", 0)
        .assert_faultless();
}

/// The old shards apply a delete of the new epoch, and then take a write in its range.
#[test]
fn a_take_over_during_a_reshard_repeats_no_delete() {
    Outcome::of("322 write:2598 reshard:3348 delete_tenant:1797 write:6117 take_over:2 import_directories:1", 0)
        .assert_faultless();
}

/// The export is less than a sixteenth of the block that has its samples already.
#[test]
fn sql_counts_a_few_imported_samples_once() {
    Outcome::of("1001 write:996 export:1 write:58 write:222 tidy:1 import_export:1 tidy:1", 0).assert_faultless();
}

#[test]
fn an_imported_export_has_its_exemplars() {
    Outcome::of("3 write:8290 export:1547 import_export:9956", 0).assert_faultless();
}

#[test]
fn a_killed_export_is_repeated_as_its_error_says() {
    Outcome::of("148 write:9056 export:688!", 0).assert_faultless();
}

/// The archive has not seen the delete.
#[test]
fn a_take_over_revives_no_deleted_metadata() {
    Outcome::of("1000 write:1 configure:1 flush:1 delete_tenant:1 take_over:1", 0).assert_faultless();
}

#[test]
fn a_log_repair_and_a_backfill_harm_no_sample() {
    Outcome::of("1001 write:58 backfill:1 repair_log:1 tidy:1", 0).assert_faultless();
}

/// The undo of the delete brings back rollups of hours whose other samples have expired.
#[test]
fn undoing_a_delete_and_then_a_later_retention_brings_back_each_sample_once() {
    Outcome::of("612 write:9845 tidy:1 delete:6552 retention:4269 undo:1 tidy:1", 0).assert_faultless();
}

/// The second retention leaves the rollups of the second values.
#[test]
fn a_value_that_was_written_between_two_retentions_wins_after_their_undo() {
    Outcome::of("1023 write:805 tidy:1 retention:8358 write:805 tidy:1 retention:3249 tidy:1", 0).assert_faultless();
}

/// The flush reaches a new leader that has not applied the last write yet. The first steps only set up that timing.
#[test]
fn a_backup_during_a_failover_has_the_last_write() {
    let before = "1061 write:4128 configure:6974 crash:7932! write:4515 backfill:7872 tidy:267 configure:5095";
    Outcome::of(&format!("{before} backfill:343 write:9696! write:9863 backup:4015!"), 0).assert_faultless();
}

/// A head of an ended epoch has a value, and an import brings another for its timestamp.
#[test]
#[ignore = "make test-long"]
fn undoing_a_delete_brings_back_the_value_that_had_won() {
    let before =
        "69 write:7707 configure:2322 foreign_commit:6098 repair_log:9865 mirror:9171 outgrow:1602 flush:7452!";
    let conflict =
        "write:3156 write:1913! take_over:2715 write:4660 repair_log:7212! write:2567 import_directories:5523";
    Outcome::of(&format!("{before} {conflict} delete:6273 write:4065! undo:2327"), 0).assert_faultless();
}

/// The tenant gains a shard between the two writes.
#[test]
fn a_second_value_after_a_split_loses() {
    let first = "268 write:9568 configure:3398 replace_disk:334 mirror:8459! write:2711! backfill:1191 write:2752";
    Outcome::of(&format!("{first} write:3683! backfill:5431 write:7650 tidy:1"), 0).assert_faultless();
}

/// The tenant gains shards while the node is down.
#[test]
fn a_growing_tenant_does_not_wait_for_a_lost_disk() {
    Outcome::of("442 write:9568 configure:1774 write:7086 write:3558 mirror:2666 replace_disk:1835", 0)
        .assert_faultless();
}

/// Two lives, or `METROLITH_SEEDS` of them on all CPUs.
#[test]
fn growing_lives_refuse_no_active_series_and_keep_their_limits() {
    let first = variable("METROLITH_FIRST_SEED").unwrap_or(1);
    let (next, end) = (AtomicU64::new(first), first + variable("METROLITH_SEEDS").unwrap_or(2));
    on_all_cpus(|| {
        for seed in std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)).take_while(|seed| *seed < end) {
            // A fourth node lacks some shards.
            let before = ["", "", "grow:1 "][seed as usize % 3];
            Outcome::of(&format!("{seed} {before}explode:{seed}!"), 0).assert_faultless();
        }
    });
}

#[test]
fn limits_hold_when_nodes_crash_during_a_reshard() {
    for script in ["289 explode:289!", "557 grow:1 explode:557!", "569 grow:1 explode:569!"] {
        Outcome::of(script, 0).assert_faultless();
    }
}

fn on_all_cpus(work: impl Fn() + Sync) {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(&work))));
}

/// Shrinks the script in `METROLITH_LIFE_SHRINK`, if any.
#[test]
fn one_life_shrunk() {
    let Ok(script) = std::env::var("METROLITH_LIFE_SHRINK") else { return };
    Outcome::of(&script, STEPS_PER_LIFE).assert_faultless();
}

/// Takes `METROLITH_LIFE_STEPS` steps, if any, on all CPUs.
#[test]
fn many_lives() {
    let Some(steps) = variable("METROLITH_LIFE_STEPS") else { return };
    let first = variable("METROLITH_FIRST_SEED").unwrap_or(1);
    let (next, end, counts) =
        (AtomicU64::new(first), first + steps.div_ceil(STEPS_PER_LIFE), Mutex::new(BTreeMap::new()));
    let work = || {
        for seed in std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)).take_while(|seed| *seed < end) {
            let mut outcome = Outcome::of(&seed.to_string(), STEPS_PER_LIFE);
            if outcome.fault.is_some() {
                next.store(end, Ordering::Relaxed);
            }
            outcome.assert_faultless();
            for (name, _) in outcome.script.iter().filter_map(|step| step.split_once(':')) {
                *counts.lock().entry(name.to_owned()).or_insert(0) += 1;
            }
        }
    };
    on_all_cpus(work);
    println!("no fault in seeds {first} to {}: {:?}", end - 1, counts.lock());
}
