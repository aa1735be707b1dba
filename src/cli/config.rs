//! `metrolith config`: checks a configuration file, converts the operator's, or prints the settings reference.
//!
//! *Invariants:* a check changes nothing, and loads the files with the code that a starting node uses.
//!
//! *Not here:* the rules for settings (`config`), Prometheus' flags (`serve`).

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use prometheus_client::registry::Registry;

use crate::node::{is_data_dir, trust};
use metrolith_alerting::Metrics;
use metrolith_alerting::ruler::rule_files::RuleFiles;
use metrolith_api::http::{WebConfig, WebError};
use metrolith_api::operator;
use metrolith_catalog::store::Bucket;
use metrolith_config::scrape::Jobs;
use metrolith_config::strays::with_process_variables;
use metrolith_config::yaml;
use metrolith_config::{Config, LiveConfig, docs};
use metrolith_env::SystemClock;
use metrolith_env::work::WaitFor;
use metrolith_model::NodeId;
use metrolith_net::discovery::check_files;

const MAX_OBJECT_BYTES: usize = 64 << 20;
const FLAGS_DECIDE: &str = "with --config.file, a node accepts pushed samples only with \
    --web.enable-remote-write-receiver. A node of 0.3.0 or earlier starts only with that flag or with \
    --no-web.enable-remote-write-receiver. To check your flags too, run `metrolith config check -- FLAGS`";

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Load a configuration file and the files that it names as `serve` would, and report errors
    Check {
        /// YAML configuration file
        #[arg(required_unless_present = "line")]
        file: Option<PathBuf>,
        /// In place of the file: all flags of the node, such as those of Prometheus
        #[arg(last = true, value_name = "FLAGS", conflicts_with = "file")]
        line: Vec<String>,
        /// Print the effective settings and where each was set
        #[arg(long)]
        print: bool,
        /// Do not open the rule files, target lists, certificates and other files that it names
        #[arg(long)]
        syntax_only: bool,
    },
    /// Print the chart's values for the Prometheus Operator's objects Prometheus and Alertmanager
    FromOperator {
        /// The output of `kubectl get prometheus,alertmanager,deployment -o yaml`, or - for standard input
        file: PathBuf,
    },
    /// Print docs/configuration.md
    Docs,
}

/// Reads the web configuration and the credentials for other nodes, as `serve` does.
fn check_access(config: &Config) -> anyhow::Result<()> {
    let invalid =
        |e: WebError| metrolith_config::Error::InvalidSetting { key: "web_config_file".into(), message: e.to_string() };
    let (web, doubts) = WebConfig::check(config, is_data_dir(&config.data_dir)).map_err(invalid)?;
    for doubt in doubts {
        eprintln!("warning: a node that is upgraded from 0.3.0 or earlier does not start: {doubt}");
    }
    let (clock, mut registry) = (Arc::new(SystemClock::new()), Registry::default());
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let tls = runtime.wait_for(trust::check(config, &web, clock, &mut registry))?;
    // Only the log knows the members, and a running node has it open.
    if web.authenticates_clients() && !tls.has_credentials() && !trust::is_sealed(&config.data_dir) {
        let steps = trust::HOW_TO_SET_A_SECRET;
        eprintln!("warning: with logins, this node starts only as a single node. If its cluster has others, {steps}");
    }
    Ok(())
}

fn check_named_files(config: &Config) -> anyhow::Result<()> {
    let invalid =
        |key: &str, reason: String| metrolith_config::Error::InvalidSetting { key: key.into(), message: reason };
    let bucket = &config.bucket;
    // The first start creates a bucket's directory.
    if !bucket.is_empty() && !bucket.starts_with("file://") {
        Bucket::open(bucket).map_err(|e| invalid("bucket", e.to_string()))?;
    }
    check_access(config)?;
    let jobs = Jobs::of(config);
    let mut lists = jobs.iter().flat_map(|job| &job.file_sd_configs);
    lists.try_for_each(check_files).map_err(|reason| invalid("file_sd_configs", reason))?;
    let files = RuleFiles::from_config(config, NodeId(0), Metrics::default()).read();
    files.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    if !files.errors.is_empty() {
        let reason = files.errors.join("\n").trim_start_matches("setting rule_files: ").to_owned();
        return Err(invalid("rule_files", reason).into());
    }
    if let Some(file) = config.alertmanager.file() {
        super::alertmanager::check(file)?;
    }
    Ok(())
}

/// Only the name tells, because Metrolith's own file may have the same content.
fn is_of_prometheus(file: &Path) -> bool {
    file.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"prometheus"))
}

fn chart_values(file: &Path) -> anyhow::Result<String> {
    let text = match file == Path::new("-") {
        true => yaml::read_text(std::io::stdin())?,
        false => yaml::read_text(std::fs::File::open(file)?)?,
    };
    let documents = yaml::parse(&text).map_err(|error| anyhow::Error::msg(yaml::with_false_space(&text, error)))?;
    if let Some(error) = documents.error {
        bail!(error);
    }
    if documents.roots.iter().any(|root| root.expanded_bytes(MAX_OBJECT_BYTES).is_none()) {
        bail!("a document has more than {MAX_OBJECT_BYTES} bytes, with its aliases");
    }
    let objects: Result<Vec<_>, _> = documents.roots.iter().map(yaml::from_node).collect();
    let chart = objects.map_err(metrolith_config::syntax::explain).and_then(|objects| operator::chart_values(&objects));
    let chart = chart.map_err(anyhow::Error::msg)?;
    let mut out = format!("# Set `bucket`, and install the chart in the namespace {}.\n", chart.namespace);
    for omission in &chart.omissions {
        eprintln!("warning: not carried over: {omission}");
        out.extend(["# Not carried over: ", omission, "\n"]);
    }
    Ok(out + &yaml::to_yaml(&chart.values)?)
}

pub(super) fn run(args: Args) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    match args.command {
        Command::Check { file, line, print, syntax_only } => {
            let loaded = match &file {
                Some(file) => with_process_variables(|variables| Config::load(Some(file), variables, &[]))?,
                None => super::serve::dry_run(&line)?,
            };
            for warning in &loaded.warnings {
                eprintln!("warning: {warning}");
            }
            if !syntax_only {
                check_named_files(&loaded.config)?;
            }
            if file.as_deref().is_some_and(is_of_prometheus) {
                eprintln!("note: {FLAGS_DECIDE}");
            }
            let subject = file.map_or_else(|| "the configuration".to_owned(), |file| file.display().to_string());
            match print {
                true => out.write_all(LiveConfig::from(loaded).to_yaml_with_overrides().as_bytes())?,
                false => writeln!(out, "{subject} is valid")?,
            }
        }
        Command::FromOperator { file } => {
            out.write_all(chart_values(&file).with_context(|| format!("convert {}", file.display()))?.as_bytes())?;
        }
        Command::Docs => out.write_all(docs::markdown().as_bytes())?,
    }
    Ok(())
}
