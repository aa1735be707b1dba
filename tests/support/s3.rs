//! A real S3 server in this process: `s3s-fs` behind one lock per key.
//!
//! *Invariants:* exactly one of several conditional puts of a key succeeds. Without the lock all could, because
//! `s3s-fs` checks and writes in separate steps.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use s3s::auth::SimpleAuth;
use s3s::service::{S3Service, S3ServiceBuilder};
use tower::ServiceExt;

/// Serves as both the access key id and the secret key.
const KEY: &str = "metrolith-test";

/// How the server responds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum S3Behaviour {
    Healthy,
    /// Returns 503 for every request.
    Unavailable,
    /// Never responds.
    Hangs,
    /// Refuses to read the objects whose keys have this text, as if a lifecycle rule had moved them to Glacier.
    Archives(&'static str),
    /// Shows a lifecycle rule that expires the objects with this prefix.
    Expires(&'static str),
}

/// A running server; it ends with the runtime.
pub(crate) struct S3 {
    /// `http://127.0.0.1:port`
    pub endpoint: String,
    pub bucket: &'static str,
    behaviour: Arc<Mutex<S3Behaviour>>,
}

#[derive(Clone)]
struct ServerState {
    service: S3Service,
    keys: Arc<Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>>,
    behaviour: Arc<Mutex<S3Behaviour>>,
}

impl S3 {
    /// Starts a server that stores its objects below `dir`.
    pub(crate) async fn start(dir: &Path) -> Self {
        let bucket = "metrics";
        std::fs::create_dir_all(dir.join(bucket)).unwrap();
        let mut builder = S3ServiceBuilder::new(s3s_fs::FileSystem::new(dir).unwrap());
        builder.set_auth(SimpleAuth::from_single(KEY, KEY));
        let behaviour = Arc::new(Mutex::new(S3Behaviour::Healthy));
        let shared = ServerState { service: builder.build(), keys: Arc::default(), behaviour: Arc::clone(&behaviour) };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let app = Router::new().fallback(handle_request).with_state(shared);
        tokio::spawn(async move { axum::serve(listener, app).await });
        Self { endpoint, bucket, behaviour }
    }

    /// Sets the behaviour for subsequent requests.
    pub(crate) fn set_behaviour(&self, behaviour: S3Behaviour) {
        *self.behaviour.lock() = behaviour;
    }

    /// Returns the environment variables that a client needs.
    pub(crate) fn env(&self) -> Vec<(&'static str, String)> {
        vec![
            ("AWS_ENDPOINT_URL", self.endpoint.clone()),
            ("AWS_ALLOW_HTTP", "true".to_owned()),
            ("AWS_REGION", "us-east-1".to_owned()),
            ("AWS_ACCESS_KEY_ID", KEY.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", KEY.to_owned()),
        ]
    }
}

async fn handle_request(State(shared): State<ServerState>, request: Request) -> Response {
    let behaviour = *shared.behaviour.lock();
    match behaviour {
        S3Behaviour::Archives(text) if request.method() == Method::GET && request.uri().path().contains(text) => {
            return (StatusCode::FORBIDDEN, "<Error><Code>InvalidObjectState</Code></Error>").into_response();
        }
        S3Behaviour::Expires(prefix) if request.uri().query().is_some_and(|query| query.contains("lifecycle")) => {
            let rule =
                format!("<Status>Enabled</Status><Prefix>{prefix}</Prefix><Expiration><Days>9</Days></Expiration>");
            return format!("<LifecycleConfiguration><Rule>{rule}</Rule></LifecycleConfiguration>").into_response();
        }
        S3Behaviour::Healthy | S3Behaviour::Archives(_) | S3Behaviour::Expires(_) => {}
        S3Behaviour::Unavailable => return StatusCode::SERVICE_UNAVAILABLE.into_response(),
        S3Behaviour::Hangs => std::future::pending().await,
    }
    // Some S3 servers lack `DeleteObjects`, so nodes must not need it.
    if request.uri().query() == Some("delete") {
        return StatusCode::NOT_IMPLEMENTED.into_response();
    }
    let is_write = matches!(*request.method(), Method::PUT | Method::POST | Method::DELETE);
    let lock = is_write.then(|| Arc::clone(shared.keys.lock().entry(request.uri().path().to_owned()).or_default()));
    // Hold the lock until the response is ready, to make check and write atomic.
    let _guard = match &lock {
        Some(lock) => Some(lock.lock().await),
        None => None,
    };
    match shared.service.oneshot(request).await {
        Ok(response) => response.map(Body::new),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:?}")).into_response(),
    }
}
