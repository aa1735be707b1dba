//! Small HTTP servers for the parts that the runner plays itself.
//!
//! *Invariants:* a handler gets the whole body. Its error is answered with 502, which senders retry.
//!
//! *Not here:* the S3 server (`bucket`).

use std::net::SocketAddr;

use anyhow::{Context, Result};
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use s3s::Body;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

const MAX_BODY_BYTES: usize = 16 << 20;

/// Serves HTTP on a free port of `host` until the runtime ends.
pub async fn start<F>(
    host: &str,
    handle: impl Fn(Request<Bytes>) -> F + Clone + Send + Sync + 'static,
) -> Result<SocketAddr>
where
    F: Future<Output = Result<Response<Bytes>>> + Send + 'static,
{
    listen(host, move |stream| serve(stream, handle.clone())).await
}

/// Listens on a free port of `host`, and runs a task for each connection.
pub async fn listen<F>(host: &str, connected: impl Fn(TcpStream) -> F + Send + 'static) -> Result<SocketAddr>
where
    F: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind((host, 0)).await.with_context(|| format!("listening on {host}"))?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        loop {
            // A failed accept affects one connection, which its client retries.
            let Ok((stream, _)) = listener.accept().await else { continue };
            tokio::spawn(connected(stream));
        }
    });
    Ok(address)
}

/// Serves the requests of one connection.
pub async fn serve<F>(stream: impl AsyncRead + AsyncWrite + Unpin, handle: impl Fn(Request<Bytes>) -> F)
where
    F: Future<Output = Result<Response<Bytes>>>,
{
    let service = hyper::service::service_fn(|request: Request<Incoming>| async {
        let (head, body) = request.into_parts();
        let body = Body::from(body).store_all_limited(MAX_BODY_BYTES).await.map_err(std::io::Error::other)?;
        let answer = handle(Request::from_parts(head, body)).await;
        let answer = answer.unwrap_or_else(|e| response(StatusCode::BAD_GATEWAY, format!("{e:#}")));
        Ok::<_, std::io::Error>(answer.map(Body::from))
    });
    // An error only means that the connection closed.
    let _ = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
}

pub fn response(status: StatusCode, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response
}
