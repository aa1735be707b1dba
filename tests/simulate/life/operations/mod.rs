//! The steps of a life. Each does what the manual says, and tells the model what the manual promises.

mod cluster;
mod data;
mod disasters;
mod explosion;
mod growth;
mod repairs;

use crate::life::{Dice, Life};
use crate::model::{Key, Reason, State};

/// Returns `None`, before it changes anything, if it does not apply now.
type Operation = fn(&mut Life) -> Option<()>;

/// With how often they are drawn.
pub(crate) const ALL: &[(&str, usize, Operation)] = &[
    ("write", 14, data::write),
    ("rewrite", 6, data::rewrite),
    ("years", 5, data::years),
    ("configure", 5, data::configure),
    ("flush", 4, data::flush),
    ("compact", 5, data::compact),
    ("tidy", 6, data::tidy),
    ("delete", 9, data::delete),
    ("delete_tenant", 2, data::delete_tenant),
    ("undo", 9, data::undo),
    ("retention", 4, data::retention),
    ("unexpire", 6, data::unexpire),
    ("export", 2, data::export),
    ("import_export", 3, data::import_export),
    ("incident", 3, cluster::incident),
    ("mirror", 2, cluster::mirror),
    ("reshard", 3, cluster::reshard),
    ("outgrow", 3, growth::outgrow),
    ("grow", 1, cluster::grow),
    ("shrink", 2, cluster::shrink),
    ("activate", 1, cluster::activate),
    ("replication", 2, cluster::replication),
    ("crash", 3, cluster::crash),
    ("restart", 2, cluster::restart),
    ("replace_disk", 2, cluster::replace_disk),
    ("lose_node", 2, cluster::lose_node),
    ("day", 2, cluster::day),
    ("backup", 6, disasters::backup),
    ("restore_tenant", 5, disasters::restore_tenant),
    ("tight_restore", 1, disasters::tight_restore),
    ("restore_all", 2, disasters::restore_all),
    ("drill", 2, disasters::drill),
    ("lose_bucket", 2, disasters::lose_bucket),
    ("lose_file", 2, disasters::lose_file),
    ("foreign_commit", 1, disasters::foreign_commit),
    ("verify", 2, disasters::verify),
    ("lose_shards", 5, disasters::lose_shards),
    ("take_over", 3, disasters::take_over),
    ("recover", 5, disasters::recover),
    ("import_directories", 5, disasters::import_directories),
    ("repair_log", 2, repairs::repair_log),
    ("backfill", 3, repairs::backfill),
];

/// Only scripts name these.
const NEVER_DRAWN: &[(&str, usize, Operation)] =
    &[("late_recover", 0, disasters::late_recover), ("explode", 0, explosion::explode)];

pub(crate) fn named(name: &str) -> Operation {
    ALL.iter().chain(NEVER_DRAWN).find(|(known, ..)| *known == name).expect("no such operation").2
}

/// The endless steps of a seed. It leaves out some of the rarer operations, so that the others meet more often.
pub(crate) fn steps_of(seed: u64) -> impl Iterator<Item = String> {
    let dice = Dice::new(!seed);
    let drawn = ALL.iter().filter(|(_, weight, _)| *weight > 5 || dice.percent(60));
    let (names, mishaps) =
        (Vec::from_iter(drawn.flat_map(|(name, weight, _)| vec![*name; *weight])), dice.among(&[0, 20, 50]));
    (0..).map(move |step| {
        let name = ["write", "configure"].get(step).copied().unwrap_or_else(|| dice.among(&names));
        format!("{name}:{}{}", dice.below(10_000), if dice.percent(mishaps) { "!" } else { "" })
    })
}

#[derive(Clone)]
struct Delete {
    reason: Reason,
    tenant: &'static str,
    /// Several, if the request had to be repeated.
    versions: Vec<u64>,
    /// The samples that it has spared in the first and the last hour of its series. They share its rollups.
    spared: Vec<Key>,
}

#[derive(Clone)]
struct Backup {
    /// The value of `--at`.
    time: String,
    cluster: String,
    bucket: String,
    state: State,
    /// Whether the cluster descends from it.
    is_past: bool,
}

/// What the operator remembers for later steps.
#[derive(Default)]
pub(crate) struct Notes {
    deletes: Vec<Delete>,
    last_deleted: Vec<Key>,
    backups: Vec<Backup>,
    last_backup_ms: i64,
    exports: Vec<(String, State)>,
    /// The stopped nodes of former clusters.
    directories: Vec<(Reason, Vec<usize>)>,
    /// The metadata that shards of ended epochs may still have. Deletes no longer reach those.
    handed_over: State,
    days_passed: i64,
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}
