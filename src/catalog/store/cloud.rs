//! Builds the clients of S3, Google Cloud Storage and Azure from the environment.
//!
//! *Not here:* the URL of a bucket (`bucket`), throttling and timeouts (`transport`), `credentials`.

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, Result, RetryConfig};

use super::credentials::{aws, google};
use super::outage::InOutage;
use super::transport::{Connector, RequestCounts};
use super::versioning::Versioning;
use metrolith_env::long_work;

/// Retries a failed request only briefly, so that an outage is reported soon. Callers that can wait longer retry the
/// entire operation.
fn retry_config() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig {
            init_backoff: Duration::from_millis(100),
            max_backoff: Duration::from_secs(5),
            base: 2.0,
        },
        max_retries: 6,
        retry_timeout: Duration::from_secs(30),
    }
}

type Opened = (Arc<dyn ObjectStore>, Versioning);

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

pub(super) fn s3(name: &str, prefix: &Path, counts: &RequestCounts, in_outage: InOutage) -> Result<Opened> {
    let connector = Connector::from_env("AWS_TIMEOUT", counts, in_outage);
    let builder = aws::with_profile(AmazonS3Builder::from_env(), &variable)?.with_http_connector(connector.clone());
    // Objects are deleted one at a time, and not every server has `DeleteObjects`.
    let builder = builder.with_disable_bulk_delete(true);
    let store = Arc::new(builder.with_bucket_name(name).with_retry(retry_config()).build()?);
    let versioning = Versioning::of_s3(Arc::clone(&store), occasional_client(connector, "AWS_"), prefix);
    Ok((store, versioning))
}

pub(super) fn gs(name: &str, counts: &RequestCounts, in_outage: InOutage) -> Result<Opened> {
    let connector = Connector::from_env("GOOGLE_TIMEOUT", counts, in_outage);
    let client = occasional_client(connector.clone(), "GOOGLE_");
    let builder = google::with_federation(GoogleCloudStorageBuilder::from_env(), &variable, client)?;
    // Batches need the JSON API. All other requests use the XML API, and a gateway may offer only that.
    let builder = builder.with_disable_bulk_delete(true);
    let store = builder.with_http_connector(connector).with_bucket_name(name).with_retry(retry_config()).build()?;
    Ok((Arc::new(store), Versioning::of_google()))
}

pub(super) fn az(name: &str, counts: &RequestCounts, in_outage: InOutage) -> Result<Opened> {
    let builder =
        MicrosoftAzureBuilder::from_env().with_http_connector(Connector::from_env("AZURE_TIMEOUT", counts, in_outage));
    Ok((Arc::new(builder.with_container_name(name).with_retry(retry_config()).build()?), Versioning::default()))
}

/// A client for the rare requests that the store's own cannot make. It is built for each, because loading the
/// certificate authorities would slow every start down.
#[derive(Debug)]
struct OccasionalClient {
    connector: Connector,
    /// What the variables of the store's client begin with.
    prefix: &'static str,
}

fn occasional_client(connector: Connector, prefix: &'static str) -> HttpClient {
    HttpClient::new(OccasionalClient { connector, prefix })
}

#[async_trait::async_trait]
impl HttpService for OccasionalClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut options = ClientOptions::new();
        for (name, value) in std::env::vars_os() {
            let key = name.to_str().and_then(|name| name.strip_prefix(self.prefix)?.to_lowercase().parse().ok());
            if let Some((key, value)) = key.zip(value.to_str()) {
                options = options.with_config(key, value);
            }
        }
        // The operator has written these URLs, and the metadata services of machines have no TLS.
        let client = long_work::run(|| self.connector.connect(&options.with_allow_http(true)));
        client.map_err(|e| HttpError::new(HttpErrorKind::Unknown, e))?.execute(request).await
    }
}
