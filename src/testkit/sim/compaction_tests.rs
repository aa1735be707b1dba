//! Tests of compaction jobs that need an exact order of events.
//!
//! *Invariants:* time is paused, nodes compact only on request, and the only faults are those that a test injects.
//!
//! *Not here:* random faults (`faults`), planning (`compact::tests`).

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::join_all;
use object_store::ObjectStoreExt;
use tokio::time::sleep;

use super::Options;
use super::invariants::rollups_match_raw;
use super::node::SimProcess;
use super::workload::{dir, select_series, tenant};
use super::world::{EPOCH, NODES, World, has_compared_clocks};
use metrolith_catalog::meta::sweep::Sweep;
use metrolith_catalog::store::catalog::{AddFile, BlockTags, FileStats, TableChange};
use metrolith_catalog::store::gc::LogRetention;
use metrolith_catalog::store::layout::{self, DataFile, RAW, history_app_id, kind_name};
use metrolith_catalog::store::{Metrics, TableSnapshot};
use metrolith_config::Config;
use metrolith_env::{crash, rng};
use metrolith_ingest::compact::compactor::CompactionSummary;
use metrolith_ingest::compact::plan::Eligibility;
use metrolith_ingest::delete::DeleteRequest;
use metrolith_model::error::Kind;
use metrolith_model::labels::series_hash;
use metrolith_model::time::DAY_MS;
use metrolith_model::{BlockName, Columns, Labels, Matcher, NodeId, TimeRange};
use metrolith_storage::block::{BlockWriter, SeriesInput, Version, WriterOptions};

const SERIES: usize = 6;

struct Cluster(Arc<World>);

impl Cluster {
    async fn start(configure: impl FnOnce(&mut Config)) -> Self {
        let seed = (0..100).find(|seed| has_compared_clocks(*seed)).unwrap();
        rng::seed_thread(seed);
        let mut config = Config::default();
        (config.compaction.enabled, config.compaction.concurrency, config.query.threads) = (false, 1, 1);
        // With this retention, blocks span a day.
        config.limits.retention = Duration::from_secs(45 * 86_400);
        configure(&mut config);
        let mut world = World::new(Options { seed, seconds: 0, planted: None, print: false });
        let settings = Arc::get_mut(&mut world).unwrap();
        (settings.config, settings.has_expiring_client, settings.compares_clocks) = (config.into(), false, false);
        world.heal();
        world.start_cluster().await;
        sleep(Duration::from_secs(1)).await;
        let cluster = Self(world);
        // Records the time before there is data, without which retention would pause.
        cluster.compact(1).await;
        cluster
    }

    fn node(&self, node: u64) -> SimProcess {
        self.0.process(node).unwrap()
    }

    async fn compact(&self, node: u64) -> CompactionSummary {
        self.node(node).compactor.compact(Eligibility::ALWAYS).await
    }

    async fn table(&self) -> Arc<TableSnapshot> {
        self.0.table().await.unwrap()
    }

    /// For each age in days, adds a block of version 1 with one sample of every series.
    async fn add_blocks(&self, ages: &[i64]) {
        let editor = self.node(1).compactor.editor.clone();
        let (view, mut change) = (editor.read_or_create(&tenant()).await.unwrap(), TableChange::default());
        for (sequence, age) in (1u64..).zip(ages) {
            let start = (self.0.now_ms() / DAY_MS - age) * DAY_MS;
            let (t, name) = (start + sequence as i64, BlockName::of_history(NodeId(1), sequence, start));
            let (mut writer, mut samples) = (BlockWriter::new(WriterOptions::flush(name)).unwrap(), Columns::default());
            samples.push_float(t, 1.0);
            for n in 0..SERIES {
                let labels = Labels::from_pairs([("__name__", "up"), ("n", &n.to_string())]);
                let hash = series_hash(tenant().as_str(), labels.canonical());
                writer.push(SeriesInput { labels: &labels, hash, samples: &samples, exemplars: &[] }).unwrap();
            }
            let (block, tags) = (writer.finish().unwrap(), BlockTags::new(TimeRange::new(t, t), start, sequence));
            for encoded in &block.files {
                let file = DataFile::new(RAW, &kind_name(RAW, encoded.kind), start, block.stored_name());
                editor.bucket.put(&file.key(&dir()), encoded.bytes.clone()).await.unwrap();
                let tags = BlockTags { epoch: Some(EPOCH), samples: block.samples, ..tags.clone() };
                let (size, stats) = (encoded.bytes.len() as u64, FileStats::of(encoded));
                change.adds.push(AddFile { file, size, modified_ms: t, stats, tags });
            }
        }
        let id = (history_app_id(NodeId(1)), ages.len() as u64);
        assert!(editor.commit_if_unchanged(&view, id, &change).await.unwrap());
    }

    async fn delete_a_series(&self) {
        let request = DeleteRequest { selectors: vec!["{n='0'}".to_owned()], range: TimeRange::all() };
        self.node(1).compactor.deleter.delete(&tenant(), &request).await.unwrap();
    }

    /// Sweeps as if all files were old. Returns the number of data files that remain outside the table.
    async fn sweep(&self) -> usize {
        let (table, node, tables) = (self.table().await, self.node(1), self.0.bucket.tables());
        node.compactor.editor.wait_until_copied(&tenant(), table.version().unwrap()).await.unwrap();
        let (bucket, views, metrics) = (tables.bucket(), &node.meta.views, &Metrics::default());
        let sweep = Sweep { bucket, tables: &tables, views, metrics, now_ms: i64::MAX, grace: Duration::ZERO };
        sweep.run(|_| LogRetention::All).await;
        let objects: Vec<_> = bucket.list(&layout::table(&dir()), None).try_collect().await.unwrap();
        let files = objects.iter().filter_map(|object| layout::relative_to_table(&dir(), &object.location));
        files.filter(|file| file.contains("/kind=") && !table.has_file(file)).count()
    }

    /// Checks that queries, raw blocks and rollups have this many series and samples of each, and the bucket no more.
    async fn assert_holds(&self, series: usize, samples: usize) {
        assert_eq!(self.sweep().await, 0, "files outside the table");
        let read = select_series(&self.node(1), tenant(), Matcher::equal("__name__", "up"), TimeRange::all()).await;
        assert_eq!(read.unwrap().iter().map(|(_, samples)| samples.len()).collect::<Vec<_>>(), vec![samples; series]);
        let table = self.table().await;
        let stored: u64 = table.blocks_in(RAW, TimeRange::all()).map(|block| block.tags.samples).sum();
        assert_eq!((stored as usize, table.deletes().len()), (series * samples, 0));
        // SQL joins files by the name of their block, which lacks the hash.
        let names: BTreeSet<_> = table.blocks().iter().map(|block| block.name.0.rsplit_once('-').unwrap().0).collect();
        assert_eq!(names.len(), table.blocks().len());
        rollups_match_raw::check(&self.0).await;
        assert_eq!(self.0.outcome().violations, []);
    }
}

/// Runs a pass until `is_stopped` is set, and then suspends it. Returns its result if it ends first.
async fn run_until<F: Future>(mut pass: Pin<&mut F>, is_stopped: &Cell<bool>) -> Option<F::Output> {
    poll_fn(|context| match (pass.as_mut().poll(context), is_stopped.take()) {
        (_, true) => Poll::Ready(None),
        (poll, false) => poll.map(Some),
    })
    .await
}

async fn suspend_after_upload(pass: Pin<&mut impl Future>) {
    let is_uploaded = Rc::new(Cell::new(false));
    let observed = Rc::clone(&is_uploaded);
    crash::observe(move |_, step| observed.set(step == "compact-uploaded"));
    assert!(run_until(pass, &is_uploaded).await.is_none());
}

pub async fn a_job_that_is_overtaken_by_other_jobs_a_delete_and_a_sweep_still_commits() {
    let cluster = Cluster::start(|_| ()).await;
    cluster.add_blocks(&[3, 3, 2, 2]).await;
    let mut slow = pin!(cluster.compact(NODES));
    suspend_after_upload(slow.as_mut()).await;
    cluster.delete_a_series().await;
    let fast = cluster.compact(2).await;
    assert_eq!((fast.periods, fast.rollups, fast.elsewhere, fast.failed), (1, 1, 1, 0));
    assert!(cluster.sweep().await > 0);
    let slow = slow.await;
    assert_eq!((slow.periods, slow.rollups, slow.failed), (1, 1, 0));
    cluster.assert_holds(SERIES - 1, 4).await;
}

pub async fn nodes_and_cores_share_the_parts_of_days() {
    let cluster =
        Cluster::start(|config| (config.compaction.concurrency, config.compaction.part_series) = (2, 2)).await;
    cluster.add_blocks(&[3, 3, 2, 2]).await;
    let passes = futures::future::join_all([2, 3].map(|node| cluster.compact(node))).await;
    assert!(passes.iter().all(|pass| pass.failed == 0), "{passes:?}");
    sleep(Duration::from_millis(100)).await;
    assert_eq!(cluster.compact(2).await.failed, 0);
    assert_eq!(cluster.table().await.blocks().len(), 8, "two days of two parts, each with a rollup");
    cluster.assert_holds(SERIES, 4).await;
}

pub async fn a_compactor_may_die_at_every_step_of_every_job() {
    let cluster = Cluster::start(|config| config.compaction.part_series = 2).await;
    cluster.add_blocks(&[50, 3, 2, 2]).await;
    cluster.delete_a_series().await;
    let (is_killed, deaths) = (Rc::new(Cell::new(false)), Rc::new(RefCell::new(Vec::<&str>::new())));
    let (world, killed, steps) = (Arc::downgrade(&cluster.0), Rc::clone(&is_killed), Rc::clone(&deaths));
    // Each process gets one step further than the last.
    crash::observe(move |node, step| {
        let mut steps = steps.borrow_mut();
        if !killed.get() && !steps.iter().rev().take_while(|s| **s != "compact-committed").any(|s| *s == step) {
            steps.push(step);
            killed.set(true);
            world.upgrade().unwrap().crash(node.0, true, Duration::ZERO, step);
        }
    });
    loop {
        let summary = run_until(pin!(cluster.compact(NODES)), &is_killed).await;
        if summary.is_some_and(|summary| summary.failed == 0) {
            break;
        }
        assert!(deaths.borrow().len() < 100, "the jobs do not end");
        while cluster.0.process(NODES).is_none() {
            sleep(Duration::from_millis(10)).await;
        }
    }
    // Four steps each of an expiry, a split, two merges, three rollups and a rewrite. Then the delete finishes.
    assert_eq!(deaths.borrow().len(), 4 * 8 + 1, "{deaths:?}");
    cluster.assert_holds(SERIES - 1, 3).await;
}

pub async fn all_old_blocks_but_a_damaged_one_are_rewritten_and_keep_their_rank() {
    let cluster = Cluster::start(|config| config.limits.rollups = false).await;
    cluster.add_blocks(&[4, 3, 2]).await;
    let before = cluster.table().await;
    let damaged = &before.blocks()[2].files[0];
    cluster.0.bucket.store.put(&damaged.key, vec![0u8; damaged.size as usize].into()).await.unwrap();
    assert_eq!(cluster.compact(1).await.failed, 0);
    let after = cluster.table().await;
    let versions: Vec<_> = after.blocks().iter().map(|block| block.version()).collect();
    assert_eq!(versions, [Version::V2, Version::V2, Version::V1]);
    assert!(after.blocks().iter().zip(before.blocks()).all(|(new, old)| new.tags == old.tags));
    assert_eq!(after.history_version(), before.history_version(), "cached results stay valid");
}

pub async fn concurrent_cleanings_of_tombstones_all_succeed_and_lift_only_their_own_quarantines() {
    let cluster = Cluster::start(|_| ()).await;
    cluster.add_blocks(&[5, 4, 3, 2]).await;
    cluster.compact(1).await;
    cluster.delete_a_series().await;
    let (compactors, tenant) = ([1, 1, 2, 3].map(|node| cluster.node(node).compactor), tenant());
    let (own, foreign) = (cluster.table().await.blocks()[0].name.clone(), BlockName::of_compaction(0, 1, 0));
    compactors[0].quarantined.lock().extend([(own, Kind::Corrupt), (foreign.clone(), Kind::Corrupt)]);
    let results = join_all(compactors.iter().map(|compactor| compactor.clean_tombstones(&tenant))).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(Vec::from_iter(compactors[0].quarantined.lock().keys()), [&foreign]);
    assert_eq!(compactors[0].metrics.quarantined.get(), 1);
    cluster.assert_holds(SERIES - 1, 4).await;
}
