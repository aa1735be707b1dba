//! A client for the Prometheus HTTP API.
//!
//! *Invariants:* like real clients it requests compressed responses, unless created by [`Api::plain`].

use std::time::Duration;

use serde_json::Value;

/// An error response of the API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ErrorResponse {
    pub status: u16,
    /// The `errorType` field.
    pub kind: String,
    /// The `error` field.
    pub text: String,
}

/// A client for one server.
#[derive(Clone)]
pub(crate) struct Api {
    /// The base URL, without a path.
    pub url: String,
    client: reqwest::Client,
}

impl Api {
    pub(crate) fn new(url: &str) -> Self {
        Self::with_timeout(url, Duration::from_secs(60))
    }

    pub(crate) fn with_timeout(url: &str, timeout: Duration) -> Self {
        let client = reqwest::Client::builder().timeout(timeout).no_proxy().build().unwrap();
        Self { url: url.to_owned(), client }
    }

    /// Returns a client for the same server that names `tenant` in each request.
    pub(crate) fn as_tenant(&self, tenant: &str) -> Self {
        let headers = FromIterator::from_iter([("x-scope-orgid".parse().unwrap(), tenant.parse().unwrap())]);
        let client = reqwest::Client::builder().timeout(Duration::from_secs(60)).no_proxy().default_headers(headers);
        Self { url: self.url.clone(), client: client.build().unwrap() }
    }

    /// Returns a client for the same server that does not request compression.
    pub(crate) fn plain(&self) -> Self {
        let client = reqwest::Client::builder().timeout(Duration::from_secs(60)).no_proxy();
        let client = client.no_gzip().no_deflate().no_zstd().build().unwrap();
        Self { url: self.url.clone(), client }
    }

    /// Runs an instant query; returns its `result` or the error message.
    pub(crate) async fn instant(&self, query: &str, time_ms: i64) -> Result<Value, String> {
        Self::result(self.instant_data(query, time_ms).await?)
    }

    /// Runs a range query; returns its `result` or the error message.
    pub(crate) async fn range(&self, query: &str, start_ms: i64, end_ms: i64, step_ms: i64) -> Result<Value, String> {
        Self::result(self.range_data(query, start_ms, end_ms, step_ms).await?)
    }

    fn result(response: Result<Value, ErrorResponse>) -> Result<Value, String> {
        match response {
            Ok(mut data) => Ok(data["result"].take()),
            Err(ErrorResponse { status, kind, text }) => Err(format!("{status}: {kind}: {text}")),
        }
    }

    /// Runs an instant query; returns its `data` or the API error. The outer error is a transport failure.
    pub(crate) async fn instant_data(&self, query: &str, time_ms: i64) -> Result<Result<Value, ErrorResponse>, String> {
        self.post_query("query", &[("query", query), ("time", &seconds(time_ms))]).await
    }

    /// Like `instant_data`, for a range query.
    pub(crate) async fn range_data(
        &self,
        query: &str,
        start_ms: i64,
        end_ms: i64,
        step_ms: i64,
    ) -> Result<Result<Value, ErrorResponse>, String> {
        let (start, end, step) = (seconds(start_ms), seconds(end_ms), seconds(step_ms));
        self.post_query("query_range", &[("query", query), ("start", &start), ("end", &end), ("step", &step)]).await
    }

    async fn post_query(&self, path: &str, form: &[(&str, &str)]) -> Result<Result<Value, ErrorResponse>, String> {
        let response = self.client.post(format!("{}/api/v1/{path}", self.url)).form(form).send().await;
        let response = response.map_err(|e| format!("{path}: {e:?}"))?;
        let (status, body) = (response.status(), response.text().await.map_err(|e| e.to_string())?);
        let mut reply: Value = serde_json::from_str(&body).map_err(|e| format!("{path}: {status}: {e}: {body}"))?;
        let text = |field: &str| reply[field].as_str().unwrap_or_default().to_owned();
        Ok(match reply["status"].as_str() {
            Some("success") => Ok(reply["data"].take()),
            _ => Err(ErrorResponse { status: status.as_u16(), kind: text("errorType"), text: text("error") }),
        })
    }

    /// Returns the response's status and body.
    pub(crate) async fn post(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: Vec<u8>,
    ) -> Result<(u16, String), String> {
        let mut post = self.client.post(format!("{}{path}", self.url)).body(body);
        for (name, value) in headers {
            post = post.header(*name, *value);
        }
        let response = post.send().await.map_err(|e| format!("{path}: {e:?}"))?;
        let status = response.status().as_u16();
        Ok((status, response.text().await.map_err(|e| e.to_string())?))
    }

    /// Returns the response's status and body.
    pub(crate) async fn get(&self, path: &str) -> Result<(u16, String), String> {
        let response =
            self.client.get(format!("{}{path}", self.url)).send().await.map_err(|e| format!("{path}: {e:?}"))?;
        let status = response.status().as_u16();
        Ok((status, response.text().await.map_err(|e| e.to_string())?))
    }

    /// Runs a compaction and returns the number of blocks that it merged.
    pub(crate) async fn compact(&self) -> u64 {
        let (status, text) = self.post("/api/v1/admin/compact", &[], Vec::new()).await.unwrap();
        let response: Value = serde_json::from_str(&text).unwrap_or_else(|e| panic!("compact: {status} {text}: {e}"));
        assert_eq!((status, &response["data"]["failed"]), (200, &Value::from(0)), "{text}");
        response["data"]["blocks"].as_u64().unwrap()
    }

    /// Closes all windows and waits until they are in the bucket.
    pub(crate) async fn flush(&self) {
        let mut retries = 0..10;
        let (status, text) = loop {
            let (status, text) = self.post("/api/v1/admin/flush", &[], Vec::new()).await.unwrap();
            // A new cluster still balances its leaders. Any other failure fails the test.
            let has_moved = status == 503 && (text.contains("is led by node") || text.contains("has no leader now"));
            if !has_moved || retries.next().is_none() {
                break (status, text);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        };
        assert!((200..300).contains(&status), "flush returned {status}: {text}");
    }
}

fn seconds(ms: i64) -> String {
    format!("{}.{:03}", ms / 1000, ms % 1000)
}

/// Rows of a vector or matrix in an order that does not depend on the server.
pub(crate) fn sorted(result: &Value) -> Vec<Value> {
    let mut rows = result.as_array().cloned().unwrap_or_else(|| vec![result.clone()]);
    rows.sort_by_key(|row| {
        let mut labels: Vec<String> =
            row["metric"].as_object().into_iter().flatten().map(|(name, value)| format!("{name}={value}")).collect();
        labels.sort();
        labels.join(",")
    });
    rows
}
