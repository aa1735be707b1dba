//! The settings with which Prometheus' sections log in to AWS.
//!
//! *Not here:* finding credentials and signing (`http_client::aws`).

mod profile;

use crate::http::Secret;
pub use profile::{AwsKeys, Profile, check_named_role};

/// An empty value is not set.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AwsLogin {
    pub region: String,
    pub access_key: String,
    pub secret_key: Secret,
    /// A profile of the shared credentials file.
    pub profile: String,
    /// A role to assume with those credentials.
    pub role_arn: String,
    pub external_id: Secret,
}

impl AwsLogin {
    /// Whether the credentials or the region come from the node's files, environment or role.
    pub fn uses_the_node(&self) -> bool {
        self.access_key.is_empty() || self.region.is_empty() || !self.profile.is_empty()
    }

    pub fn validate(&self) -> Result<(), String> {
        if self.access_key.is_empty() != self.secret_key.0.is_empty() {
            return Err("access_key and secret_key must be set together".into());
        }
        if !self.external_id.0.is_empty() && self.role_arn.is_empty() {
            return Err("external_id needs role_arn".into());
        }
        validate_region(&self.region)
    }
}

/// A region becomes a part of host names.
pub fn validate_region(region: &str) -> Result<(), String> {
    match region.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') {
        true => Ok(()),
        false => Err(format!("region: expected a name such as eu-west-1, got {region:?}")),
    }
}
