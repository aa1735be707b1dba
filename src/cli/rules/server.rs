//! Lists and syncs a cluster's rules through its configuration API.
//!
//! *Invariants:* nothing is sent unless all files are valid. Unchanged groups are not sent. If the cluster rejects any
//! group, none is deleted.
//!
//! *Not here:* the nodes' own rule files, which the API does not expose.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::process::ExitCode;

use anyhow::{Context, bail};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, StatusCode};

use super::{ServerArgs, SyncArgs};
use crate::cli::columns::printable;
use crate::cli::server::{client, send, without_passwords};
use metrolith_config::yaml::{read_text, to_yaml};
use metrolith_env::work::WaitFor;
use metrolith_model::cold::CollectTree;
use metrolith_promql::ParseOptions;
use metrolith_rules::file::{FileOptions, GroupSpec, read, read_listing};
use metrolith_rules::serialize::SerializedGroup;

/// The namespace and name of a group.
type GroupName = (String, String);
type GroupsByName = BTreeMap<GroupName, GroupSpec>;
type NamedGroup<'a> = (&'a GroupName, &'a GroupSpec);

/// The cluster names this setting when it rejects a valid group for lack of room.
const GROUP_LIMIT: &str = "limits.ruler_max_rule_groups_per_tenant";

fn file_options() -> FileOptions {
    // Accept experimental syntax here; the cluster checks whether it is enabled.
    FileOptions { allows_extensions: true, parse: ParseOptions::all(), ..FileOptions::default() }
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
        let (mut rejected, mut over_limit) = (0, Vec::new());
        for (key, group) in desired.iter().filter(|(key, group)| existing.get(key) != Some(group)) {
            if !dry_run && let Err(reason) = server.set(&key.0, group, None).await {
                let RequestRejected(reason) = reason.downcast()?;
                let message = format!("{}: {}", shown(key), without_passwords(&reason));
                if reason.contains(GROUP_LIMIT) {
                    over_limit.push((key, message));
                } else {
                    eprintln!("{message}");
                    rejected += 1;
                }
                continue;
            }
            match existing.get(key) {
                Some(current) => {
                    println!("~ {}", shown(key));
                    show_difference(current, group)?;
                }
                None => println!("+ {}", shown(key)),
            }
        }
        let mut obsolete: Vec<NamedGroup<'_>> = existing.iter().filter(|(key, _)| !desired.contains_key(key)).collect();
        if rejected > 0 || over_limit.len() > obsolete.len() {
            over_limit.iter().for_each(|(_, message)| eprintln!("{message}"));
            rejected += over_limit.len();
            // Delete nothing: a rejected group may be the renamed replacement of a group in `obsolete`.
            bail!("{rejected} groups were rejected, so {} groups that are in no file were not deleted", obsolete.len());
        }
        replace(&server, over_limit.iter().map(|(key, _)| (*key, &desired[*key])).collect(), &mut obsolete).await?;
        for (key, _) in obsolete {
            if !dry_run {
                server.request(Method::DELETE, &[&key.0, &key.1], &[], None).await?;
            }
            println!("- {}", shown(key));
        }
        Ok(if dry_run && existing != desired { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    }))
}

/// Lets each new group take the place of the obsolete group with the most rules in common, whose alerts it inherits.
async fn replace(
    server: &RulesClient<'_>,
    mut new: Vec<NamedGroup<'_>>,
    obsolete: &mut Vec<NamedGroup<'_>>,
) -> anyhow::Result<()> {
    let common = |a: &GroupSpec, b: &GroupSpec| a.rules.iter().filter(|rule| b.rules.contains(rule)).count();
    // Renamed groups choose first, so that an unrelated group does not take their predecessor.
    new.sort_by_cached_key(|(_, group)| Reverse(obsolete.iter().map(|(_, old)| common(group, old)).max()));
    for (key, group) in new {
        let best = (0..obsolete.len()).max_by_key(|at| common(group, obsolete[*at].1));
        let (old, _) = obsolete.remove(best.context("no obsolete group is left to replace")?);
        server.set(&key.0, group, Some(old)).await.with_context(|| shown(key))?;
        println!("+ {}\n- {}", shown(key), shown(old));
    }
    Ok(())
}

fn shown((namespace, name): &GroupName) -> String {
    format!("{}/{}", printable(namespace), printable(name))
}

pub(super) fn run_async(work: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    runtime.wait_for(work)
}

/// Prints the lines that only one of two groups has.
fn show_difference(before: &GroupSpec, after: &GroupSpec) -> anyhow::Result<()> {
    let [before, after] = [before, after].map(|group| to_yaml(&SerializedGroup::from(group)));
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
        let text = File::open(path).and_then(read_text).with_context(|| format!("read {}", path.display()))?;
        let file = read(&text, file_options()).map_err(|reason| anyhow::anyhow!("{}: {reason}", path.display()))?;
        let file_stem = || path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        file.warnings.iter().for_each(|warning| eprintln!("{}: warning: {}", path.display(), printable(warning)));
        let namespace = file.namespace.clone().unwrap_or_else(file_stem);
        match &file.objects {
            Some(objects) => namespaces.extend(objects.keys().cloned()),
            None => namespaces.extend([namespace.clone()]),
        }
        for (object, group) in file.all_groups() {
            if group.rules.is_empty() {
                eprintln!("{}: group {:?} has no rules and is skipped", path.display(), group.name);
                continue;
            }
            let key = (object.unwrap_or(&namespace).to_owned(), group.name.clone());
            if let Some(duplicate) = groups.insert(key, group.clone()) {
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
    async fn request(
        &self,
        method: Method,
        path: &[&str],
        query: &[(&str, &str)],
        body: Option<String>,
    ) -> anyhow::Result<Option<String>> {
        let mut url = format!("{}/prometheus/config/v1/rules", self.args.url.trim_end_matches('/'));
        for part in path {
            url.push('/');
            url.extend(utf8_percent_encode(part, NON_ALPHANUMERIC));
        }
        let mut request = self.client.request(method.clone(), &url).query(query);
        if let Some(tenant) = &self.args.tenant {
            request = request.header("X-Scope-OrgID", tenant);
        }
        if let Some(body) = body {
            request = request.header("Content-Type", "application/yaml").body(body);
        }
        let response = send(request).await.with_context(|| format!("requesting {url}"))?;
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

    /// Creates or replaces a group. The cluster then deletes `replaced`, and does not count it towards the limit.
    async fn set(&self, namespace: &str, group: &GroupSpec, replaced: Option<&GroupName>) -> anyhow::Result<()> {
        let body = to_yaml(&SerializedGroup::from(group))?;
        let query = replaced.map(|old| vec![("replaces_namespace", old.0.as_str()), ("replaces", old.1.as_str())]);
        self.request(Method::POST, &[namespace], &query.unwrap_or_default(), Some(body)).await.map(drop)
    }

    /// Fetches the groups set through the API.
    async fn groups(&self) -> anyhow::Result<GroupsByName> {
        let Some(text) = self.request(Method::GET, &[], &[], None).await? else { return Ok(GroupsByName::new()) };
        let listed = read_listing(&text, file_options()).map_err(anyhow::Error::msg);
        let listed = listed.context("read the groups of the cluster")?;
        Ok(listed.into_iter().map(|(namespace, group)| ((namespace, group.name.clone()), group)).collect_tree())
    }
}
