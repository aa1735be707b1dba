//! The node and the commands as whole programs, for a simulated [`Machine`].

use std::path::PathBuf;

use futures::future::LocalBoxFuture;

use metrolith_config::telemetry::RootRegistry;
use metrolith_config::{Config, LiveConfig};
pub use metrolith_env::machine::{Machine, enter};
use metrolith_env::memory::Memory;

/// `metrolith serve --config FILE`, without what concerns the whole process: variables, logging and resident memory.
pub fn serve(file: PathBuf) -> LocalBoxFuture<'static, Result<(), String>> {
    Box::pin(async move {
        let load = move || Config::load(Some(&file), &|_| None, &[]);
        let loaded = load().map_err(|e| e.to_string())?;
        loaded.warnings.iter().for_each(|warning| tracing::warn!("configuration: {warning}"));
        let config = LiveConfig::within(Memory::default(), loaded, Box::new(load), Box::new(|_| ()));
        crate::node::run(config, RootRegistry::new()).await.map_err(|e| format!("{e:#}"))
    })
}

/// Runs a command line that begins with the program's name. It blocks, and so needs a thread of the machine.
pub fn command(line: &[String]) -> Result<std::process::ExitCode, String> {
    let cli = <crate::cli::Cli as clap::Parser>::try_parse_from(line).map_err(|e| e.to_string())?;
    cli.execute().map_err(|e| format!("{e:#}"))
}
