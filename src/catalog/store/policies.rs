//! Answers the refusals that come from the settings of a bucket: Object Lock, and archive tiers.
//!
//! *Invariants:* uploads get a checksum only once the store has asked for one. An object in an archive tier is neither
//! missing nor damaged, so nothing gives it up.
//!
//! *Not here:* throttling (`transport`), old versions (`versioning`).

use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http_body_util::BodyExt;
use hyper::header::HeaderValue;
use hyper::{Method, StatusCode};
use md5::{Digest, Md5};
use object_store::client::{HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService};
use percent_encoding::percent_decode_str;

/// Unlike the headers `x-amz-checksum-…`, it needs no signature, and can be added in the middle of a multipart upload.
const CONTENT_MD5: &str = "content-md5";
/// The error codes of S3 and of Azure.
const ARCHIVE_CODES: [&str; 2] = ["InvalidObjectState", "BlobArchived"];

/// A lifecycle rule has moved an object to where it cannot be read.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{path} is in an archive tier: bring it back to a storage class that can be read at once (docs/buckets.md)")]
pub struct InArchiveTier {
    path: String,
}

impl InArchiveTier {
    /// Finds this error in the source chain of `e`.
    pub fn find_in<'e>(e: &'e (dyn std::error::Error + 'static)) -> Option<&'e Self> {
        std::iter::successors(Some(e), |e| e.source()).find_map(|e| e.downcast_ref())
    }
}

#[derive(Debug)]
pub(super) struct FollowPolicies {
    client: HttpClient,
    needs_checksums: AtomicBool,
}

impl FollowPolicies {
    pub(super) fn new(client: HttpClient) -> Self {
        Self { client, needs_checksums: AtomicBool::new(false) }
    }

    async fn upload(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if !self.needs_checksums.load(Ordering::Relaxed) {
            let response = self.client.execute(request.clone()).await?;
            if response.status() != StatusCode::BAD_REQUEST {
                return Ok(response);
            }
            let (response, text) = with_text(response).await?;
            if !text.to_lowercase().contains(CONTENT_MD5) {
                return Ok(response);
            }
            self.needs_checksums.store(true, Ordering::Relaxed);
        }
        self.client.execute(with_checksum(request).await?).await
    }

    async fn download(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let uri = request.uri().clone();
        let response = self.client.execute(request).await?;
        if !matches!(response.status(), StatusCode::FORBIDDEN | StatusCode::CONFLICT) {
            return Ok(response);
        }
        let (response, text) = with_text(response).await?;
        if !ARCHIVE_CODES.iter().any(|code| text.contains(code)) {
            return Ok(response);
        }
        let path = percent_decode_str(uri.path().trim_start_matches('/')).decode_utf8_lossy().into_owned();
        // The client repeats no error of this kind.
        Err(HttpError::new(HttpErrorKind::Unknown, InArchiveTier { path }))
    }
}

#[async_trait::async_trait]
impl HttpService for FollowPolicies {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        match *request.method() {
            Method::PUT => self.upload(request).await,
            Method::GET => self.download(request).await,
            _ => self.client.execute(request).await,
        }
    }
}

async fn with_text(response: HttpResponse) -> Result<(HttpResponse, String), HttpError> {
    let (head, body) = response.into_parts();
    let body = body.bytes().await?;
    let text = String::from_utf8_lossy(&body).into_owned();
    Ok((HttpResponse::from_parts(head, body.into()), text))
}

async fn with_checksum(mut request: HttpRequest) -> Result<HttpRequest, HttpError> {
    let (mut body, mut digest) = (request.body().clone(), Md5::new());
    while let Some(frame) = body.frame().await {
        frame?.data_ref().into_iter().for_each(|data| digest.update(data));
    }
    let value = HeaderValue::try_from(BASE64_STANDARD.encode(digest.finalize()));
    request.headers_mut().insert(CONTENT_MD5, value.map_err(|e| HttpError::new(HttpErrorKind::Unknown, e))?);
    Ok(request)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use object_store::PutPayload;
    use parking_lot::Mutex;

    use super::*;

    /// Gives a request without a checksum this answer. It lists the checksums that it gets.
    #[derive(Debug)]
    struct Strict(u16, &'static str, Arc<Mutex<Vec<String>>>);

    #[async_trait::async_trait]
    impl HttpService for Strict {
        async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
            let checksum = request.headers().get(CONTENT_MD5).map(|value| value.to_str().unwrap().to_owned());
            let status = if checksum.is_some() { 200 } else { self.0 };
            self.2.lock().push(checksum.unwrap_or_default());
            Ok(hyper::Response::builder().status(status).body(Bytes::from(self.1).into()).unwrap())
        }
    }

    #[tokio::test]
    async fn uploads_have_a_checksum_once_the_store_has_asked_for_one() {
        // Of "abc", from RFC 1321.
        let md5 = "kAFQmDzST7DWlj99KOF/cg==";
        for (status, text, expected, checksums) in [
            (400, "Content-MD5 OR x-amz-checksum- HTTP header is required", 200, vec!["", md5, md5]),
            (400, "Missing required header for this request: Content-Md5.", 200, vec!["", md5, md5]),
            (400, "EntityTooLarge", 400, vec!["", ""]),
            (200, "", 200, vec!["", ""]),
        ] {
            let seen = Arc::new(Mutex::default());
            let client = FollowPolicies::new(HttpClient::new(Strict(status, text, Arc::clone(&seen))));
            for _ in 0..2 {
                let body = PutPayload::from_iter([Bytes::from("a"), Bytes::from("bc")]);
                let response = client.call(hyper::Request::put("/a").body(body.into()).unwrap()).await.unwrap();
                assert_eq!(response.status(), expected);
                assert_eq!(response.into_body().bytes().await.unwrap(), text);
            }
            assert_eq!(*seen.lock(), checksums, "{text}");
        }
    }

    #[tokio::test]
    async fn an_archived_object_is_named_and_other_refusals_stay() {
        for (status, code) in [(403, "InvalidObjectState"), (409, "BlobArchived"), (403, "AccessDenied")] {
            let client = FollowPolicies::new(HttpClient::new(Strict(status, code, Arc::default())));
            match client.call(hyper::Request::get("/b/kind%3Dsamples").body(Bytes::new().into()).unwrap()).await {
                Ok(response) => assert_eq!((response.status().as_u16(), code), (403, "AccessDenied")),
                Err(e) => assert_eq!(InArchiveTier::find_in(&e).unwrap().path, "b/kind=samples"),
            }
        }
    }
}
