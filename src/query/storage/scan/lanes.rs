//! Runs one read for each input of a scan, on several cores if they have many rows.
//!
//! *Terms:* a *lane* is some adjacent reads, which one thread polls at a time.
//!
//! *Invariants:* results keep the order of the reads. Helper threads last for one poll, so none waits for the bucket,
//! and dropping the future ends all work.
//!
//! *Not here:* the reads (`scan::input`).

use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::jobs::accounts::{JobAccount, with_account};
use crate::rule::{RuleQuery, with_rule};
use crate::storage::blocks::BLOCKS_IN_FLIGHT;
use metrolith_catalog::store::fetch_stats::{self, with_fetch_stats};
use metrolith_model::error::Error;
use metrolith_model::work_limit;
use metrolith_promql::exec::helpers::Helpers;

/// So many rows take some milliseconds, many times the start of a thread.
pub(super) const MIN_PARALLEL_ROWS: usize = 20_000;
const MAX_LANES: usize = 16;

type Lane<'f> = BoxFuture<'f, Result<(), Error>>;

/// Awaits the reads. The first `hours` have a limit of their own, so that the raw samples at the ends of a month do not
/// wait for its rollups.
pub(super) fn read_all<'f, T, F>(
    reads: Vec<F>,
    hours: usize,
    helpers: Option<&'f Helpers>,
) -> BoxFuture<'f, Result<Vec<T>, Error>>
where
    T: Send + 'f,
    F: Future<Output = Result<Option<T>, Error>> + Send + 'f,
{
    let counts = [hours, reads.len() - hours];
    let mut reads = reads.into_iter();
    Box::pin(async move {
        let mut shares: Vec<(Vec<F>, usize, Vec<Option<T>>)> = Vec::new();
        for count in counts {
            let lanes = count.min(if helpers.is_some() { MAX_LANES } else { 1 });
            let share = |lane| {
                (Vec::from_iter(reads.by_ref().take((count + lane) / lanes)), BLOCKS_IN_FLIGHT / lanes, Vec::new())
            };
            shares.extend((0..lanes).map(share));
        }
        let mut lanes: Vec<Lane<'_>> = Vec::new();
        for (reads, in_flight, found) in &mut shares {
            let all = stream::iter(std::mem::take(reads)).buffered(*in_flight).try_collect();
            lanes.push(all.map(|all: Result<_, Error>| all.map(|all| *found = all)).boxed());
        }
        match helpers {
            Some(helpers) => join_on(helpers, lanes).await?,
            None => drop(futures::future::try_join_all(lanes).await?),
        }
        Ok(shares.into_iter().flat_map(|(.., found)| found).flatten().collect())
    })
}

fn join_on<'f>(helpers: &'f Helpers, lanes: Vec<Lane<'f>>) -> Lane<'f> {
    work_limit::give_up();
    let in_query = |lane| {
        let lane = with_fetch_stats(fetch_stats::current().unwrap_or_default(), lane);
        with_rule(RuleQuery::current(), with_account(JobAccount::running(), lane)).boxed()
    };
    let mut lanes: Vec<Lane<'f>> = lanes.into_iter().map(in_query).collect();
    poll_fn(move |context| {
        lanes = poll_each(helpers, std::mem::take(&mut lanes), context.waker())?;
        if lanes.is_empty() { Poll::Ready(Ok(())) } else { Poll::Pending }
    })
    .boxed()
}

/// Polls each lane once, and returns those that are pending.
fn poll_each<'f>(helpers: &Helpers, lanes: Vec<Lane<'f>>, waker: &Waker) -> Result<Vec<Lane<'f>>, Error> {
    let (permits, runtime) = (helpers.borrow(lanes.len().saturating_sub(1)), Handle::current());
    let (waiting, unfinished) = (Mutex::new(lanes), Mutex::new(Vec::new()));
    let work = || {
        let _context = runtime.enter();
        for mut lane in std::iter::from_fn(|| waiting.lock().pop()) {
            match lane.poll_unpin(&mut Context::from_waker(waker)) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(e)) => unfinished.lock().push(Err(e)),
                Poll::Pending => unfinished.lock().push(Ok(lane)),
            }
        }
    };
    permits.run(|| work, work);
    unfinished.into_inner().into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(at: usize) -> Result<Option<usize>, Error> {
        tokio::time::sleep(std::time::Duration::from_millis(at as u64 % 3)).await;
        assert!(RuleQuery::current().is_some());
        if at == 50 {
            Err(Error::new(metrolith_model::error::Kind::Corrupt, "damaged"))
        } else {
            Ok(Some(at).filter(|at| *at != 4))
        }
    }

    #[tokio::test]
    async fn helpers_change_neither_order_nor_errors() {
        let pool = Helpers::new(3);
        for helpers in [None, Some(&*pool)] {
            let run = |count, hours| {
                with_rule(
                    Some(RuleQuery::new(Default::default())),
                    read_all((0..count).map(read).collect(), hours, helpers),
                )
            };
            for (count, hours) in [(0, 0), (1, 1), (7, 0), (50, 19)] {
                assert_eq!(run(count, hours).await.unwrap(), Vec::from_iter((0..count).filter(|at| *at != 4)));
            }
            assert_eq!(run(60, 0).await.unwrap_err().message, "damaged");
        }
        assert_eq!(pool.borrow(9).count, 3);
    }
}
