//! Sends requests to AWS, with credentials from where its SDKs look, signed by Signature Version 4.
//!
//! *Flow:* the first of these that is set gives the credentials, with which a configured role is then assumed:
//! 1. The keys in the settings, or the profile that they name.
//! 2. Keys or a web identity in the environment.
//! 3. The profile `AWS_PROFILE`, or the profile `default` if it has keys.
//! 4. The role of the container or the instance.
//!
//! *Invariants:* a profile is read for each request, so rotating its keys needs no reload. No error has a secret.
//!
//! *Not here:* the settings and profiles (`config::aws`), the credentials of the bucket (`store::credentials`).

use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use hyper::header::AUTHORIZATION;
use object_store::aws::{AmazonS3Builder, AwsAuthorizer, AwsCredential, AwsCredentialProvider};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tokio::time::Instant;
use url::Url;

use super::{HttpClient, Request, Response};
use metrolith_config::aws::{AwsKeys, AwsLogin, Profile, check_named_role, validate_region};
use metrolith_config::http::{HttpSection, header_value};
use metrolith_env::work::run_blocking;

/// The shortest session that STS grants, and the age at which it is renewed.
const SESSION_SECONDS: &str = "900";
const SESSION_RENEWAL: Duration = Duration::from_secs(600);
const METADATA_ENDPOINT: &str = "http://169.254.169.254";
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);

type Environment<'a> = &'a (dyn Fn(&str) -> Option<String> + Sync);

pub struct Aws {
    pub region: String,
    login: AwsLogin,
    source: Source,
    sts_endpoint: Option<String>,
    /// The credentials of the assumed role, and when to renew them.
    session: Mutex<Option<(Arc<AwsCredential>, Instant)>>,
}

enum Source {
    Keys(Arc<AwsCredential>),
    Profile(Profile),
    /// Fetches and renews temporary credentials.
    Provider(AwsCredentialProvider),
}

impl Aws {
    #[metrolith_macros::boxed]
    pub async fn new(login: AwsLogin, environment: Environment<'_>) -> Result<Self, String> {
        let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
        let profile = Profile::new(&login.profile, &variable);
        let mut settings = with_files(&profile, Profile::read).await?;
        let region = Some(login.region.clone()).filter(|region| !region.is_empty());
        let region = region.or_else(|| variable("AWS_REGION")).or_else(|| variable("AWS_DEFAULT_REGION"));
        let region = match region.or_else(|| settings.remove("region")) {
            Some(region) => region,
            None => instance_region(variable("AWS_EC2_METADATA_SERVICE_ENDPOINT")).await.map_err(|reason| {
                format!("set region, because the instance metadata service did not tell it: {reason}")
            })?,
        };
        validate_region(&region)?;
        let source = if !login.access_key.is_empty() {
            let (key_id, secret_key) = (login.access_key.clone(), login.secret_key.0.clone());
            Source::Keys(Arc::new(AwsCredential { key_id, secret_key, token: None }))
        } else if !login.profile.is_empty() || profile.applies(&settings, &variable) {
            Source::Profile(profile)
        } else {
            check_named_role(&variable)?;
            // `object_store` has the providers, and hands them out only with a bucket.
            let builder = AmazonS3Builder::from_env().with_bucket_name("unused").with_region(&region);
            let store = run_blocking(|| builder.build()).await.map_err(|e| e.to_string())?;
            Source::Provider(Arc::clone(store.map_err(|e| format!("find AWS credentials: {e}"))?.credentials()))
        };
        Ok(Self { region, login, source, sts_endpoint: variable("AWS_ENDPOINT_URL_STS"), session: Mutex::default() })
    }

    /// The URL of a service in this region.
    pub fn endpoint(&self, service: &str) -> Result<Url, String> {
        let suffix = if self.region.starts_with("cn-") { ".cn" } else { "" };
        Url::parse(&format!("https://{service}.{}.amazonaws.com{suffix}/", self.region)).map_err(|e| e.to_string())
    }

    /// Fails if there is no response. Any status is a response.
    #[metrolith_macros::boxed]
    pub async fn send(&self, client: &HttpClient, service: &str, request: Request) -> Result<Response, String> {
        let credential = match self.login.role_arn.as_str() {
            "" => self.own_credential().await?,
            role => self.assume(client, role).await?,
        };
        self.send_as(&credential, client, service, request).await
    }

    async fn send_as(
        &self,
        credential: &AwsCredential,
        client: &HttpClient,
        service: &str,
        mut request: Request,
    ) -> Result<Response, String> {
        sign(&mut request, credential, service, &self.region)?;
        let mut response = client.send(&request).await?;
        response.secrets.extend(credential.token.iter().chain([&credential.secret_key]).cloned());
        Ok(response)
    }

    async fn own_credential(&self) -> Result<Arc<AwsCredential>, String> {
        match &self.source {
            Source::Keys(keys) => Ok(Arc::clone(keys)),
            Source::Profile(profile) => {
                let remedy = "set role_arn here, and name its source_profile";
                let AwsKeys { key_id, secret_key, token } = with_files(profile, |profile| profile.keys(remedy)).await?;
                Ok(Arc::new(AwsCredential { key_id, secret_key, token }))
            }
            Source::Provider(provider) => provider.get_credential().await.map_err(|e| {
                format!("no AWS credentials: set access_key or profile, or give the pod or instance a role: {e}")
            }),
        }
    }

    async fn assume(&self, client: &HttpClient, role: &str) -> Result<Arc<AwsCredential>, String> {
        let mut session = self.session.lock().await;
        if let Some((credential, _)) = session.as_ref().filter(|(_, renew_at)| Instant::now() < *renew_at) {
            return Ok(Arc::clone(credential));
        }
        let url = self.sts_endpoint.clone().map_or_else(|| self.endpoint("sts").map(String::from), Ok)?;
        let form = [
            ("Action", "AssumeRole"),
            ("Version", "2011-06-15"),
            ("RoleArn", role),
            ("RoleSessionName", "metrolith"),
            ("DurationSeconds", SESSION_SECONDS),
            ("ExternalId", &self.login.external_id.0),
        ];
        let request = Request::post_form(&url, form.into_iter().filter(|(_, value)| !value.is_empty()))?;
        let (own, renew_at) = (self.own_credential().await?, Instant::now() + SESSION_RENEWAL);
        let answer = self
            .send_as(&own, client, "sts", request)
            .await
            .and_then(|response| parse_xml::<Assumed>(&response.into_success()?));
        let keys = answer.map_err(|reason| format!("assume the role {role}: {reason}"))?.assume_role_result.credentials;
        let (key_id, secret_key) = (keys.access_key_id, keys.secret_access_key);
        let credential = Arc::new(AwsCredential { key_id, secret_key, token: Some(keys.session_token) });
        *session = Some((Arc::clone(&credential), renew_at));
        Ok(credential)
    }
}

async fn with_files<T: Send + 'static>(
    profile: &Profile,
    read: impl FnOnce(&Profile) -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let profile = profile.clone();
    run_blocking(move || read(&profile)).await.map_err(|e| e.to_string())?
}

fn sign(request: &mut Request, credential: &AwsCredential, service: &str, region: &str) -> Result<(), String> {
    // The signer panics on a text that no header can hold.
    for text in credential.token.iter().chain([&credential.key_id]) {
        header_value(&AUTHORIZATION, text)?;
    }
    let message = hyper::Request::builder().method(request.method.clone()).uri(request.url.as_str());
    let mut message = message.body(request.body.clone().into()).map_err(|e| format!("invalid URL: {e}"))?;
    let signed = AwsAuthorizer::new(credential, service, region).try_authorize(&mut message, None);
    signed.map_err(|e| format!("sign the request: {e}"))?;
    request.headers.extend(message.into_parts().0.headers);
    Ok(())
}

pub(crate) fn parse_xml<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    let text = std::str::from_utf8(body).map_err(|e| format!("the answer is no XML: {e}"))?;
    quick_xml::de::from_str(text).map_err(|e| format!("unexpected answer: {e}"))
}

async fn instance_region(endpoint: Option<String>) -> Result<String, String> {
    let client = run_blocking(|| HttpClient::new(HttpSection::default().http_config(), METADATA_TIMEOUT));
    let client = client.await.map_err(|e| e.to_string())??;
    let endpoint = endpoint.as_deref().unwrap_or(METADATA_ENDPOINT).trim_end_matches('/');
    let mut login = Request { method: Method::PUT, ..Request::get(&format!("{endpoint}/latest/api/token"))? };
    login.headers.insert("x-aws-ec2-metadata-token-ttl-seconds", 60.into());
    let token = client.send(&login).await?.into_success()?;
    let mut request = Request::get(&format!("{endpoint}/latest/meta-data/placement/region"))?;
    request.headers.insert("x-aws-ec2-metadata-token", header_value(&AUTHORIZATION, &String::from_utf8_lossy(&token))?);
    Ok(String::from_utf8_lossy(&client.send(&request).await?.into_success()?).trim().to_owned())
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Assumed {
    assume_role_result: Role,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Role {
    credentials: SessionKeys,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SessionKeys {
    access_key_id: String,
    secret_access_key: String,
    session_token: String,
}
