//! Lists and syncs a cluster's rules through its configuration API.
//!
//! *Invariants:* nothing is sent unless all files are valid. Unchanged groups are not sent. If the cluster rejects any
//! group, none is deleted.
//!
//! *Not here:* the nodes' own rule files, which the API does not expose.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::{Context, bail};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, StatusCode};

use super::{ServerArgs, SyncArgs};
use crate::cli::columns::printable;
use crate::cli::server::{client, without_passwords};
use crate::promql::ParseOptions;
use crate::rules::file::{FileOptions, GroupSpec, read, read_group};
use crate::rules::serialize::SerializedGroup;

/// Groups by namespace and name.
type GroupsByName = BTreeMap<(String, String), GroupSpec>;

fn file_options() -> FileOptions {
    // Accept experimental syntax here; the cluster checks whether it is enabled.
    FileOptions { allows_mimir_fields: true, parse: ParseOptions::all(), ..FileOptions::default() }
}

/// Prints the error, if there is one, and returns the exit code.
pub(super) fn exit_code(outcome: anyhow::Result<ExitCode>) -> ExitCode {
    outcome.unwrap_or_else(|e| {
        eprintln!("metrolith: {}", without_passwords(&format!("{e:#}")));
        ExitCode::FAILURE
    })
}

/// Shows the groups of a cluster.
pub(super) fn list(args: &ServerArgs) -> ExitCode {
    exit_code(run_async(async {
        for ((namespace, name), group) in RulesClient::new(args)?.groups().await? {
            println!("{}/{}: {} rules", printable(&namespace), printable(&name), group.rules.len());
        }
        Ok(ExitCode::SUCCESS)
    }))
}

/// Syncs the cluster's rule groups with the files, or only prints the changes.
pub(super) fn sync(args: &SyncArgs, dry_run: bool) -> ExitCode {
    exit_code(run_async(async {
        let (server, (namespaces, desired)) = (RulesClient::new(&args.server)?, read_files(args)?);
        let mut existing = server.groups().await?;
        existing.retain(|(namespace, _), _| args.all_namespaces || namespaces.contains(namespace));
        let (mut changes, mut rejected) = (0, 0);
        for (key, group) in desired.iter().filter(|(key, group)| existing.get(key) != Some(group)) {
            let name = format!("{}/{}", printable(&key.0), printable(&key.1));
            if !dry_run && let Err(reason) = server.set(&key.0, group).await {
                let RequestRejected(reason) = reason.downcast()?;
                eprintln!("{name}: {}", without_passwords(&reason));
                rejected += 1;
                continue;
            }
            changes += 1;
            match existing.get(key) {
                Some(current) => {
                    println!("~ {name}");
                    show_difference(current, group)?;
                }
                None => println!("+ {name}"),
            }
        }
        let obsolete: Vec<_> = existing.keys().filter(|key| !desired.contains_key(key)).collect();
        if rejected > 0 {
            // Delete nothing: a rejected group may be the renamed replacement of a group in `obsolete`.
            bail!("{rejected} groups were rejected, so {} groups that are in no file were not deleted", obsolete.len());
        }
        for key in obsolete {
            if !dry_run {
                server.request(Method::DELETE, &[&key.0, &key.1], None).await?;
            }
            changes += 1;
            println!("- {}/{}", printable(&key.0), printable(&key.1));
        }
        Ok(if dry_run && changes > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    }))
}

pub(super) fn run_async(work: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    runtime.block_on(work)
}

/// Prints the lines that only one of two groups has.
fn show_difference(before: &GroupSpec, after: &GroupSpec) -> anyhow::Result<()> {
    let [before, after] = [before, after].map(|group| serde_saphyr::to_string(&SerializedGroup::from(group)));
    let (before, after) = (before?, after?);
    for (sign, lines, others) in [('-', &before, &after), ('+', &after, &before)] {
        let unique_lines = lines.lines().filter(|line| !others.lines().any(|other| other == *line));
        unique_lines.for_each(|line| println!("    {sign} {}", printable(line)));
    }
    Ok(())
}

/// Reads the files and returns their namespaces and groups.
fn read_files(args: &SyncArgs) -> anyhow::Result<(BTreeSet<String>, GroupsByName)> {
    let (mut namespaces, mut groups) = (BTreeSet::new(), GroupsByName::new());
    for path in &args.files {
        let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
        let file = read(&text, file_options()).map_err(|reason| anyhow::anyhow!("{}: {reason}", path.display()))?;
        let file_stem = || path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let namespace = file.namespace.unwrap_or_else(file_stem);
        namespaces.insert(namespace.clone());
        for group in file.groups {
            if group.rules.is_empty() {
                eprintln!("{}: group {:?} has no rules and is skipped", path.display(), group.name);
                continue;
            }
            let key = (namespace.clone(), group.name.clone());
            if let Some(duplicate) = groups.insert(key, group) {
                bail!("{}: another file has a group {:?} in this namespace", path.display(), duplicate.name);
            }
        }
    }
    Ok((namespaces, groups))
}

/// The cluster rejected a request as invalid (400 or 422).
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct RequestRejected(String);

struct RulesClient<'a> {
    args: &'a ServerArgs,
    client: reqwest::Client,
}

impl<'a> RulesClient<'a> {
    fn new(args: &'a ServerArgs) -> anyhow::Result<Self> {
        Ok(Self { args, client: client(&args.url)?.build()? })
    }

    /// Sends a request and returns the response body, or `None` if a GET or DELETE gets a 404.
    async fn request(&self, method: Method, path: &[&str], body: Option<String>) -> anyhow::Result<Option<String>> {
        let mut url = format!("{}/prometheus/config/v1/rules", self.args.url.trim_end_matches('/'));
        for part in path {
            url.push('/');
            url.extend(utf8_percent_encode(part, NON_ALPHANUMERIC));
        }
        let mut request = self.client.request(method.clone(), &url);
        if let Some(tenant) = &self.args.tenant {
            request = request.header("X-Scope-OrgID", tenant);
        }
        if let Some(body) = body {
            request = request.header("Content-Type", "application/yaml").body(body);
        }
        let response = request.send().await.with_context(|| format!("requesting {url}"))?;
        let (status, text) = (response.status(), response.text().await?);
        match status {
            StatusCode::NOT_FOUND if method != Method::POST => Ok(None),
            status if status.is_success() => Ok(Some(text)),
            status => {
                let reason = format!("{url} returned {status}: {}", printable(&text));
                let is_rejected = matches!(status, StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY);
                Err(if is_rejected { RequestRejected(reason).into() } else { anyhow::Error::msg(reason) })
            }
        }
    }

    /// Creates or replaces a group.
    async fn set(&self, namespace: &str, group: &GroupSpec) -> anyhow::Result<()> {
        let body = serde_json::to_string(&SerializedGroup::from(group))?;
        self.request(Method::POST, &[namespace], Some(body)).await.map(drop)
    }

    /// Fetches the groups set through the API.
    async fn groups(&self) -> anyhow::Result<GroupsByName> {
        let Some(text) = self.request(Method::GET, &[], None).await? else { return Ok(GroupsByName::new()) };
        let all: BTreeMap<String, Vec<serde_json::Value>> =
            serde_saphyr::from_str(&text).context("read the groups of the cluster")?;
        let mut groups = GroupsByName::new();
        for (namespace, namespace_groups) in all {
            for group in namespace_groups {
                // JSON is valid YAML.
                let group = read_group(&group.to_string(), file_options()).map_err(anyhow::Error::msg)?;
                groups.insert((namespace.clone(), group.name.clone()), group);
            }
        }
        Ok(groups)
    }
}
