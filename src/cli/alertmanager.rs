//! `metrolith alertmanager`: checks an `alertmanager.yml`, and shows where it routes an alert.
//!
//! *Not here:* the validation (`metrolith_rules::alertmanager::config`).

use std::io::Write;
use std::path::{Path, PathBuf};

use super::columns::printable;
use metrolith_config::Error;
use metrolith_model::time::format_duration_ms;
use metrolith_model::{Labels, MatchOp};
use metrolith_rules::alertmanager::alert::PostedAlert;
use metrolith_rules::alertmanager::config::{Config, Source, Trust};
use metrolith_rules::alertmanager::matcher::parse_one;
use metrolith_rules::alertmanager::receivers::Notification;
use metrolith_rules::alertmanager::route::Route;
use metrolith_rules::alertmanager::template::{AlertData, Data, GroupData};

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Load an alertmanager.yml and its templates as `serve` would, and report errors and warnings
    Check {
        /// Configuration file in Alertmanager's format
        file: PathBuf,
        /// Also show the routes of an alert with these labels
        #[arg(value_name = "NAME=VALUE", value_parser = parse_label)]
        labels: Vec<(String, String)>,
    },
}

pub(super) fn run(args: Args) -> anyhow::Result<()> {
    let Command::Check { file, labels } = args.command;
    let config = check(&file)?;
    let mut out = std::io::stdout().lock();
    writeln!(out, "{} is valid", file.display())?;
    if !labels.is_empty() {
        let labels = Labels::from_pairs(labels);
        for line in config.routes.matching(&labels).into_iter().flat_map(|route| describe(&config, route, &labels)) {
            writeln!(out, "{}", printable(&line))?;
        }
    }
    Ok(())
}

/// Loads the operator's file, and prints its warnings.
pub(super) fn check(file: &Path) -> Result<Config, Error> {
    let invalid = |message| Error::File { path: file.to_owned(), message };
    let source = Source::read(file).map_err(invalid)?;
    let config = Config::compile(&source, &Trust::operator(Some(file))).map_err(invalid)?;
    for warning in config.warnings.iter().chain(&doubts(&config)) {
        eprintln!("warning: {}: {}", file.display(), printable(warning));
    }
    Ok(config)
}

/// What loads, but would probably fail once an alert fires.
fn doubts(config: &Config) -> Vec<String> {
    let missing = config.files.iter().filter(|file| !file.exists());
    let mut doubts = Vec::from_iter(missing.map(|file| format!("{} does not exist on this machine", file.display())));
    let matchers = config.routes.all().iter().flat_map(|route| &route.matchers);
    let doubled = matchers.filter(|matcher| matcher.value.starts_with('='));
    doubts.extend(doubled.map(|matcher| format!("the value of {matcher} starts with =: write = instead of ==")));
    let labels = Labels::from_pairs([("alertname", "Example")]);
    let example = PostedAlert { labels: labels.clone(), ..PostedAlert::default() }.into_alert(0, 0);
    let alerts = example.iter().map(|alert| AlertData::new(alert, false)).collect();
    let data = Data::new(GroupData { group_labels: labels, ..GroupData::default() }, alerts);
    let notification = Notification { templates: &config.templates, data: &data, group_key: "", memo: "" };
    for receiver in &config.receivers {
        for integration in &receiver.integrations {
            if let Some(error) = integration.render(&notification).map_or_else(Some, |message| message.template_error) {
                doubts
                    .push(format!("{}: {integration} fails for an alert that has only a name: {error}", receiver.name));
            }
        }
    }
    doubts
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    let matcher = parse_one(text).ok().filter(|matcher| matcher.op == MatchOp::Equal);
    let matcher = matcher.ok_or("expected a label such as severity=critical")?;
    Ok((matcher.name.into(), matcher.value.into()))
}

fn describe(config: &Config, route: &Route, labels: &Labels) -> Vec<String> {
    let integrations = config.receiver(&route.receiver).into_iter().flat_map(|receiver| &receiver.integrations);
    let integrations = integrations.map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let [wait, interval, repeat] =
        [route.group_wait_ms, route.group_interval_ms, route.repeat_interval_ms].map(format_duration_ms);
    let mut lines = vec![
        format!("{}: {}", route.receiver, if integrations.is_empty() { "notifies nobody" } else { &integrations }),
        format!("  group {}", route.group_key(&route.group_labels(labels))),
        format!("  group_wait {wait}, group_interval {interval}, repeat_interval {repeat}"),
    ];
    for (when, names) in [("during", &route.mute_time_intervals), ("outside", &route.active_time_intervals)] {
        lines.extend((!names.is_empty()).then(|| format!("  muted {when} {}", names.join(", "))));
    }
    lines
}
