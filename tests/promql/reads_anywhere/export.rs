//! The pages of an export from heads, on a node that has them and on one that fetches them.

use metrolith::query::lookups::export::page::SeriesPage;
use metrolith::query::lookups::export::scan::WholeSeries;

use super::*;

async fn page(queries: &Arc<Queries>, after: Option<Labels>) -> SeriesPage {
    let found = queries.look_up(&Reader::UNRESTRICTED, job(QueryKind::Read), move |querier, active| {
        let (matchers, after) = ([Matcher::equal("job", "j")], after.clone());
        async move {
            querier.series_page(&active.job.tenant, (&matchers, TimeRange::all()), after.as_ref(), &active.budget).await
        }
        .boxed()
    });
    found.await.unwrap().value
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_have_each_series_once_and_fetch_only_their_own_metrics() {
    let (world, mut written) = (World::new().await, Vec::new());
    for metric in [String::new()].into_iter().chain((10..80).map(|n| format!("m{n}"))) {
        for pod in 1000..2000 {
            let labels = Labels::from_pairs([("__name__", &*metric), ("job", "j"), ("pod", &pod.to_string())]);
            world.write(&labels, |head, id| head.append_float(id, 1, 1.0, 0, i64::MAX));
            written.push(labels);
        }
    }
    for shard_mask in [0, 0b0101] {
        let traffic = Traffic::default();
        let queries = world.queries(shard_mask, 1 << 30, with_head_traffic(world.read_head_rpc(), traffic.clone()));
        let (mut after, mut found, mut fetched_bytes) = (None, Vec::new(), Vec::new());
        loop {
            let page = page(&queries, after).await;
            let add = |series: WholeSeries| {
                found.push(series.labels);
                Ok::<_, Error>(())
            };
            page.for_each(add).unwrap();
            fetched_bytes.push(traffic.take().1);
            let Some(next) = &page.next else { break };
            after = Some(Labels::from_pairs(next));
        }
        assert!(found == written, "{} of {} series", found.len(), written.len());
        // The second page has a tenth of the series.
        assert!(fetched_bytes.len() == 2 && 5 * fetched_bytes[1] < fetched_bytes[0], "{fetched_bytes:?}");
    }
}
