//! The request for a share: all that a peer needs to read and compute what the asking node would.
//!
//! *Invariants:* a peer reads with the filter and the tenants of the request, within the lower of both nodes' limits.
//!
//! *Not here:* the encoding of tasks (`promql::exec::divided`), sending and serving (`client`, `server`).

use std::sync::Arc;

use super::local::Layout;
use super::shapes::Route;
use crate::frontend::QueryEvaluator;
use crate::reader::Reader;
use crate::remote::wire::{compress, matcher_from_wire, matcher_to_wire};
use metrolith_catalog::meta::shard_map::Subset;
use metrolith_catalog::meta::{ShardMap, TenantMap};
use metrolith_formats::proto::v1::share::{Border, Filter, Frame, Selector, Sizes};
use metrolith_formats::proto::v1::{EvaluateRequest, Share};
use metrolith_model::{Epoch, LabelFilter, ShardId, StepGrid, TenantId};
use metrolith_promql::ParseOptions;
use metrolith_promql::exec::EngineOptions;
use metrolith_promql::exec::control::Limits;
use metrolith_promql::exec::divided::Work;
use metrolith_raft::peers::MESSAGE_BYTES;

/// Earlier releases refuse it, so none can ignore the reader's filter.
pub(super) const VERSION: u32 = 2;
/// Leaves room in a message for the text of the query.
const MAX_TASK_BYTES: usize = MESSAGE_BYTES / 4 * 3;
const MAX_SHARDS: u32 = 1 << 16;

impl QueryEvaluator<'_> {
    /// The request without its shards; `None` if the tasks are too large for a message.
    pub(super) fn request(&self, work: &Work<'_>, route: &Route) -> Option<EvaluateRequest> {
        let (options, parser_options, grid) = (work.engine.options(), self.parser_options, work.division.plan.grid);
        let (mut tasks, mut bytes) = (Vec::new(), 0);
        work.write_tasks(&mut |frame| {
            if bytes <= MAX_TASK_BYTES {
                let (data, raw_bytes) = compress(frame);
                bytes += data.len();
                tasks.push(Frame { data, raw_bytes });
            }
        });
        let selector = |part: &Vec<_>| Selector { matchers: part.iter().map(matcher_to_wire).collect() };
        let borders = work.engine.borders().into_iter().flat_map(|borders| &borders.0);
        let share = Share {
            source_tenants: self.source.source_tenants().iter().map(|tenant| tenant.as_str().to_owned()).collect(),
            homes: route.layout.tenants.iter().map(home_to_wire).collect(),
            is_by_key: route.layout.tenants.iter().any(|map| map.is_by_key),
            splits: route.layout.tenants.iter().map(|map| map.splits.len() as u32).collect(),
            filter: self
                .active
                .budget
                .reader
                .filter
                .as_ref()
                .map(|filter| Filter { parts: filter.parts().iter().map(selector).collect() }),
            counts_samples: options.count_samples,
            is_explained: work.engine.is_profiled(),
            is_partial: self.source.is_partial(),
            reads_rollups: self.source.reads_rollups(),
            borders: borders.map(|(selector, time)| Border { selector: selector.clone(), time: *time }).collect(),
            is_estimated: work.engine.borders().is_some(),
            sizes: work.division.sizes.clone().map(|sizes| Sizes {
                series: sizes.series,
                side_bytes: sizes.side_bytes,
                has_cuts: true,
            }),
            small_series: route.small_series(),
            tasks,
        };
        (bytes <= MAX_TASK_BYTES).then(|| EvaluateRequest {
            version: VERSION,
            tenant: self.source.tenant.as_str().to_owned(),
            query: self.ast.text.to_string(),
            start: grid.start,
            end: grid.end,
            step: grid.step,
            lookback: options.lookback,
            hours_span: options.hours_span,
            experimental_functions: parser_options.experimental_functions,
            extended_range_selectors: parser_options.extended_range_selectors,
            fill_modifiers: parser_options.fill_modifiers,
            delayed_name_removal: options.delayed_name_removal,
            use_start_timestamps: options.use_start_timestamps,
            type_and_unit_labels: options.type_and_unit_labels,
            epoch: route.layout.map.epoch.0,
            shards: route.layout.map.shards,
            shard_ids: Vec::new(),
            max_samples: options.limits.max_samples as u64,
            max_bytes: options.limits.max_bytes as u64,
            share: Some(share),
        })
    }
}

/// A validated request.
pub(super) struct Request {
    pub tenant: TenantId,
    pub source_tenants: Vec<TenantId>,
    pub reader: Reader,
    pub text: String,
    pub grid: StepGrid,
    pub parser_options: ParseOptions,
    pub options: EngineOptions,
    /// Whether this node's limits are lower than those of the request.
    pub is_capped: bool,
    pub layout: Layout,
    pub shards: Vec<ShardId>,
    pub share: Share,
}

impl Request {
    pub(super) fn of(mut request: EvaluateRequest, local_limits: Limits) -> Result<Self, String> {
        let share = request.share.take().ok_or("the request has no share")?;
        let EvaluateRequest { start, end, step, lookback, shards, .. } = &request;
        if *step < 1 || end < start || *lookback < 0 || *shards > MAX_SHARDS {
            return Err(format!("steps from {start} to {end} by {step}, lookback {lookback}, {shards} shards"));
        }
        let source_tenants = share.source_tenants.iter().map(|name| TenantId::new(name));
        let map = ShardMap { epoch: Epoch(request.epoch), shards: *shards };
        let tenants = share.homes.iter().map(|home| home_from_wire(map, *home));
        let tenants = tenants.map(|map| Some(TenantMap { is_by_key: share.is_by_key, ..map? }));
        let filter = share.filter.as_ref().map(|filter| {
            let parts = filter.parts.iter().map(|part| part.matchers.iter().map(matcher_from_wire).collect());
            LabelFilter::of(parts.collect::<Result<Vec<_>, String>>()?.into_iter()).map(Arc::new)
        });
        let capped =
            |requested: u64, limit: usize| usize::try_from(requested).map_or(limit, |requested| requested.min(limit));
        Ok(Self {
            tenant: TenantId::from_peer(&request.tenant)?,
            source_tenants: source_tenants.collect::<Result<_, _>>()?,
            reader: Reader { filter: filter.transpose()?, ..Reader::UNRESTRICTED },
            grid: StepGrid { start: *start, end: *end, step: *step },
            parser_options: ParseOptions {
                experimental_functions: request.experimental_functions,
                extended_range_selectors: request.extended_range_selectors,
                fill_modifiers: request.fill_modifiers,
                long_patterns: true,
            },
            options: EngineOptions {
                lookback: *lookback,
                limits: Limits {
                    max_samples: capped(request.max_samples, local_limits.max_samples),
                    max_bytes: capped(request.max_bytes, local_limits.max_bytes),
                },
                delayed_name_removal: request.delayed_name_removal,
                use_start_timestamps: request.use_start_timestamps,
                type_and_unit_labels: request.type_and_unit_labels,
                count_samples: share.counts_samples,
                hours_span: request.hours_span,
                ..EngineOptions::default()
            },
            is_capped: request.max_samples > local_limits.max_samples as u64
                || request.max_bytes > local_limits.max_bytes as u64,
            layout: Layout {
                map,
                tenants: tenants.collect::<Option<_>>().ok_or("a tenant has more shards than there are")?,
            },
            shards: request.shard_ids.into_iter().map(ShardId).collect(),
            text: request.query,
            share,
        })
    }
}

fn home_to_wire(map: &TenantMap) -> i32 {
    match (map.home, map.subset) {
        (Some(home), _) => home.0 as i32,
        (None, Some(Subset { width, offset })) => -((width * map.map.shards + offset) as i32),
        (None, None) => -1,
    }
}

fn home_from_wire(map: ShardMap, home: i32) -> Option<TenantMap> {
    if home >= -1 {
        return Some(TenantMap { map, home: u32::try_from(home).ok().map(ShardId), ..TenantMap::default() });
    }
    let (width, offset) = (home.unsigned_abs().checked_div(map.shards)?, home.unsigned_abs() % map.shards);
    let subset = Some(Subset { width, offset });
    (2..map.shards).contains(&width).then(|| TenantMap { map, subset, ..TenantMap::default() })
}
