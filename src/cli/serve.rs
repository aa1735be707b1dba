//! `metrolith serve`: loads the configuration and runs a node until shutdown.
//!
//! *Invariants:* every setting has a flag. The flags are generated from the settings, not listed by hand.
//!
//! *Terms:*
//! - *key*: a setting's dotted path; `query.max_samples` has the flag `--query-max-samples`.
//!
//! *Flow:*
//! 1. Restrict the umask, load the configuration and fit its defaults to the memory.
//! 2. Set up logging and raise the open file limit.
//! 3. Run the node, and the import of Prometheus' data if it takes the place of one.
//!
//! *Not here:* the node (`node`), what the settings mean (`config`).

mod defaults;
mod doors;
mod first_start;
mod prometheus;
mod swap;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, value_parser};
use rustix::fs::Mode;
use rustix::process::umask;
use tokio::runtime::Runtime;

use crate::node;
use first_start::FirstStart;
use metrolith_config::environment::Variables;
use metrolith_config::storage::Adoption;
use metrolith_config::strays::with_process_variables;
use metrolith_config::telemetry;
use metrolith_config::telemetry::ProcessUsage;
use metrolith_config::telemetry::resident::ProcessMemory;
use metrolith_config::{ByteSize, Config, LiveConfig, LoadedConfig, docs, environment};
use metrolith_env::descriptors;
use metrolith_env::memory::Memory;

const EXAMPLES: &str = "\
Examples:
  metrolith serve
  metrolith serve --data-dir /var/lib/metrolith --http 0.0.0.0:9009 --bucket s3://metrics/prod
  metrolith serve --config metrolith.yaml --log-level debug
  metrolith --config.file=prometheus.yml --web.listen-address=:9090

Prometheus' flags work too: see docs/prometheus.md.
Every configuration key is also a flag and an environment variable (METROLITH_LOG_LEVEL); flags take precedence.
SIGTERM stops the node gracefully; kill -9 is safe too.";

#[derive(Debug)]
pub(super) struct Args {
    config: Option<PathBuf>,
    /// Whether `--config` names it, which Prometheus does not know.
    has_own_file: bool,
    /// Dotted key and text of every flag given.
    flags: Vec<(String, String)>,
    prometheus: prometheus::Flags,
}

impl clap::Args for Args {
    fn augment_args(command: Command) -> Command {
        let file = Arg::new("config")
            .long("config")
            .value_name("FILE")
            .value_parser(value_parser!(PathBuf))
            .help("YAML configuration file");
        let defaults = Config::default().to_flags();
        let flags = docs::flags().into_iter().map(|(key, flag, help)| {
            let is_switch = defaults.get(&flag).is_some_and(|default| default.parse::<bool>().is_ok());
            let is_nested = key.contains('.');
            let value = key.rsplit('.').next().unwrap_or(&key).to_uppercase();
            let heading = key.split_once('.').map(|(group, _)| format!("Settings: {group}"));
            let alias = (key == "web_config_file").then_some("web.config.file");
            let arg =
                Arg::new(key).visible_aliases(alias).long(flag).value_name(value).help(help).hide_short_help(is_nested);
            let arg = if is_switch { arg.num_args(0..=1).default_missing_value("true") } else { arg };
            if let Some(heading) = heading { arg.help_heading(heading) } else { arg }
        });
        command.arg(file).args(flags).args(prometheus::arguments()).after_help(EXAMPLES)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for Args {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_given = |key: &String| matches.value_source(key) == Some(ValueSource::CommandLine);
        let mut flags: Vec<(String, String)> = docs::flags()
            .into_iter()
            .map(|(key, ..)| key)
            .filter(is_given)
            .filter_map(|key| Some((matches.get_one::<String>(&key)?.clone(), key)))
            .map(|(text, key)| (key, text))
            .collect();
        let invalid = |message: String| clap::Error::raw(ErrorKind::ValueValidation, message);
        let (config, prometheus) =
            (matches.get_one("config").cloned(), prometheus::Flags::read(matches).map_err(invalid)?);
        let repeated = prometheus.settings.iter().map(|(key, _)| key).find(|key| is_given(key));
        let repeated = repeated.map(|key| metrolith_config::flag_name(key));
        if let Some(flag) =
            repeated.or_else(|| config.as_ref().and(prometheus.config_file.as_ref()).map(|_| "config".into()))
        {
            return Err(invalid(format!("--{flag} is also given by Prometheus' flag for it: remove one of them")));
        }
        flags.extend(prometheus.settings.iter().cloned());
        let default_file = || prometheus.default_file().filter(|file| file.is_file());
        let has_own_file = config.is_some();
        let config = config.or_else(|| prometheus.config_file.clone()).or_else(default_file);
        Ok(Self { config, has_own_file, flags, prometheus })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args {
    /// Adds what Prometheus, or its image, would assume.
    fn complete(&mut self) {
        let volume = defaults::given_volume(&environment::process_variable);
        if let Some(volume) = volume.filter(|_| self.config.is_none()) {
            defaults::replace_command(&mut self.flags, &mut self.prometheus, volume, &environment::process_variable);
            self.config.clone_from(&self.prometheus.config_file);
        }
        defaults::find_tsdb(&mut self.prometheus, volume);
        let has_its_files = self.config.is_some() || self.prometheus.tsdb_path.is_some();
        self.prometheus.is_in_place = self.prometheus.are_given && has_its_files && !self.has_own_file;
    }

    fn load(
        &self,
        defaults: &Config,
        adoption: Adoption,
        variables: Variables<'_>,
    ) -> Result<LoadedConfig, metrolith_config::Error> {
        let file = self.config.as_deref();
        let mut loaded = defaults.clone().load_over(adoption, file, variables, &self.flags)?;
        self.prometheus.add_features(&mut loaded.config);
        Ok(loaded)
    }

    /// Loads the configuration with all warnings, and fails if the node must not start with it.
    fn load_checked(
        &self,
        defaults: &Config,
        first: Option<FirstStart>,
        variables: Variables<'_>,
    ) -> Result<LoadedConfig, metrolith_config::Error> {
        let (flags, adoption) = (&self.prometheus, first_start::adoption(first, &self.prometheus));
        let mut loaded = self.load(defaults, adoption, variables)?;
        defaults::check_reloads(flags, self.config.as_deref())?;
        loaded.warnings.extend(defaults::unadopted(&loaded.config, flags, adoption));
        loaded.warnings.extend(flags.warnings.iter().cloned());
        loaded.warnings.extend(defaults::check(&loaded.config, flags)?);
        if flags.is_in_place {
            doors::check_choice(&loaded, first)?;
        }
        Ok(loaded)
    }

    /// Call it once, because both depend on directories that the node then fills.
    fn defaults(&self) -> anyhow::Result<(Config, Option<FirstStart>)> {
        let flags = &self.prometheus;
        let mut defaults = defaults::apply(Config::default(), flags, &environment::process_variable)?;
        if !flags.are_given {
            return Ok((defaults, None));
        }
        // Only the directories count here, but `retention_1h` is valid only beside a retention.
        let lenient = Adoption { sets_retention: true, ..Adoption::default() };
        let given = self.load(&defaults, lenient, &environment::process_variable)?;
        let first = FirstStart::find(&given.config, flags)?;
        if flags.is_in_place {
            doors::close(&mut defaults, &given, first);
        }
        if first.is_some() && self.config == flags.default_file() {
            defaults.http.set_port(defaults::PROMETHEUS_PORT);
        }
        Ok((defaults, first))
    }
}

/// Loads what `serve` would with this command line, and changes nothing. The warnings name the APIs that are off.
pub(super) fn dry_run(line: &[String]) -> anyhow::Result<LoadedConfig> {
    let command = <Args as clap::Args>::augment_args(Command::new("serve").no_binary_name(true));
    let flags = line.iter().skip_while(|word| *word == "serve");
    let parsed = <Args as clap::FromArgMatches>::from_arg_matches(&command.get_matches_from(flags));
    let mut args = parsed.unwrap_or_else(|error| error.exit());
    args.complete();
    let (defaults, first) = args.defaults()?;
    let mut loaded = with_process_variables(|variables| args.load_checked(&defaults, first, variables))?;
    loaded.warnings.extend(doors::closed(&loaded.config).into_iter().map(str::to_owned));
    Ok(loaded)
}

/// Runs a node until shutdown.
pub(super) fn run(mut args: Args) -> anyhow::Result<()> {
    restrict_umask();
    let process = ProcessUsage::read();
    args.complete();
    let (defaults, first) = args.defaults()?;
    let tsdb = args.prometheus.tsdb_path.clone();
    let file = args.config.clone();
    let load = move |variables: Variables<'_>| {
        let mut loaded = args.load_checked(&defaults, first, variables)?;
        let memory = process.memory_limit_bytes(loaded.config.memory_limit_bytes);
        if let Some(real) = process.memory_limit_bytes(ByteSize(0)).filter(|real| Some(*real) < memory) {
            loaded.warnings.push(format!(
                "memory_limit_bytes is above the {} of the container or machine: lower it",
                ByteSize(real)
            ));
        }
        let scaled_settings = memory.map_or_else(Vec::new, |bytes| loaded.scale_defaults(bytes, true));
        Ok::<_, metrolith_config::Error>((loaded, scaled_settings, memory))
    };
    let (mut loaded, scaled_settings, memory) = with_process_variables(&load)?;
    super::ownership::serve(&loaded.config)?;
    defaults::check_mount(&loaded.config, &environment::process_variable)?;
    let record = swap::Record::open(&loaded.config, tsdb.as_deref(), &mut loaded.warnings)?;
    first.map(|first| first.save(&loaded.config)).transpose()?;
    let filter = telemetry::init_logs(&loaded.config.log)?;
    for warning in &loaded.warnings {
        tracing::warn!("configuration: {warning}");
    }
    if let (Some(bytes), false) = (memory, scaled_settings.is_empty()) {
        let settings =
            scaled_settings.iter().map(|(name, size)| format!("{name}={size}")).collect::<Vec<_>>().join(" ");
        tracing::info!(memory = %ByteSize(bytes), settings, "scaled the defaults to the memory of the container or machine");
    }
    descriptors::raise_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().context("starting the runtime")?;
    let budget = memory.map_or_else(Memory::default, budget_of);
    // A file may cease to refer to a variable, which a running process cannot drop.
    let reload = Box::new(move || Ok(load(&environment::process_variable)?.0));
    let config = LiveConfig::within(budget, loaded, reload, Box::new(move |level| filter.set(level)));
    file.inspect(|path| config.set_file(path));
    let import = record.map(|record| record.start(config.clone(), runtime.handle().clone())).transpose()?;
    run_and_leak_runtime(runtime, node::run_with_import(config, telemetry::RootRegistry::new(), import))
}

fn budget_of(limit_bytes: u64) -> Memory {
    match ProcessMemory::open() {
        Ok(resident) => Memory::new(limit_bytes as usize, Arc::new(resident)),
        Err(error) => {
            tracing::warn!(%error, "cannot measure resident memory, so only the limits of heads, queries and caches apply");
            Memory::default()
        }
    }
}

/// Restricts new files to 0640 and directories to 0750, or less if the inherited umask is stricter, because the log,
/// snapshots, cache and a local bucket hold customer data. A umask also covers the files that libraries create.
pub(super) fn restrict_umask() {
    // The umask can only be read by replacing it. That is safe here because no other thread exists yet.
    let inherited = umask(Mode::all());
    umask(inherited | Mode::WGRP | Mode::RWXO);
}

/// Runs `work` and leaks the runtime; the process must exit afterwards. An abandoned query may still be waiting for the
/// bucket on its own thread, and would panic if the runtime shut down.
fn run_and_leak_runtime<T>(runtime: Runtime, work: impl Future<Output = T>) -> T {
    let output = runtime.block_on(work);
    std::mem::forget(runtime);
    output
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    fn parse(line: &[&str]) -> Result<Args, clap::Error> {
        let command = Args::augment_args(Command::new("serve").no_binary_name(true));
        Args::from_arg_matches(&command.try_get_matches_from(line)?)
    }

    #[test]
    fn every_key_of_the_file_is_a_flag() {
        let args = parse(&["--config", "m.yaml", "--data-dir", "/d", "--query-max-samples", "7"]).unwrap();
        assert_eq!(args.config, Some(PathBuf::from("m.yaml")));
        let flags: Vec<(&str, &str)> = args.flags.iter().map(|(k, t)| (k.as_str(), t.as_str())).collect();
        assert_eq!(flags, [("data_dir", "/d"), ("query.max_samples", "7")]);
        let args = parse(&["--enable-feature=promql-per-step-stats"]).unwrap();
        assert_eq!(args.flags, [("query.features".to_owned(), "promql-per-step-stats".to_owned())]);
        assert_eq!(parse(&["--config.file", "p.yml"]).unwrap().config, Some(PathBuf::from("p.yml")));
        for both in [["--config=a", "--config.file=b"], ["--limits-retention=9d", "--storage.tsdb.retention.time=1d"]] {
            assert!(parse(&both).unwrap_err().to_string().contains("remove one of them"));
        }
    }

    /// Whether push, OTLP, rules and reloads are on, for a node in `dir` with further flags.
    fn doors(dir: &std::path::Path, flags: &str) -> anyhow::Result<[bool; 4]> {
        let file = dir.join("prometheus.yml");
        std::fs::write(&file, "{}")?;
        let line = format!("--data-dir={} {}", dir.display(), flags.replace("FILE", file.to_str().unwrap()));
        let config = dry_run(&Vec::from_iter(line.split(' ').map(str::to_owned)))?.config;
        Ok([config.enable_push_api, config.enable_otlp_api, config.enable_rule_api, config.enable_reload_api])
    }

    #[test]
    fn only_in_the_place_of_prometheus_do_the_apis_need_flags() {
        let dir = tempfile::tempdir().unwrap();
        for (flags, expected) in [
            ("--config=FILE", [true; 4]),
            ("--config=FILE --enable-feature=promql-per-step-stats", [true; 4]),
            ("--log.level=debug", [true; 4]),
            ("--config.file=FILE", [false; 4]),
            ("--config.file=FILE --web.enable-remote-write-receiver", [true, false, false, false]),
            ("--config.file=FILE --web.enable-otlp-receiver --web.enable-lifecycle", [false, true, false, true]),
            ("--config.file=FILE --enable-rule-api", [false, false, true, false]),
        ] {
            assert_eq!(doors(dir.path(), flags).unwrap(), expected, "{flags}");
        }
    }

    #[test]
    fn a_node_that_took_pushes_must_be_told_whether_it_still_does() {
        let dir = tempfile::tempdir().unwrap();
        let doors = |flags: &str| doors(dir.path(), &format!("--config.file=FILE{flags}"));
        std::fs::write(dir.path().join("node.json"), "{}").unwrap();
        let of_0_3 = r#"{"is_founder": true, "had_empty_bucket": true}"#;
        std::fs::write(dir.path().join("prometheus-flags.json"), of_0_3).unwrap();
        for undecided in ["", " --web.enable-otlp-receiver"] {
            assert!(doors(undecided).unwrap_err().to_string().contains("add --web.enable-remote-write-receiver"));
        }
        assert_eq!(doors(" --web.enable-remote-write-receiver").unwrap(), [true, true, false, false]);
        assert_eq!(doors(" --no-web.enable-remote-write-receiver").unwrap(), [false; 4]);
    }

    #[test]
    fn abandoned_work_does_not_panic_at_exit() {
        let (tick_sender, ticks) = std::sync::mpsc::channel();
        let ticker = async move {
            while tick_sender.send(()).is_ok() {
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
        };
        let start = async {
            let handle = tokio::runtime::Handle::current();
            tokio::task::spawn_blocking(move || handle.block_on(ticker));
        };
        run_and_leak_runtime(Runtime::new().unwrap(), start);
        let ticks_before_exit = ticks.try_iter().count();
        assert_eq!(ticks.iter().take(3).count(), 3, "ended after {ticks_before_exit}");
    }

    #[test]
    fn a_misspelt_flag_gets_a_suggestion() {
        let message = parse(&["--data-dri", "/d"]).unwrap_err().to_string();
        assert!(message.contains("--data-dir"), "{message}");
    }
}
