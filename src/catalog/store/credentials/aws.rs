//! Signs the requests to S3 with the keys of a profile.
//!
//! *Invariants:* the files are read again while the node runs, so rotating the keys needs no restart.
//!
//! *Not here:* the files, and when a profile applies (`config::aws`).

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential};
use object_store::{CredentialProvider, Result};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{Variables, failure};
use metrolith_config::aws::{AwsKeys, Profile, check_named_role};
use metrolith_env::work::run_blocking;

const REREAD_INTERVAL: Duration = Duration::from_secs(5);
const REMEDY: &str = "put its keys into the environment: aws configure export-credentials --format env";

pub(in crate::store) fn with_profile(mut builder: AmazonS3Builder, variable: Variables<'_>) -> Result<AmazonS3Builder> {
    let profile = Profile::new("", variable);
    let settings = profile.read().map_err(failure)?;
    if !profile.applies(&settings, variable) {
        return check_named_role(variable).map(|()| builder).map_err(failure);
    }
    let lacks_region = builder.get_config_value(&AmazonS3ConfigKey::Region).is_none();
    if let Some(region) = settings.get("region").filter(|_| lacks_region) {
        builder = builder.with_region(region);
    }
    let first = read(&profile)?;
    Ok(builder.with_credentials(Arc::new(ProfileKeys { profile, last: Mutex::new((first, Instant::now())) })))
}

fn read(profile: &Profile) -> Result<Arc<AwsCredential>> {
    let AwsKeys { key_id, secret_key, token } = profile.keys(REMEDY).map_err(failure)?;
    Ok(Arc::new(AwsCredential { key_id, secret_key, token }))
}

/// The keys, and when they were read.
#[derive(Debug)]
struct ProfileKeys {
    profile: Profile,
    last: Mutex<(Arc<AwsCredential>, Instant)>,
}

#[async_trait::async_trait]
impl CredentialProvider for ProfileKeys {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> Result<Arc<AwsCredential>> {
        let mut last = self.last.lock().await;
        if last.1.elapsed() >= REREAD_INTERVAL {
            let profile = self.profile.clone();
            let keys = run_blocking(move || read(&profile)).await.map_err(|e| failure(e.to_string()))??;
            *last = (keys, Instant::now());
        }
        Ok(Arc::clone(&last.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn builder_with(home: &std::path::Path, variables: &[(&str, &str)]) -> Result<AmazonS3Builder> {
        let variable = |name: &str| match name {
            "HOME" => Some(home.display().to_string()),
            _ => variables.iter().find(|(set, _)| *set == name).map(|(_, value)| (*value).to_owned()),
        };
        // These keys stand for whatever the client finds itself.
        let own = AmazonS3Builder::new().with_bucket_name("b").with_access_key_id("OWN").with_secret_access_key("s");
        with_profile(own, &variable)
    }

    #[tokio::test(start_paused = true)]
    async fn a_named_identity_signs_or_is_an_error() {
        let home = tempfile::tempdir().unwrap();
        let signer = async |variables: &[(&str, &str)]| match builder_with(home.path(), variables) {
            Ok(builder) => builder.build().unwrap().credentials().get_credential().await.unwrap().key_id.clone(),
            Err(e) => e.to_string(),
        };
        assert_eq!(signer(&[]).await, "OWN");
        let save = |key: &str| {
            let keys = |id| format!("aws_access_key_id = {id}\r\naws_secret_access_key = s\r\n");
            let others = "[role]\nrole_arn = r\n[profile sso]\nsso_session = s\n[bad]\naws_secret_access_key = s\n";
            let text = format!(
                "\u{feff}[default]\n{}[ops]\nregion = eu-1\n{}{others}{}",
                keys("DEFAULT"),
                keys(key),
                keys("a\u{1}")
            );
            std::fs::create_dir_all(home.path().join(".aws")).unwrap();
            std::fs::write(home.path().join(".aws/credentials"), text).unwrap();
        };
        for (variable, expected) in
            [("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"), ("AWS_ROLE_ARN", "AWS_WEB_IDENTITY")]
        {
            assert!(signer(&[(variable, "x")]).await.contains(expected), "{variable}");
        }
        save("OPS");
        for (variables, expected) in [
            (&[][..], "DEFAULT"),
            (&[("AWS_PROFILE", "ops")], "OPS"),
            (&[("AWS_PROFILE", "ops"), ("AWS_ACCESS_KEY_ID", "OWN")], "OWN"),
            (&[("AWS_PROFILE", "typo")], "\"typo\" is missing, or has no readable aws_access_key_id"),
            (&[("AWS_PROFILE", "role")], "export-credentials"),
            (&[("AWS_PROFILE", "sso")], "export-credentials"),
            (&[("AWS_PROFILE", "bad")], "control character"),
        ] {
            let found = signer(variables).await;
            assert!(found.contains(expected), "{variables:?}: {found}");
        }
        let builder = builder_with(home.path(), &[("AWS_PROFILE", "ops")]).unwrap();
        assert_eq!(builder.get_config_value(&AmazonS3ConfigKey::Region).unwrap(), "eu-1");
        let store = builder.build().unwrap();
        save("ROTATED");
        tokio::time::sleep(REREAD_INTERVAL).await;
        assert_eq!(store.credentials().get_credential().await.unwrap().key_id, "ROTATED");
    }
}
