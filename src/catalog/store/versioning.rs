//! Tells whether the bucket keeps the objects that are deleted or replaced, and what its lifecycle rules remove.
//!
//! *Invariants:* a node needs no permission for this. Without one, it sees no rule.
//!
//! *Not here:* the finding (`health::bucket`), sparing listings (`recovery::objects`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use object_store::aws::AmazonS3;
use object_store::client::HttpClient;
use object_store::path::Path;
use object_store::signer::{SignedUrlOptions, Signer};
use object_store::{GetOptions, PutResult};
use serde::Deserialize;

use super::{Bucket, layout};

const SIGNATURE_VALIDITY: Duration = Duration::from_secs(900);

#[derive(Debug, Default)]
pub(super) struct Versioning {
    is_on: AtomicBool,
    /// Google numbers the contents of an object even if it keeps only the last.
    numbers_all_writes: bool,
    rules: Option<S3Rules>,
}

#[derive(Debug)]
struct S3Rules {
    store: Arc<AmazonS3>,
    client: HttpClient,
    /// What all keys begin with.
    prefix: String,
}

impl Versioning {
    pub(super) fn of_s3(store: Arc<AmazonS3>, client: HttpClient, prefix: &Path) -> Self {
        let prefix = String::from_iter(prefix.parts().map(|part| format!("{}/", part.as_ref())));
        Self { rules: Some(S3Rules { store, client, prefix }), ..Self::default() }
    }

    pub(super) fn of_google() -> Self {
        Self { numbers_all_writes: true, ..Self::default() }
    }

    pub(super) fn note_write(&self, written: &PutResult) {
        if !self.numbers_all_writes {
            // S3 answers "null" while versioning is suspended.
            self.is_on.store(written.version.as_deref().is_some_and(|id| id != "null"), Ordering::Relaxed);
        }
    }
}

impl Bucket {
    /// As far as the writes of this process have shown.
    pub fn is_versioned(&self) -> bool {
        self.versioning.is_on.load(Ordering::Relaxed)
    }

    /// Looks whether an object that was `written` and then deleted is still there.
    pub(super) async fn probe_versioning(&self, key: &Path, written: PutResult) {
        if self.versioning.numbers_all_writes && written.version.is_some() {
            let options = GetOptions { version: written.version, head: true, ..GetOptions::default() };
            self.versioning.is_on.store(self.store().get_opts(key, options).await.is_ok(), Ordering::Relaxed);
        }
    }

    /// Succeeds if a lifecycle rule is seen that removes all old versions. Otherwise it says why none is.
    #[metrolith_macros::boxed]
    pub async fn find_version_expiry(&self) -> Result<(), String> {
        let rules = self.versioning.rules.as_ref().ok_or("this store does not show its lifecycle rules to nodes")?;
        let text = rules.read().await.map_err(|reason| format!("its lifecycle rules cannot be read: {reason}"))?;
        match expires_versions(&text, &rules.prefix) {
            Ok(true) => Ok(()),
            Ok(false) => Err("no lifecycle rule expires all its noncurrent versions".into()),
            Err(e) => Err(format!("its lifecycle rules are not understood: {e}")),
        }
    }

    /// Describes a lifecycle rule that deletes files which are in use, if one can be seen.
    #[metrolith_macros::boxed]
    pub async fn find_object_expiry(&self) -> Option<String> {
        let rules = self.versioning.rules.as_ref()?;
        let text = rules.read().await;
        let found = text.and_then(|text| expires_objects(&text, &rules.prefix).map_err(|e| e.to_string()));
        let id = found.inspect_err(|reason| tracing::debug!(reason, "cannot read the lifecycle rules")).ok()??;
        Some(format!("lifecycle rule {id:?} of bucket {} deletes files that are still in use", self.url()))
    }
}

impl S3Rules {
    async fn read(&self) -> Result<String, String> {
        let (options, root) = (SignedUrlOptions::new().with_query([("lifecycle", "")]), Path::default());
        let url = self.store.signed_url_opts(Method::GET, &root, SIGNATURE_VALIDITY, &options).await;
        let request = hyper::Request::get(url.map_err(|e| e.to_string())?.as_str()).body(Bytes::new().into());
        // An error of the client may quote the signed URL.
        let response = self.client.execute(request.map_err(|e| e.to_string())?).await.map_err(|_| "no answer")?;
        match response.status().as_u16() {
            200 => Ok(String::from_utf8_lossy(&response.into_body().bytes().await.map_err(|_| "no answer")?).into()),
            404 => Ok("<LifecycleConfiguration/>".into()),
            403 => Err("allow s3:GetLifecycleConfiguration".into()),
            status => Err(format!("status {status}")),
        }
    }
}

#[derive(Deserialize)]
struct Lifecycle {
    #[serde(default, rename = "Rule")]
    rules: Vec<Rule>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Rule {
    #[serde(rename = "ID")]
    id: String,
    status: String,
    /// The older form of the filter.
    prefix: String,
    filter: Filter,
    expiration: ObjectExpiration,
    noncurrent_version_expiration: Option<Expiration>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Filter {
    prefix: String,
    and: Option<Conditions>,
    tag: Option<Present>,
    object_size_greater_than: Option<Present>,
    object_size_less_than: Option<Present>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Conditions {
    prefix: String,
    tag: Vec<Present>,
}

/// Without either field, it removes only delete markers.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ObjectExpiration {
    days: u64,
    date: Option<Present>,
}

type Present = serde::de::IgnoredAny;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Expiration {
    /// A file is written once, so a rule that keeps some versions of each removes none.
    newer_noncurrent_versions: u64,
}

fn expires_versions(text: &str, prefix: &str) -> Result<bool, quick_xml::DeError> {
    let applies = |rule: &Rule| {
        let Filter { prefix: wanted, and, tag, object_size_greater_than, object_size_less_than } = &rule.filter;
        let is_narrowed = and.is_some() || tag.or(*object_size_greater_than).or(*object_size_less_than).is_some();
        rule.status == "Enabled" && !is_narrowed && prefix.starts_with(wanted) && prefix.starts_with(&rule.prefix)
    };
    let rules = quick_xml::de::from_str::<Lifecycle>(text)?.rules.into_iter().filter(applies);
    Ok(rules.filter_map(|rule| rule.noncurrent_version_expiration).any(|it| it.newer_noncurrent_versions == 0))
}

/// Returns the id of a rule that expires current files of the tables, or the owner marker. Metrolith tags no object.
fn expires_objects(text: &str, prefix: &str) -> Result<Option<String>, quick_xml::DeError> {
    let (tables, owner) = (format!("{prefix}{}/", layout::TABLES), format!("{prefix}{}", layout::OWNER));
    let applies = |rule: &Rule| {
        let Filter { prefix: wanted, and, tag, .. } = &rule.filter;
        let needs_tag = tag.is_some() || and.as_ref().is_some_and(|and| !and.tag.is_empty());
        let wanted = and.as_ref().map_or(wanted, |and| &and.prefix).max(&rule.prefix);
        let is_covered = tables.starts_with(wanted) || wanted.starts_with(&tables) || owner.starts_with(wanted);
        let expires = rule.expiration.days > 0 || rule.expiration.date.is_some();
        rule.status == "Enabled" && expires && is_covered && !needs_tag
    };
    Ok(quick_xml::de::from_str::<Lifecycle>(text)?.rules.into_iter().find(applies).map(|rule| rule.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rule_that_expires_current_files_of_the_cluster_is_a_risk() {
        let (days, tag) = ("<Days>30</Days>", "<Tag><Key>a</Key><Value>b</Value></Tag>");
        for (status, filter, expiry, expected) in [
            ("Enabled", "<Filter/>", days, true),
            ("Enabled", "<Prefix>pro</Prefix>", "<Date>2030-01-01T00:00:00Z</Date>", true),
            ("Enabled", "<Filter><Prefix>prod/tables/a/</Prefix></Filter>", days, true),
            ("Enabled", "<Filter><Prefix>prod/_metrolith/</Prefix></Filter>", days, true),
            ("Enabled", "<Filter><And><Prefix>prod/</Prefix></And></Filter>", days, true),
            ("Enabled", "<Filter><And><Prefix>test/</Prefix></And></Filter>", days, false),
            ("Enabled", &format!("<Filter><And><Prefix>prod/</Prefix>{tag}{tag}</And></Filter>"), days, false),
            ("Enabled", &format!("<Filter>{tag}</Filter>"), days, false),
            ("Enabled", "<Prefix>prod/logs/</Prefix>", days, false),
            ("Enabled", "<Filter><Prefix>production/</Prefix></Filter>", days, false),
            ("Enabled", "<Filter/>", "<ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker>", false),
            ("Disabled", "<Filter/>", days, false),
        ] {
            let rule =
                format!("<Rule><ID>x</ID><Status>{status}</Status>{filter}<Expiration>{expiry}</Expiration></Rule>");
            let text = format!("<LifecycleConfiguration><Rule/>{rule}</LifecycleConfiguration>");
            assert_eq!(expires_objects(&text, "prod/").unwrap().as_deref(), expected.then_some("x"), "{rule}");
        }
    }

    #[test]
    fn only_a_rule_for_all_old_versions_of_the_prefix_counts() {
        let expiry = "<NoncurrentVersionExpiration><NoncurrentDays>7</NoncurrentDays></NoncurrentVersionExpiration>";
        let keeping =
            expiry.replace("<NoncurrentDays>", "<NewerNoncurrentVersions>2</NewerNoncurrentVersions><NoncurrentDays>");
        for (status, filter, action, expected) in [
            ("Enabled", "<Filter/>", expiry, true),
            ("Enabled", "<Filter><Prefix>prod/</Prefix></Filter>", expiry, true),
            ("Enabled", "<Prefix>pro</Prefix>", expiry, true),
            ("Disabled", "<Filter/>", expiry, false),
            ("Enabled", "<Prefix>test/</Prefix>", expiry, false),
            ("Enabled", "<Filter><Prefix>prod/tables/</Prefix></Filter>", expiry, false),
            ("Enabled", "<Filter><Tag><Key>a</Key><Value>b</Value></Tag></Filter>", expiry, false),
            ("Enabled", "<Filter><ObjectSizeLessThan>9</ObjectSizeLessThan></Filter>", expiry, false),
            ("Enabled", "<Filter/>", &keeping, false),
            ("Enabled", "<Filter/>", "<Expiration><Days>9</Days></Expiration>", false),
        ] {
            let rule = format!("<Rule><ID>x</ID><Status>{status}</Status>{filter}{action}</Rule>");
            let text = format!("<?xml version=\"1.0\"?><LifecycleConfiguration><Rule/>{rule}</LifecycleConfiguration>");
            assert_eq!(expires_versions(&text, "prod/").unwrap(), expected, "{rule}");
        }
        assert!(!expires_versions("<LifecycleConfiguration/>", "").unwrap());
    }

    #[test]
    fn a_version_id_shows_versioning_except_at_google() {
        let is_on = |versioning: Versioning, id: Option<&str>| {
            versioning.note_write(&PutResult {
                e_tag: None,
                version: id.map(Into::into),
                extensions: Default::default(),
            });
            versioning.is_on.into_inner()
        };
        assert_eq!([None, Some("null"), Some("3x")].map(|id| is_on(Versioning::default(), id)), [false, false, true]);
        assert!(!is_on(Versioning::of_google(), Some("1")));
    }
}
