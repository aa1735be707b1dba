//! On whose behalf a task reads.
//!
//! *Invariants:* a query takes its reader along in its budget. A task that is spawned to run one must be given it.
//!
//! *Not here:* finding the reader of a request (`api::http::restriction`), applying its filter (`federated`).

use std::sync::Arc;

use crate::model::LabelFilter;

tokio::task_local! {
    static READER: Reader;
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Reader {
    /// The dashboard or caller.
    pub name: Option<Arc<str>>,
    pub filter: Option<Arc<LabelFilter>>,
}

impl Reader {
    pub(crate) fn current() -> Self {
        READER.try_with(Self::clone).unwrap_or_default()
    }

    pub(crate) fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        READER.scope(self, future)
    }
}
