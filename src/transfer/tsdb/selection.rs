//! Decides which TSDB blocks to import, and which times of each.
//!
//! *Terms:* the *parents* of a block were compacted into it, and its *sources* are the uncompacted blocks that it
//! descends from. Its `meta.json` lists both. A block is *superseded* if compaction has copied it into other blocks.
//!
//! *Invariants:*
//! - Every candidate is either selected or skipped, and the order of the candidates does not change which.
//! - A block counts as superseded only if other blocks hold all its series. If that is uncertain, it is imported,
//!   because duplicate samples are merged, whereas missing ones go unnoticed.
//! - Two replicas are never selected for the same time: alternating between their counters would look like resets.
//!   The other one is a *standby*, which only fills gaps (`replicas`).
//!
//! *Not here:* finding blocks and deletion marks (the caller).

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::BlockMeta;
use super::ranges::RangeSet;
use metrolith_model::cold::{ColdSort, CollectTree};
use metrolith_model::time::format_duration_ms;
use metrolith_model::{Labels, TimeRange};

/// A block directory found under the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub meta: BlockMeta,
    pub is_marked_for_deletion: bool,
}

/// A block to import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selected {
    /// The position among the candidates.
    pub index: usize,
    /// The labels to add to every series: the external labels without the replica labels.
    pub labels: Labels,
    /// The only times to import from the block; ascending, disjoint and never empty.
    pub ranges: Vec<TimeRange>,
}

/// A block that is left out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Skipped {
    /// The position among the candidates.
    pub index: usize,
    pub reason: String,
}

/// The result of [`select`], and the skipped data that completes it.
pub struct Selection {
    pub selected: Vec<Selected>,
    pub skipped: Vec<Skipped>,
    /// Blocks with the times that are taken from another replica, each with the positions of the overlapping blocks of
    /// the replicas that are preferred to it.
    pub standbys: Vec<(Selected, Vec<usize>)>,
    /// Downsampled blocks that have history which their replica has in no finer resolution, finest first. Their ranges
    /// are all times that no raw block covers.
    pub downsampled: Vec<Selected>,
}

/// Leaves out marked, deletable, downsampled and superseded blocks. Of blocks that differ only in `replica_labels`,
/// takes those of the replica whose name sorts first, and fills its gaps from the next. Both lists are oldest first.
pub fn select(candidates: &[Candidate], replica_labels: &[String]) -> (Vec<Selected>, Vec<Skipped>) {
    let Selection { selected, skipped, .. } = Selection::new(candidates, replica_labels);
    (selected, skipped)
}

impl Selection {
    pub fn new(candidates: &[Candidate], replica_labels: &[String]) -> Self {
        let (mut raw, mut downsampled, mut skipped) = (Vec::new(), Vec::new(), Vec::new());
        for (index, Candidate { meta, is_marked_for_deletion }) in candidates.iter().enumerate() {
            let mut skip = |reason: &str| skipped.push(Skipped { index, reason: reason.into() });
            if *is_marked_for_deletion {
                skip("marked for deletion");
            } else if meta.is_deletable {
                skip("marked as deletable in its meta.json");
            } else if meta.range.is_empty() {
                skip("its time range is empty");
            } else if meta.resolution_ms != 0 {
                downsampled.push(index);
            } else {
                raw.push(index);
            }
        }
        let metas: Vec<&BlockMeta> = raw.iter().map(|index| &candidates[*index].meta).collect();
        // Replicas are ordered by name, not by the time they cover, so that a later import prefers the same replica even
        // if the bucket has grown.
        let mut replicas: BTreeMap<(Labels, Labels), Vec<usize>> = BTreeMap::new();
        for (&index, successor) in raw.iter().zip(find_superseded(&metas)) {
            match successor {
                Some(ulid) => skipped.push(Skipped { index, reason: format!("superseded by block {ulid}") }),
                None => replicas.entry(split_labels(&candidates[index].meta, replica_labels)).or_default().push(index),
            }
        }
        let (mut selected, mut coverage) = (Vec::new(), HashMap::<Labels, RangeSet>::new());
        let (mut standbys, mut preferred) = (Vec::new(), HashMap::<Labels, Vec<usize>>::new());
        for ((labels, _), blocks) in replicas {
            let covered = coverage.entry(labels.clone()).or_default();
            let preferred = preferred.entry(labels.clone()).or_default();
            for &index in &blocks {
                let ranges = covered.gaps(candidates[index].meta.range);
                let unused = RangeSet::new(ranges.clone()).gaps(candidates[index].meta.range);
                if !unused.is_empty() {
                    let overlaps =
                        |other: &usize| candidates[*other].meta.range.overlaps(&candidates[index].meta.range);
                    let others = preferred.iter().copied().filter(overlaps).collect();
                    standbys.push((Selected { index, labels: labels.clone(), ranges: unused }, others));
                }
                if ranges.is_empty() {
                    skipped.push(Skipped { index, reason: "another replica covers its time".into() });
                } else {
                    selected.push(Selected { index, labels: labels.clone(), ranges });
                }
            }
            // Add the ranges after the loop: overlapping blocks of one replica hold different samples, so all are needed.
            covered.add(blocks.iter().map(|index| candidates[*index].meta.range));
            preferred.extend(blocks);
        }
        let downsampled = select_downsampled(candidates, downsampled, replica_labels, &coverage, &mut skipped);
        let age = |index: usize| (candidates[index].meta.range.start, &candidates[index].meta.ulid);
        selected.cold_sort_by_key(|block| (block.ranges.first().map(|range| range.start), age(block.index)));
        skipped.cold_sort_by_key(|block| age(block.index));
        Self { selected, skipped, standbys, downsampled }
    }
}

/// Adds all `blocks` to `skipped`, because they have no raw samples, and returns those that are needed.
fn select_downsampled(
    candidates: &[Candidate],
    mut blocks: Vec<usize>,
    replica_labels: &[String],
    raw: &HashMap<Labels, RangeSet>,
    skipped: &mut Vec<Skipped>,
) -> Vec<Selected> {
    let meta_of = |index: &usize| &candidates[*index].meta;
    blocks.cold_sort_by_key(|index| {
        (meta_of(index).resolution_ms, &meta_of(index).external_labels, &meta_of(index).ulid)
    });
    let (mut needed, mut finer) = (Vec::new(), HashMap::<&Labels, RangeSet>::new());
    for of_resolution in blocks.chunk_by(|a, b| meta_of(a).resolution_ms == meta_of(b).resolution_ms) {
        for (&index, meta) in of_resolution.iter().map(|index| (index, meta_of(index))) {
            let labels = split_labels(meta, replica_labels).0;
            let (raw, finer) =
                (raw.get(&labels).unwrap_or(RangeSet::EMPTY), finer.entry(&meta.external_labels).or_default());
            let is_needed = raw.gaps(meta.range).into_iter().any(|gap| !finer.covers(gap));
            let state = match is_needed {
                true if raw.overlaps(meta.range) => "no raw block covers part of its time",
                true => "no raw block covers its time",
                false if raw.covers(meta.range) => "raw blocks cover its time",
                false => "finer blocks cover its time",
            };
            let reason = format!("downsampled to {}; {state}", format_duration_ms(meta.resolution_ms));
            skipped.push(Skipped { index, reason });
            needed.extend(is_needed.then(|| Selected { index, labels, ranges: raw.gaps(TimeRange::all()) }));
        }
        of_resolution
            .iter()
            .map(meta_of)
            .for_each(|meta| finer.entry(&meta.external_labels).or_default().add([meta.range]));
    }
    needed
}

/// Splits the external labels into those that the series get and those that name the replica.
fn split_labels(meta: &BlockMeta, replica_labels: &[String]) -> (Labels, Labels) {
    let (replica, others): (Vec<_>, Vec<_>) =
        meta.external_labels.iter().partition(|(name, _)| replica_labels.iter().any(|label| label == name));
    (Labels::from_pairs(others), Labels::from_pairs(replica))
}

/// Returns, for each block that is superseded, the ULID of a block that replaces it.
fn find_superseded<'a>(blocks: &[&'a BlockMeta]) -> Vec<Option<&'a str>> {
    let successors = find_successors(blocks);
    let replacement = |at: usize, is_usable: &dyn Fn(usize) -> bool| {
        let usable = successors[at].iter().filter(|other| is_usable(**other)).map(|other| blocks[*other]);
        find_replacement(blocks[at], usable)
    };
    // A block's data is kept if the block has no replacement, or if its replacements' data is kept. Only such blocks
    // may supersede others; otherwise blocks that name each other as parents would all be skipped.
    let mut is_data_kept: Vec<bool> = (0..blocks.len()).map(|at| replacement(at, &|_| true).is_none()).collect();
    let mut superseded = vec![None; blocks.len()];
    loop {
        let found: Vec<(usize, &str)> = (0..blocks.len())
            .filter(|at| !is_data_kept[*at])
            .filter_map(|at| Some((at, replacement(at, &|other| is_data_kept[other])?)))
            .collect();
        if found.is_empty() {
            return superseded;
        }
        for (at, ulid) in found {
            (is_data_kept[at], superseded[at]) = (true, Some(ulid));
        }
    }
}

/// Returns the successors of each block. A successor either names the block as a parent, or has the same external
/// labels and a strict superset of its sources.
fn find_successors(blocks: &[&BlockMeta]) -> Vec<Vec<usize>> {
    let sources: Vec<BTreeSet<&String>> = blocks.iter().map(|block| block.sources.iter().collect_tree()).collect();
    let (mut by_parent, mut by_source) = (HashMap::<_, Vec<usize>>::new(), HashMap::<_, Vec<usize>>::new());
    for (at, block) in blocks.iter().enumerate() {
        block.parents.iter().for_each(|parent| by_parent.entry(parent).or_default().push(at));
        sources[at].iter().for_each(|source| by_source.entry(*source).or_default().push(at));
    }
    let successors = |(at, block): (usize, &&BlockMeta)| {
        let relatives = sources[at].first().and_then(|source| by_source.get(source)).into_iter().flatten();
        let supersets = relatives.filter(|&&other| {
            sources[at].len() < sources[other].len()
                && block.external_labels == blocks[other].external_labels
                && sources[at].is_subset(&sources[other])
        });
        by_parent.get(&block.ulid).into_iter().flatten().chain(supersets).copied().collect()
    };
    blocks.iter().enumerate().map(successors).collect()
}

/// Returns the ULID of one of `successors` if together they hold all series of `block`. Mimir and Cortex split a time
/// range into shards and compact each separately, so a successor in another shard counts only if all shards are there.
fn find_replacement<'a>(block: &BlockMeta, successors: impl Iterator<Item = &'a BlockMeta> + Clone) -> Option<&'a str> {
    let shards: BTreeSet<(u64, u64)> = successors.clone().filter_map(|other| other.shard).collect_tree();
    let is_complete = |count: u64| (0..count).all(|index| shards.contains(&(index, count)));
    successors
        .filter(|other| other.shard == block.shard || other.shard.is_none_or(|(_, count)| is_complete(count)))
        .map(|other| other.ulid.as_str())
        .max()
}
