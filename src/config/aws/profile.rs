//! Reads AWS' shared files `config` and `credentials`, and tells whether they or the environment give the identity.
//!
//! *Invariants:* reading blocks. No error has a secret.
//!
//! *Not here:* using the keys (`http_client::aws`, `store::credentials`).

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;

/// Gives the value of an environment variable, unless it is empty.
type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// With these settings, a profile's own keys are not its identity.
const INDIRECT_SETTINGS: [&str; 4] = ["role_arn", "sso_session", "sso_start_url", "credential_process"];

/// A section of the files.
#[derive(Debug, Clone)]
pub struct Profile {
    /// `None` for the default.
    name: Option<String>,
    files: Vec<PathBuf>,
}

pub struct AwsKeys {
    pub key_id: String,
    pub secret_key: String,
    pub token: Option<String>,
}

impl Profile {
    /// An empty `name` stands for `AWS_PROFILE`, or else the default.
    pub fn new(name: &str, variable: Variables<'_>) -> Self {
        let file = |(key, name): (&str, &str)| {
            variable(key).map(PathBuf::from).or_else(|| Some(PathBuf::from(variable("HOME")?).join(".aws").join(name)))
        };
        let files = [("AWS_CONFIG_FILE", "config"), ("AWS_SHARED_CREDENTIALS_FILE", "credentials")];
        let name = Some(name.to_owned()).filter(|name| !name.is_empty()).or_else(|| variable("AWS_PROFILE"));
        Self { name, files: files.into_iter().filter_map(file).collect() }
    }

    fn name(&self) -> &str {
        self.name.as_deref().unwrap_or("default")
    }

    /// Whether it gives the identity, if it has these `settings`. Keys or a web identity in the environment come first.
    pub fn applies(&self, settings: &BTreeMap<String, String>, variable: Variables<'_>) -> bool {
        let has_identity = variable("AWS_ACCESS_KEY_ID").or_else(|| variable("AWS_WEB_IDENTITY_TOKEN_FILE")).is_some();
        !has_identity && (self.name.is_some() || settings.contains_key("aws_access_key_id"))
    }

    pub fn read(&self) -> Result<BTreeMap<String, String>, String> {
        let mut settings = BTreeMap::new();
        // A service often may not enter the home directory, or has none, and then uses a role.
        let absent = [ErrorKind::NotFound, ErrorKind::NotADirectory, ErrorKind::PermissionDenied];
        for file in &self.files {
            let bytes = match std::fs::read(file) {
                Ok(bytes) => bytes,
                Err(e) if absent.contains(&e.kind()) => continue,
                Err(e) => return Err(format!("read {}: {e}", file.display())),
            };
            let mut is_wanted = false;
            for line in String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').lines().map(str::trim) {
                if let Some((heading, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
                    is_wanted = heading.strip_prefix("profile ").unwrap_or(heading).trim() == self.name();
                } else if let Some((key, value)) = line.split_once('=').filter(|_| is_wanted) {
                    settings.insert(key.trim().to_lowercase(), value.trim().to_owned());
                }
            }
        }
        Ok(settings)
    }

    /// `remedy` says what to do about a profile that gets its keys from elsewhere.
    pub fn keys(&self, remedy: &str) -> Result<AwsKeys, String> {
        let (mut settings, name) = (self.read()?, self.name());
        let keys = settings.remove("aws_access_key_id").zip(settings.remove("aws_secret_access_key"));
        // Keys beside a role are those of another identity.
        let indirect = INDIRECT_SETTINGS.into_iter().find(|setting| settings.contains_key(*setting));
        if let Some(setting) = indirect.filter(|setting| keys.is_none() || *setting == "role_arn") {
            return Err(format!("the AWS profile {name:?} has {setting}, which is not supported: {remedy}"));
        }
        let (key_id, secret_key) = keys.ok_or_else(|| {
            let files = Vec::from_iter(self.files.iter().map(|file| file.display().to_string())).join(" and ");
            format!("the AWS profile {name:?} is missing, or has no readable aws_access_key_id and aws_secret_access_key in {files}")
        })?;
        let token = settings.remove("aws_session_token");
        // The signer panics on a text that no header can hold.
        if token.iter().chain([&key_id]).any(|text| text.contains(char::is_control)) {
            return Err(format!("a key of the AWS profile {name:?} has a control character"));
        }
        Ok(AwsKeys { key_id, secret_key, token })
    }
}

/// Fails if the environment names a role only in part. The client would then take that of the machine.
pub fn check_named_role(variable: Variables<'_>) -> Result<(), String> {
    let needs = [
        ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
        ("AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE"),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
    ];
    let mut incomplete =
        needs.into_iter().filter(|(set, needed)| variable(set).is_some() && variable(needed).is_none());
    match incomplete.next().filter(|_| variable("AWS_ACCESS_KEY_ID").is_none()) {
        Some((set, needed)) => Err(format!("{set} needs {needed}: set both, or neither to use the machine's role")),
        None => Ok(()),
    }
}
