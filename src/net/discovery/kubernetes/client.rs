//! Requests to an API server: through `kube` with a service account or a credential program, and otherwise through
//! `http_client`.
//!
//! *Invariants:* no wait is unbounded. No error contains a secret.
//!
//! *Not here:* what is requested (`watch`).

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use kube::client::AuthError;

use tokio::time::timeout;
use url::Url;

use super::kubeconfig;
use crate::discovery::source::{MAX_DOCUMENT_BYTES, blocking};
use crate::http_client::{HttpClient, Request};
use metrolith_config::discovery::KubernetesConfig;
use metrolith_config::http::HttpConfig;
use metrolith_env::memory::{Memory, Need};
use metrolith_model::error::root_cause;

/// A little more than the minute after which an API server gives up a list.
const MAX_SILENCE: Duration = Duration::from_secs(70);

/// An API server, and the credentials for it.
#[derive(Clone, PartialEq)]
pub(super) enum Server {
    InCluster,
    Kubeconfig(PathBuf),
    Url(Url, Box<HttpConfig>),
}

pub(super) enum Client {
    Kube(kube::Client),
    Http(Url, Box<HttpClient>),
}

pub(super) struct Body(BoxStream<'static, Result<Bytes, String>>);

/// Why a request has failed.
pub(super) struct Failure {
    pub reason: String,
    /// Of the answer, if there was one.
    pub status: Option<hyper::StatusCode>,
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self { reason, status: None }
    }
}

impl Server {
    pub(super) fn of(config: &KubernetesConfig) -> Result<Self, String> {
        Ok(match &config.kubeconfig_file {
            Some(file) => Self::Kubeconfig(file.clone()),
            None if config.api_server.0.is_empty() => Self::InCluster,
            None => Self::Url(config.api_url()?, Box::new(config.http_config())),
        })
    }

    /// Reads the credentials, for which a kubeconfig file may run a program.
    pub(super) async fn client(self) -> Result<Client, String> {
        let client = blocking(move || {
            let mut config = match self {
                Self::Url(url, settings) => {
                    return Ok(Client::Http(url, Box::new(HttpClient::new(*settings, MAX_SILENCE)?)));
                }
                Self::Kubeconfig(file) => {
                    let config = kubeconfig::read(&file)?;
                    let in_file = |reason| format!("{}: {reason}", file.display());
                    if let Some((url, settings)) = kubeconfig::as_http_config(&config).map_err(in_file)? {
                        return Ok(Client::Http(
                            url,
                            Box::new(HttpClient::new(settings, MAX_SILENCE).map_err(in_file)?),
                        ));
                    }
                    config
                }
                Self::InCluster => kube::Config::incluster().map_err(|e| {
                    format!("found no service account ({e}): mount its token, or set api_server or kubeconfig_file")
                })?,
            };
            // The watch retries, and reports the failure meanwhile.
            config.default_retry = false;
            kube::Client::try_from(config).map(Client::Kube).map_err(describe)
        });
        timeout(MAX_SILENCE, client).await.map_err(|_| format!("got no credentials in {MAX_SILENCE:?}"))?
    }
}

impl Client {
    /// Fails unless the status is a success.
    pub(super) async fn get(&self, request: hyper::Request<Vec<u8>>, memory: &Memory) -> Result<Body, Failure> {
        match self {
            Self::Http(url, client) => {
                let request = Request::get(&format!("{}{}", url.as_str().trim_end_matches('/'), request.uri()))?;
                let answer = client.stream(&request).await?;
                let body =
                    answer.map_err(|refusal| Failure { reason: refusal.describe(), status: Some(refusal.status) })?;
                Ok(Body(body.into_data_stream().map_err(|e| root_cause(&e)).boxed()))
            }
            Self::Kube(client) => {
                let response = timeout(MAX_SILENCE, client.send(request.map(Into::into))).await;
                let (head, body) = response.map_err(|_| silence())?.map_err(describe)?.into_parts();
                let body = Body(body.into_data_stream().map_err(describe).boxed());
                if head.status.is_success() {
                    return Ok(body);
                }
                let status: serde_json::Value =
                    serde_json::from_slice(&body.read_all(memory).await?).unwrap_or_default();
                let reason =
                    format!("answered {}: {}", head.status, status["message"].as_str().unwrap_or("no reason given"));
                Err(Failure { reason, status: Some(head.status) })
            }
        }
    }
}

impl Body {
    /// Appends the next bytes to `buffer`. Returns false at the end.
    pub(super) async fn read(&mut self, buffer: &mut Vec<u8>) -> Result<bool, String> {
        let Some(bytes) = timeout(MAX_SILENCE, self.0.try_next()).await.map_err(|_| silence())?? else {
            return Ok(false);
        };
        if buffer.len() + bytes.len() > MAX_DOCUMENT_BYTES {
            return Err(format!("the response is larger than {MAX_DOCUMENT_BYTES} bytes"));
        }
        buffer.extend_from_slice(&bytes);
        Ok(true)
    }

    pub(super) async fn read_all(mut self, memory: &Memory) -> Result<Vec<u8>, String> {
        let mut bytes = Vec::new();
        while self.read(&mut bytes).await? {
            memory.admit(bytes.len(), Need::Routine)?;
        }
        Ok(bytes)
    }
}

fn describe(error: kube::Error) -> String {
    let auth = match &error {
        kube::Error::Auth(e) => Some(e),
        kube::Error::Service(e) => e.downcast_ref(),
        _ => None,
    };
    match auth {
        // Its message has the program's output, and so perhaps a token.
        Some(AuthError::AuthExecRun { cmd, out }) => {
            format!("the credential program {cmd} failed with {}", out.status)
        }
        Some(e) => e.to_string(),
        None => root_cause(&error),
    }
}

fn silence() -> String {
    format!("timed out after {MAX_SILENCE:?}")
}
