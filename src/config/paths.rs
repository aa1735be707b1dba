//! The settings that name files and directories.
//!
//! *Invariants:* no path of a loaded configuration starts with `~`.
//!
//! *Not here:* turning a bucket's directory into a URL (`config::bucket_url`).

use std::path::Path;

use crate::{Config, Error};

impl Config {
    /// Resolves the paths that Prometheus also takes as relative to the configuration file.
    pub(crate) fn resolve_paths(&mut self, config_file: &Path) {
        let files = [&mut self.web_config_file, &mut self.cluster_secret_file, &mut self.alertmanager.config_file];
        let files = files.into_iter().filter(|file| !file.is_empty());
        self.rule_files.0.iter_mut().chain(files).for_each(|path| *path = resolve(config_file, path));
        self.alerting.files_mut().for_each(|file| *file = resolve(config_file, &file.display().to_string()).into());
    }

    /// Rejects a leading `~`. Expanding it would hide the data of a node that has a directory of that name.
    pub(crate) fn reject_tildes(&mut self) -> Result<(), Error> {
        let single = [
            ("data_dir", self.data_dir.as_path()),
            ("bucket", Path::new(self.bucket.trim_start_matches("file://"))),
            ("web_config_file", Path::new(&self.web_config_file)),
            ("cluster_secret_file", Path::new(&self.cluster_secret_file)),
            ("alertmanager.config_file", Path::new(&self.alertmanager.config_file)),
            ("grpc_tls.cert_file", Path::new(&self.grpc_tls.cert_file)),
            ("grpc_tls.key_file", Path::new(&self.grpc_tls.key_file)),
            ("grpc_tls.ca_file", Path::new(&self.grpc_tls.ca_file)),
        ];
        let rules = self.rule_files.0.iter().map(|pattern| ("rule_files", Path::new(pattern)));
        let alerting = self.alerting.files_mut().map(|file| ("alerting", file.as_path()));
        for (key, path) in single.into_iter().chain(rules).chain(alerting) {
            let invalid = |message| Error::InvalidSetting { key: key.to_owned(), message };
            reject_tilde(&path.to_string_lossy()).map_err(invalid)?;
        }
        Ok(())
    }
}

/// Whether a bucket without `://` is a directory. A mistyped URL such as `s3:/b` or `s3//b` is none, nor is a `~` or a
/// variable that nothing has expanded: history would end up on the local disk unnoticed.
pub(crate) fn is_directory(bucket: &str) -> bool {
    let is_explicit = ["/", "./", "../"].iter().any(|start| bucket.starts_with(start));
    let first = bucket.split_once('/').map_or(bucket, |(first, _)| first);
    let is_mistyped_url = first.contains(':') || bucket[first.len()..].starts_with("//");
    is_explicit || !(is_mistyped_url || first.trim().is_empty() || first.starts_with(['~', '$']))
}

pub(crate) fn reject_tilde(path: &str) -> Result<(), String> {
    if path.starts_with('~') {
        return Err(format!("~ is not expanded: write ${{HOME}}, or ./{path} for a directory of that name"));
    }
    Ok(())
}

/// Resolves a path or pattern relative to the configuration file. If no file matches there but one matches in the
/// working directory, returns the pattern unchanged. So it does for a leading `~`, which is rejected later.
fn resolve(config_file: &Path, pattern: &str) -> String {
    let exists = |pattern: &str| glob::glob(pattern).is_ok_and(|mut found| found.next().is_some());
    let path = config_file.parent().unwrap_or(Path::new("")).join(pattern).display().to_string();
    if pattern.starts_with('~') || (exists(pattern) && !exists(&path)) { pattern.to_owned() } else { path }
}

/// Warns of a bucket that may have lost its `s3://`: a relative directory without `./` that does not exist yet.
pub fn new_directory_warning(setting: &str, bucket: &str) -> Option<String> {
    let path = Path::new(bucket);
    if bucket.starts_with(['/', '.']) || !is_directory(bucket) || path.exists() {
        return None;
    }
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    Some(format!(
        "{setting} {bucket} is a local directory at {}: write s3://{bucket} for an object store, \
         or ./{bucket} to silence this warning",
        absolute.display()
    ))
}
