//! Queries whose shares run on a peer: with any options, in little memory, and during a reshard.
//!
//! *Not here:* divisions that no placement of shards gives (`pieces`).

use metrolith::env::Rng as SeedRng;
use metrolith::promql::exec::error::Error as EvalError;
use metrolith::promql::exec::result::QueryResult;
use proptest::strategy::ValueTree;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};

use super::*;
use crate::equivalence::env_number;
use crate::random::answers::{EvalResult, Leeway};
use crate::random::joins::JoinQuery;

const AMPLE_BYTES: usize = 1 << 30;
const QUERIES_PER_SEED: u32 = 10;

fn asker(world: &World, setup: Setup) -> Arc<Queries> {
    world.node(setup, world.read_head_rpc(), Some(world.evaluate()))
}

async fn answer(node: &Arc<Queries>, request: QueryRequest) -> EvalResult {
    let response = run(node, QueryRequest { no_cache: true, ..request }).await;
    response.map(|response| QueryResult::clone(&response.result)).map_err(|e| EvalError::Query(e.to_string()))
}

fn is_refused(result: &EvalResult) -> bool {
    let is_limit =
        |e: &EvalError| ["max_bytes", "its budget of", "too large"].iter().any(|t| e.to_string().contains(t));
    result.as_ref().is_err_and(is_limit)
}

#[tokio::test(flavor = "multi_thread")]
async fn results_do_not_depend_on_placement_memory_or_options() {
    let (pairs, first) = (env_number("METROLITH_PAIRS").unwrap_or(80), env_number("METROLITH_SEED").unwrap_or(0));
    let (world, other) = (World::of(views(SHARES_LEVEL, 3)).await, TenantId::new("other").unwrap());
    let (mut failed, mut refused) = (Vec::new(), 0);
    for seed in (u64::from(first)..).take(pairs.div_ceil(QUERIES_PER_SEED) as usize) {
        let test_rng = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4));
        let (mut runner, rng) = (TestRunner::new_with_rng(ProptestConfig::default(), test_rng), SeededRng::new(seed));
        let below = |n: u64| SeedRng::below(&rng, n);
        let (some, more) = (data::data(), data::data()).new_tree(&mut runner).unwrap().current();
        for labels in world.fill(&RandomData([some.0, more.0].concat()), &[], &[]).await {
            for epoch in 0..2 {
                let (t, v) = (below(300_000) as i64, below(9) as f64);
                world.write_to((&other, epoch), &labels, |head, id| head.append_float(id, t, v, 0, i64::MAX));
            }
        }
        let [setup, peer_setup] = [(); 2].map(|()| Setup {
            shard_mask: below(1 << world.shards.len()) as u32,
            max_bytes: [AMPLE_BYTES, AMPLE_BYTES, 1 << 20, 200_000][below(4) as usize],
            samples_per_node: below(2),
        });
        let peer = world.node(peer_setup, world.read_head_rpc(), None);
        let evaluate: EvaluateRpc = Arc::new(move |_, request| peer.evaluate(request).map(Ok).boxed());
        let (full, node) = (world.full_node(), world.node(setup, world.read_head_rpc(), Some(evaluate)));
        let is_large = setup.samples_per_node == 1 || setup.max_bytes.min(peer_setup.max_bytes) < AMPLE_BYTES;
        for _ in 0..QUERIES_PER_SEED {
            let (query, times) = (JoinQuery::new(below(u64::MAX)), times().new_tree(&mut runner).unwrap().current());
            let options @ [count_samples, partial, has_sources] = [(); 3].map(|()| below(2) == 0);
            let sources = if has_sources { vec![TenantId::anonymous(), other.clone()] } else { Vec::new() };
            let text = &query.text;
            let asked = || QueryRequest { count_samples, partial, sources: sources.clone(), ..request(text, times) };
            let (want, got) = (answer(&full, asked()).await, answer(&node, asked()).await);
            if setup.max_bytes < AMPLE_BYTES && is_refused(&got) {
                refused += 1;
                continue;
            }
            let has_join = [" and ", " unless "].iter().any(|op| query.matched.contains(op));
            let found = Leeway { is_large, has_unread_series: has_join }.difference(text, &want, &got);
            let context = format!("seed {seed}: {text}\n  {times:?} {options:?} {setup:?}, peer {peer_setup:?}");
            failed.extend(found.map(|found| context + &found));
        }
    }
    assert!(failed.is_empty(), "{} differences:\n\n{}", failed.len(), failed.join("\n\n"));
    assert!(refused * 5 <= pairs, "{refused} queries did not fit");
}

/// Writes series of `x` in ten groups, with a sample in the first epoch and one in the last, and a `team` for one group.
fn with_teams(world: World, series: usize, width: usize) -> World {
    let (tenant, last_epoch) = (TenantId::anonymous(), world.views.current().epochs.len() - 1);
    for (name, n) in (0..series).map(|n| ("x", n)).chain([("team", 3)]) {
        let (group, id) = ((n % 10).to_string(), format!("{n:0width$}"));
        let labels = Labels::from_pairs([("__name__", name), ("g", &group), ("n", &id)]);
        for (epoch, t, v) in [(0, 1_730_000, 0.1), (last_epoch, 1_790_000, n as f64)] {
            world.write_to((&tenant, epoch), &labels, |head, id| head.append_float(id, t, v, 0, i64::MAX));
        }
    }
    world
}

const TEAM_JOIN: &str = "sum(x * on (g) group_left () team)";
const SHAPES: [&str; 7] = [
    "delta(x[2m]) < 0",
    "absent(x) or stddev(x)",
    "quantile(0.9, x)",
    "count_values('v', x % 3)",
    "x < x offset 1m",
    "sum by (c) (label_join(max_over_time(x[2m:1m]), 'c', '', 'g'))",
    TEAM_JOIN,
];

#[tokio::test(flavor = "multi_thread")]
async fn a_small_side_narrows_the_other() {
    let world = with_teams(World::new().await, 200, 1);
    let ratio = "(x / on (g, n) x{n!=''}) * on (g) group_left () team";
    for (text, selectors) in [(TEAM_JOIN, 1), ("x and on (g) team", 1), ("team * on (g) sum by (g) (x)", 1), (ratio, 2)]
    {
        let want = answer(&world.full_node(), request(text, NOW)).await.unwrap();
        for shard_mask in [0b0000, 0b0101, 0b1111] {
            let node = asker(&world, Setup { shard_mask, max_bytes: AMPLE_BYTES, samples_per_node: 1 });
            let got = answer(&node, request(text, NOW)).await.unwrap();
            assert_eq!((&got.value, got.stats.series_read), (&want.value, 20 * selectors + 1), "{text} {shard_mask:b}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_fit_a_budget_that_their_selection_exceeds() {
    let world = with_teams(World::new().await, 600, 2000);
    let setup = |shard_mask| Setup { shard_mask, max_bytes: 1 << 20, samples_per_node: 0 };
    let (full, nodes) = (world.full_node(), [0b0000, 0b1111].map(|shard_mask| asker(&world, setup(shard_mask))));
    for text in SHAPES.into_iter().chain(["sum(x / on (n) group_left () (x + 1))"]) {
        let want = run_and_count(&full, text, NOW).await.0;
        for (at, node) in nodes.iter().enumerate() {
            assert_eq!(run_and_count(node, text, NOW).await.0, want, "{text} on node {at}");
        }
    }
    assert!(is_refused(&answer(&nodes[1], request("x", NOW)).await), "the control");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_series_in_two_epochs_is_evaluated_once_with_all_its_samples() {
    let one_epoch = with_teams(World::new().await, 30, 1);
    let (full, world) = (one_epoch.full_node(), with_teams(World::of(views(SHARES_LEVEL, 3)).await, 30, 1));
    for (shard_mask, samples_per_node) in [(0, 0), (0b001_0110, 0), (0b010_1111, 1)] {
        let (setup, shares) = (Setup { shard_mask, max_bytes: AMPLE_BYTES, samples_per_node }, Traffic::default());
        let node =
            world.node(setup, world.read_head_rpc(), Some(with_fragment_traffic(world.evaluate(), shares.clone())));
        for text in SHAPES.into_iter().chain(["count_over_time(x[5m])"]) {
            assert_eq!(
                run_and_count(&node, text, NOW).await.0,
                run_and_count(&full, text, NOW).await.0,
                "{text} {setup:?}"
            );
            assert!(shares.take().1 > 0, "{text} {setup:?}");
        }
    }
}
