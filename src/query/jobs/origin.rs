//! Who has sent a query, and from which panel of Grafana.
//!
//! *Invariants:* the origin follows a query to the nodes that it asks. It grants nothing.
//!
//! *Not here:* reading it from an HTTP request (`api::http::request`), what its sender has used (`accounts`).

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tonic::Request;
use tonic::metadata::MetadataValue;

/// The gRPC header with the origin, as JSON.
const HEADER: &str = "metrolith-origin-bin";

tokio::task_local! {
    static CURRENT: Arc<Origin>;
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// The user, client address or component.
    pub caller: Option<Arc<str>>,
    /// Whether `caller` names one person. A login or an address may stand for all the users of a Grafana.
    pub is_person: bool,
    pub dashboard: Option<Arc<str>>,
    pub panel: Option<Arc<str>>,
}

/// Tells the users of a tenant apart.
pub(super) type UserKey = [Option<Arc<str>>; 2];

impl Origin {
    /// A part of Metrolith, such as the ruler.
    pub fn of_component(name: &str) -> Arc<Self> {
        Arc::new(Self { caller: Some(name.into()), ..Self::default() })
    }

    /// The origin of the queries that this task starts.
    pub(crate) fn current() -> Arc<Self> {
        CURRENT.try_with(Arc::clone).unwrap_or_default()
    }

    /// The origin of another node's request. A node of the previous release sends none.
    pub fn of_request<T>(request: &Request<T>) -> Arc<Self> {
        let json = request.metadata().get_bin(HEADER).and_then(|value| value.to_bytes().ok());
        json.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
    }

    pub(crate) fn add_to<T>(&self, request: &mut Request<T>) {
        let json = serde_json::json!(self).to_string();
        request.metadata_mut().insert_bin(HEADER, MetadataValue::from_bytes(json.as_bytes()));
    }

    /// Where the person is unknown, each dashboard counts as a user, so that one does not hold up the others.
    pub(super) fn user(&self) -> UserKey {
        [self.caller.clone(), self.dashboard.clone().filter(|_| !self.is_person)]
    }
}

/// Runs `future` and attributes the queries that it starts to `origin`.
pub fn with_origin<F: Future>(origin: Arc<Origin>, future: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(origin, future)
}

/// Like [`with_origin`], for a function.
pub fn call_with_origin<T>(origin: Arc<Origin>, work: impl FnOnce() -> T) -> T {
    CURRENT.sync_scope(origin, work)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(is_person: bool, dashboard: &str) -> Origin {
        Origin { caller: Some("Zoë".into()), is_person, dashboard: Some(dashboard.into()), panel: None }
    }

    #[test]
    fn an_origin_reaches_another_node() {
        let mut request = Request::new(());
        assert_eq!(*Origin::of_request(&request), Origin::default());
        origin(true, "Übersicht\n").add_to(&mut request);
        assert_eq!(*Origin::of_request(&request), origin(true, "Übersicht\n"));
    }

    #[test]
    fn a_person_is_one_user_on_all_dashboards() {
        assert_eq!(origin(true, "a").user(), origin(true, "b").user());
        assert_ne!(origin(false, "a").user(), origin(false, "b").user());
    }
}
