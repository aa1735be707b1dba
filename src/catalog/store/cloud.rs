//! Builds the clients of S3, Google Cloud Storage and Azure from the environment.
//!
//! *Not here:* the URL of a bucket (`bucket`), throttling and timeouts (`transport`).

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{BackoffConfig, ObjectStore, Result, RetryConfig};

use super::outage::InOutage;
use super::transport::{Connector, RequestCounts};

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

pub(super) fn s3(name: &str, counts: &RequestCounts, in_outage: InOutage) -> Result<Arc<dyn ObjectStore>> {
    let builder =
        AmazonS3Builder::from_env().with_http_connector(Connector::from_env("AWS_TIMEOUT", counts, in_outage));
    // Objects are deleted one at a time, and not every server has `DeleteObjects`.
    let builder = builder.with_disable_bulk_delete(true);
    Ok(Arc::new(builder.with_bucket_name(name).with_retry(retry_config()).build()?))
}

pub(super) fn gs(name: &str, counts: &RequestCounts, in_outage: InOutage) -> Result<Arc<dyn ObjectStore>> {
    let builder = GoogleCloudStorageBuilder::from_env().with_http_connector(Connector::from_env(
        "GOOGLE_TIMEOUT",
        counts,
        in_outage,
    ));
    Ok(Arc::new(builder.with_bucket_name(name).with_retry(retry_config()).build()?))
}

pub(super) fn az(name: &str, counts: &RequestCounts, in_outage: InOutage) -> Result<Arc<dyn ObjectStore>> {
    let builder =
        MicrosoftAzureBuilder::from_env().with_http_connector(Connector::from_env("AZURE_TIMEOUT", counts, in_outage));
    Ok(Arc::new(builder.with_container_name(name).with_retry(retry_config()).build()?))
}
