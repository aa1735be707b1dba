//! Tests that a scan within a small budget gives the answer of a whole select.

use futures::executor::block_on;
use futures::future::BoxFuture;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};

use super::*;
use crate::jobs::budget::{NodeBudget, QueryBudget, QueryScope};
use crate::storage::blocks::BlockReaders;
use crate::storage::rollups::TableBlocks;
use crate::storage::select::SeriesOrder;
use metrolith_catalog::store::catalog::{Block, BlockFile, BlockTags};
use metrolith_catalog::store::layout::{HOURLY, RAW, kind_name};
use metrolith_model::histogram::kept_samples;
use metrolith_model::hours::summarise;
use metrolith_model::labels::series_hash;
use metrolith_model::time::{DAY_MS, HOUR_MS};
use metrolith_model::{BlockName, Columns, StepGrid, TenantId, TimeRange};
use metrolith_promql::batches::{BatchSource, SelectKind};
use metrolith_promql::exec::control::CancelToken;
use metrolith_promql::exec::{Engine, EngineOptions, Times};
use metrolith_promql::source::SelectRequest;
use metrolith_promql::{ParseOptions, parse};
use metrolith_storage::block::{BlockWriter, SeriesInput, WriterOptions, order};
use metrolith_storage::head::{Head, HeadOptions};

/// Days in blocks. One more is in the head.
const DAYS: i64 = 3;
/// Pods per day, of which half are new.
const PODS: i64 = 160;
const SMALL_BUDGET: u64 = 256 << 10;
const END: Times = Times::Instant(DAYS * DAY_MS + 6 * HOUR_MS + 1_800_000);

/// A day's series in block order, which is not their label order. On day 1, the last has a native histogram.
fn series_of(day: i64) -> Vec<(Labels, Columns)> {
    let series = |pod: i64| {
        let [job, code, name] = [pod % 3, pod * 7 % 5, pod].map(|n| n.to_string());
        let mut samples = Columns::default();
        for hour in (24 * day..24 * day + 24).step_by(6) {
            samples.push_float(hour * HOUR_MS + 1 + pod % 4 * 900_000, (hour * (pod + 1)) as f64 / 7.0);
        }
        (Labels::from_pairs([("__name__", "x"), ("code", &code), ("job", &job), ("pod", &name)]), samples)
    };
    let mut all: Vec<_> = (0..PODS).map(|n| series(day * PODS / 2 + n)).collect();
    if day == 1 {
        let mut samples = Columns::default();
        samples.push_histogram(DAY_MS + 1, Arc::default());
        all.push((Labels::from_pairs([("__name__", "x"), ("job", "native")]), samples));
    }
    all.sort_by(|a, b| order::compare(&a.0, &b.0));
    all
}

fn hash_of(labels: &Labels) -> u64 {
    series_hash(TenantId::anonymous().as_str(), labels.canonical())
}

fn write_block(store: &Arc<dyn ObjectStore>, day: i64, resolution: &str) -> Arc<Block> {
    let options = WriterOptions::flush(BlockName(format!("{resolution}{day}").into()));
    let options = if resolution == RAW { options.spanning(DAY_MS) } else { options.for_rollup(DAY_MS) };
    let mut writer = BlockWriter::new(options).unwrap();
    for (labels, all) in &series_of(day) {
        let (mut samples, mut hours) = (all.clone(), Vec::new());
        if resolution == HOURLY {
            summarise(all, &mut hours);
            samples = kept_samples(all, &hours);
        }
        let input = SeriesInput { labels, hash: hash_of(labels), samples: &samples, exemplars: &[] };
        writer.push_with_hours(input, &hours).unwrap();
    }
    let block = writer.finish().unwrap();
    let files = block.files.iter().map(|file| {
        let kind = kind_name(resolution, file.kind);
        let key = Path::from(format!("{}/{kind}", block.name));
        block_on(store.put(&key, file.bytes.clone().into())).unwrap();
        BlockFile { kind, key, size: file.bytes.len() as u64, rows: file.rows, modified_ms: 0, stats: None }
    });
    let tags = BlockTags { is_rolled_up: true, ..BlockTags::new(TimeRange::new(block.min_ts, block.max_ts), 1, 1) };
    let (name, resolution) = (block.stored_name(), resolution.to_owned());
    Arc::new(Block { name, resolution, tags, files: files.collect(), deletes: Arc::default() })
}

struct Fleet {
    store: Arc<dyn ObjectStore>,
    readers: BlockReaders,
    raw: Vec<Arc<Block>>,
    rollups: Vec<Arc<Block>>,
    head: Head,
    budget: QueryBudget,
    delivery: Delivery,
    stats: Arc<FetchStats>,
    stop: CancellationToken,
}

fn budget(bytes: u64) -> QueryBudget {
    QueryBudget::new(NodeBudget::new(u64::MAX), bytes, CancelToken::default())
}

impl Fleet {
    fn new() -> Self {
        let store: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
        let blocks = |resolution: &str| (0..DAYS).map(|day| write_block(&store, day, resolution)).collect::<Vec<_>>();
        let (raw, rollups, mut head) = (blocks(RAW), blocks(HOURLY), Head::new(HeadOptions::default(), 0));
        for (labels, samples) in series_of(DAYS).iter().rev() {
            let id = head.get_or_create(&TenantId::anonymous(), hash_of(labels), labels.canonical());
            for (t, v) in samples.timestamps.iter().zip(&samples.values) {
                head.append_float(id, *t, *v, 0, i64::MAX);
            }
        }
        let (readers, (stats, stop)) = (BlockReaders::new(Arc::clone(&store), 64 << 20), Default::default());
        Self { store, readers, raw, rollups, head, budget: budget(0), delivery: Delivery::Whole, stats, stop }
    }

    /// `Debug` prints floats exactly. Only storage is charged to `budget`.
    fn answer(&mut self, query: &str, times: Times, delivery: Delivery, budget: QueryBudget) -> Result<String, String> {
        (self.delivery, self.budget) = (delivery, budget);
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_time().build().unwrap();
        let engine = Engine::new(EngineOptions { hours_span: Some(times.grid().span_ms()), ..Default::default() });
        let plan = engine.plan(&parse(query, ParseOptions::all()).unwrap(), times).unwrap();
        let cancel = CancelToken::default();
        let selected = runtime.block_on(engine.select(&*self, &plan, |_| true, &cancel)).map_err(|e| e.to_string())?;
        let result = engine.evaluate_selected(&plan, selected, times, &cancel, None);
        let result = result.map_err(|e| e.to_string())?;
        Ok(format!("{:?}", (result.stats.series_read, result.stats.samples_read, result.annotations, result.value)))
    }
}

impl BatchSource for Fleet {
    fn select_as<'a>(
        &'a self,
        request: &'a SelectRequest,
        kind: SelectKind,
        _: Delivery,
    ) -> BoxFuture<'a, Result<Selected<'a>, Error>> {
        let selector = BlockSelector {
            readers: &self.readers,
            bucket: &self.store,
            budget: &self.budget,
            matchers: request.matchers.clone(),
            selection: request.sight,
            blocks: TableBlocks { raw: self.raw.clone(), rollups: self.rollups.clone(), ..TableBlocks::default() },
            order: if matches!(kind, SelectKind::Unsorted) { SeriesOrder::Any } else { SeriesOrder::Labels },
            part: None,
            retention: None,
            local: None,
            trace: None,
        };
        let heads = vec![(1, self.head.select(&TenantId::anonymous(), &request.matchers, request.sight))];
        let mode = if let SelectKind::Hours(hours) = kind { ReadMode::Hours(hours) } else { ReadMode::Samples };
        Box::pin(async move {
            Ok(Scan::select(selector, heads, mode, self.delivery).await?.into_selected(&self.stats, &self.stop))
        })
    }
}

#[test]
fn a_selection_larger_than_the_budget_has_the_same_answer() {
    let mut fleet = Fleet::new();
    let range = Times::Range(StepGrid { start: 1, end: DAYS * DAY_MS + HOUR_MS, step: DAY_MS / 2 });
    for (query, times) in [
        ("stdvar by (code) (increase(x{job!='native'}[3d]))", END),
        ("increase(x{job!='native'}[3d])", END),
        // Only the last batch shows that hours cannot answer, or that they need key samples.
        ("count(sum_over_time(x[3d]))", END),
        ("sum(count_over_time(x[3d]))", END),
        ("sum(rate(x[13h])) / count(rate(x[13h]))", range),
    ] {
        let whole = fleet.answer(query, times, Delivery::Whole, budget(u64::MAX)).unwrap();
        assert!(fleet.budget.peak() > SMALL_BUDGET, "{query}: {}", fleet.budget.peak());
        assert_eq!(fleet.answer(query, times, Delivery::WholeOrBatches, budget(SMALL_BUDGET)), Ok(whole), "{query}");
        assert_eq!(fleet.budget.held(), 0, "{query}");
    }
}

#[test]
fn batches_shrink_until_one_series_does_not_fit() {
    let (mut fleet, query) = (Fleet::new(), "stdvar(changes(x{pod=~'15.'}[3d]))");
    let whole = fleet.answer(query, END, Delivery::WholeOrBatches, budget(u64::MAX));
    assert!(whole.is_ok() && fleet.budget.held() > 0, "a small selection is read at once, and stays charged");
    let mut bytes = fleet.budget.held() - 1;
    assert_eq!(fleet.answer(query, END, Delivery::WholeOrBatches, budget(bytes)), whole);
    loop {
        bytes /= 2;
        match fleet.answer(query, END, Delivery::WholeOrBatches, budget(bytes)) {
            Err(e) => return assert!(e.contains(&format!("query.max_bytes is {bytes}")), "{e}"),
            answer => assert_eq!(answer, whole),
        }
    }
}

#[test]
fn the_series_limit_applies_to_all_batches_together() {
    let (mut fleet, series) = (Fleet::new(), ((DAYS + 2) * PODS / 2 + 1) as u64);
    let mut answer = |max_series| {
        let budget = budget(SMALL_BUDGET).within(QueryScope { max_series, ..QueryScope::default() });
        fleet.answer("sum(count_over_time(x[4d]))", END, Delivery::WholeOrBatches, budget)
    };
    answer(series).unwrap();
    assert!(answer(series - 1).unwrap_err().contains("max_fetched_series_per_query"));
}
