//! A *drill* is a cluster on a marked copy of a bucket. It notifies, sends and scrapes nothing until it is *promoted*.
//!
//! *Invariants:*
//! - The drill precedes the cluster in meta's log, so every state that lists a node knows of it.
//! - The mark is read only when a cluster is created. Nothing turns an existing cluster into a drill.
//! - The mark goes before the drill ends, so the successor of a promoted cluster is never silent.
//!
//! *Not here:* keeping silent (`alerting::notify`, `alerting::alertmanager`, `ingest::pipeline`, `scrape`, `sending`).

use bytes::Bytes;

use super::amendment::Amendment;
use super::editor::to_error;
use super::{Client, State, Views};
use crate::error::{Error, HasKind};
use crate::store::{self, Bucket};

/// Takes the place of a receiver's answer.
pub const WITHHELD: &str = "not sent: this cluster is a drill until `metrolith cluster promote`";

/// The drill's end is kept as the sequence of this application, because `State` is public and can get no field.
const APP: &str = "drill-end";
const OPEN_END: i64 = i64::MAX;

impl State {
    #[doc(hidden)]
    pub fn is_drill(&self) -> bool {
        self.drill_end_ms() == Some(OPEN_END)
    }

    /// `None` during a drill, and if there was none.
    #[doc(hidden)]
    pub fn promoted_ms(&self) -> Option<i64> {
        self.drill_end_ms().filter(|ms| *ms != OPEN_END)
    }

    fn drill_end_ms(&self) -> Option<i64> {
        self.applications.get(APP).map(|ms| ms.cast_signed())
    }

    pub(super) fn set_drill_end(&mut self, end_ms: i64) {
        if self.cluster.is_none() || self.is_drill() {
            self.applications.insert(APP.to_owned(), end_ms.cast_unsigned());
        }
    }
}

/// The entry that must be committed before a cluster is created on `bucket`, if any.
pub async fn founding_entry(bucket: &Bucket, state: &State) -> Result<Option<Bytes>, store::Error> {
    let is_marked = !bucket.is_read_only() && bucket.is_drill().await?;
    // An interrupted start may have been on another bucket.
    let end_ms = if is_marked { OPEN_END } else { 0 };
    Ok((is_marked != state.is_drill()).then(|| Amendment::SetDrillEnd(end_ms).encode()))
}

/// Ends the drill, if there is one. It can be repeated.
pub async fn promote(meta: &Client, bucket: &Bucket) -> Result<(), Error> {
    let unmarked = bucket.unmark_drill().await;
    unmarked.map_err(|e| Error::new(e.kind(), format!("remove the mark of the drill from the bucket: {e}")))?;
    if meta.views.current().is_drill() {
        Amendment::SetDrillEnd(meta.clock.now_ms()).propose(meta).await?;
        meta.barrier().await.map_err(to_error)?;
    }
    Ok(())
}

/// Resolves once the cluster is no drill.
pub async fn ended(views: &Views) {
    let mut views = views.clone();
    while views.current().is_drill() {
        if views.changed().await.is_none() {
            return std::future::pending().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::{ClusterId, snapshot};

    async fn begin_on(bucket: &Bucket, state: &mut State) {
        let entry = founding_entry(bucket, state).await.unwrap().unwrap();
        Amendment::decode(&entry).unwrap().apply(state);
    }

    #[tokio::test]
    async fn only_a_new_cluster_on_a_marked_bucket_becomes_a_drill() {
        let [marked, plain] = ["memory://"; 2].map(|url| Bucket::open(url).unwrap());
        let mut state = State::default();
        marked.mark_as_drill().await.unwrap();
        assert_eq!(founding_entry(&plain, &state).await.unwrap(), None);
        assert_eq!(founding_entry(&marked.clone().read_only(), &state).await.unwrap(), None);
        for (bucket, is_drill) in [(&marked, true), (&plain, false), (&marked, true)] {
            begin_on(bucket, &mut state).await;
            assert_eq!(state.is_drill(), is_drill);
        }
        state.cluster = Some(ClusterId(uuid::Uuid::from_u128(1)));
        state = snapshot::decode(snapshot::encode(&state).into()).unwrap();
        assert_eq!((state.is_drill(), state.promoted_ms()), (true, None));
        for end_ms in [7, 9, OPEN_END] {
            state.set_drill_end(end_ms);
            assert_eq!((state.is_drill(), state.promoted_ms()), (false, Some(7)));
        }
    }
}
