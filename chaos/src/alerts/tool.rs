//! A Prometheus or Alertmanager process.
//!
//! *Invariants:* programs are looked up in `PATH`, then where `make tools` puts them. Dropping a tool kills it.
//!
//! *Not here:* their configuration (`sender`, `receiver`).

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde_json::Value;
use tokio::process::{Child, Command};

use crate::hosts;
use crate::node::server_command;

const TOOLS_DIR: &str = "target/tools/root/usr/bin";
const TEMPLATES_DIR: &str = "/usr/share/prometheus/alertmanager";

pub struct Tool {
    name: String,
    command: Command,
    child: Child,
}

impl Tool {
    pub fn find(name: &str) -> Result<PathBuf> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let dirs = std::env::split_paths(&path).chain([TOOLS_DIR.into()]);
        // Debian adds a prefix to Alertmanager's name.
        let mut candidates = dirs.flat_map(|dir| [dir.join(name), dir.join(format!("prometheus-{name}"))]);
        let program = candidates.find(|file| file.is_file());
        let program = program.with_context(|| format!("{name} is not in PATH or {TOOLS_DIR}: run `make tools`"))?;
        if program.starts_with(TOOLS_DIR) && name == "alertmanager" && !Path::new(TEMPLATES_DIR).exists() {
            bail!(
                "Debian's Alertmanager needs its templates: copy target/tools/root{TEMPLATES_DIR} to {TEMPLATES_DIR}"
            );
        }
        Ok(program)
    }

    /// Starts a program in a directory of its own below `dir`.
    pub fn start(name: &str, dir: &Path, config: &Value, args: &[&str]) -> Result<Self> {
        Self::start_on(Vec::new(), name, &dir.join(name), config, args)
    }

    /// Starts a program in `own_dir`, on the host that the command `prefix` enters.
    pub fn start_on(prefix: Vec<String>, name: &str, own_dir: &Path, config: &Value, args: &[&str]) -> Result<Self> {
        Self::start_program(prefix, &Self::find(name)?, own_dir, config, args)
    }

    /// Like [`Self::start_on`], for any program that takes `--config.file`.
    pub fn start_program(
        prefix: Vec<String>,
        program: &Path,
        own_dir: &Path,
        config: &Value,
        args: &[&str],
    ) -> Result<Self> {
        std::fs::create_dir_all(own_dir)?;
        // JSON is valid YAML.
        std::fs::write(own_dir.join("config.yml"), config.to_string())?;
        let mut command = server_command(prefix, &program.canonicalize()?, &own_dir.with_extension("log"))?;
        command.current_dir(own_dir).arg("--config.file=config.yml").args(args);
        let child = command.spawn().with_context(|| format!("starting {}", program.display()))?;
        Ok(Self { name: own_dir.file_name().unwrap_or_default().display().to_string(), command, child })
    }

    /// Waits for the process to exit, and starts another with the same data.
    pub async fn restart(&mut self) -> Result<()> {
        self.child.wait().await?;
        self.child = self.command.spawn().with_context(|| format!("restarting {}", self.name))?;
        Ok(())
    }

    /// Stops the process gracefully, and waits for it.
    pub async fn terminate(&mut self) -> Result<()> {
        self.signal("TERM").await?;
        self.child.wait().await.map(drop).with_context(|| format!("stopping {}", self.name))
    }

    pub async fn signal(&self, signal: &str) -> Result<()> {
        let pid = self.child.id().with_context(|| format!("{} is not running", self.name))?;
        hosts::run(Command::new("kill").args([format!("-{signal}"), pid.to_string()]), None).await.map(drop)
    }

    pub fn check_running(&mut self) -> Result<()> {
        match self.child.try_wait()? {
            None => Ok(()),
            Some(status) => bail!("{0} exited: {status}, see {0}.log", self.name),
        }
    }

    pub async fn stop(&mut self) -> Result<()> {
        self.child.kill().await.with_context(|| format!("stopping {}", self.name))
    }
}
