//! Serves HTTP during start-up: a node that is joining or replaying its log responds that it is starting.

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use tower::ServiceExt;

use super::status::health;

/// A router whose routes are installed after the socket starts serving.
#[derive(Clone, Default)]
pub struct StartupRouter {
    routes: Arc<OnceLock<Router>>,
    progress: Arc<Mutex<Option<String>>>,
}

impl StartupRouter {
    /// Returns the router to serve from the start.
    pub fn router(&self) -> Router {
        let Self { routes, progress } = self.clone();
        Router::new().fallback(move |request: Request| async move {
            match routes.get() {
                Some(router) => router.clone().oneshot(request).await.into_response(),
                None => starting_response(request.uri().path(), &progress).await,
            }
        })
    }

    /// Sets what the node tells its clients that it is doing.
    pub fn set_progress(&self, progress: Option<String>) {
        *self.progress.lock() = progress;
    }

    /// Installs the real routes.
    pub fn open(&self, routes: Router) {
        // Only the first call has an effect; a node builds its routes once.
        self.routes.get_or_init(|| routes);
    }
}

async fn starting_response(path: &str, progress: &Mutex<Option<String>>) -> Response {
    if matches!(path, "/-/healthy" | "/alertmanager/-/healthy") {
        return health::healthy().await.into_response();
    }
    let progress = progress.lock().as_ref().map_or_else(String::new, |progress| format!("{progress}\n"));
    let mut response = (StatusCode::SERVICE_UNAVAILABLE, format!("this node is starting\n{progress}")).into_response();
    let headers = response.headers_mut();
    headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    // A browser has no script of ours yet that could try again.
    headers.insert(header::REFRESH, HeaderValue::from_static("1"));
    headers.insert(health::STOPPING_HEADER, HeaderValue::from_static("false"));
    response
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::routing::get;

    use super::*;

    #[tokio::test]
    async fn a_starting_node_is_healthy_but_not_ready() {
        let startup_router = StartupRouter::default();
        let router = startup_router.router();
        let fetch = async |path: &str| {
            let request = Request::get(path).body(Body::empty()).unwrap();
            router.clone().oneshot(request).await.unwrap()
        };
        assert_eq!(fetch("/-/healthy").await.status(), 200);
        for path in ["/-/ready", "/api/v1/write", "/metrics", "/ui/jobs"] {
            let response = fetch(path).await;
            assert_eq!(response.status(), 503, "{path}");
            assert_eq!(response.headers()[header::RETRY_AFTER], "1");
            assert_eq!(response.headers()[header::REFRESH], "1");
        }
        startup_router.set_progress(Some("half done".into()));
        let text = axum::body::to_bytes(fetch("/-/ready").await.into_body(), 100).await.unwrap();
        assert_eq!(text, "this node is starting\nhalf done\n");
        startup_router.open(Router::new().route("/-/ready", get(|| async { "yes" })));
        assert_eq!(fetch("/-/ready").await.status(), 200);
        assert_eq!(fetch("/metrics").await.status(), 404);
    }
}
