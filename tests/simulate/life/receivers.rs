//! The servers that a cluster calls: a pager, a mirror of tenant `a`, and a scrape target.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::http::{Request, Response};
use futures::StreamExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use metrolith::proto::prometheus::WriteRequest;
use parking_lot::Mutex;
use serde_json::Value;

use crate::machine::World;
use crate::model::Key;
use crate::scheduler::Program;
use crate::wire;

pub(crate) const ADDRESS: &str = "receivers.test:80";

#[derive(Default)]
pub(crate) struct Receivers {
    /// For each notification, whether the alert fires.
    pub(crate) pages: Vec<bool>,
    pub(crate) mirrored: BTreeSet<(Key, i64)>,
    pub(crate) is_mirror_down: bool,
}

impl Receivers {
    fn receive(&mut self, path: &str, body: &[u8]) -> u16 {
        match path {
            "/pager" => {
                let page: Value = serde_json::from_slice(body).unwrap();
                println!("  page {} since {}", page["status"], page["alerts"][0]["startsAt"]);
                self.pages.push(page["status"] == "firing");
            }
            "/mirror" if self.is_mirror_down => return 503,
            "/mirror" => self.mirrored.extend(wire::samples("a", &wire::decode::<WriteRequest>(body).timeseries)),
            _ => assert_eq!(path, "/metrics"),
        }
        200
    }
}

pub(crate) fn serve(world: &World, receivers: Arc<Mutex<Receivers>>) -> Program {
    let mut connections = world.listen(ADDRESS);
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let (receivers, (head, body)) = (Arc::clone(&receivers), request.into_parts());
        async move {
            let body = to_bytes(Body::new(body), usize::MAX).await?;
            let status = receivers.lock().receive(head.uri.path(), &body);
            Response::builder()
                .status(status)
                .header("Content-Type", "text/plain")
                .body(Body::empty())
                .map_err(axum::Error::new)
        }
    });
    Box::pin(async move {
        while let Some(connection) = connections.next().await {
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(connection), service.clone()));
        }
        Ok(())
    })
}
