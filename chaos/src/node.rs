//! One `metrolith serve` process.
//!
//! *Invariants:* only unreaped child processes are signalled, so their ids cannot have been reused. The runner kills
//! its children when it exits. If the runner itself is killed, they die only if `setpriv` is installed.
//!
//! *Not here:* the set of nodes (`cluster`).

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::process::{Child, Command};

use crate::bucket::Bucket;
use crate::hosts::{Hosts, run};
use crate::violation_error;

/// Startup options shared by all nodes.
#[derive(Debug, Clone)]
pub struct Setup {
    /// The binary under test.
    pub binary: PathBuf,
    /// The binary of the earlier release that nodes start with in upgrade runs.
    pub older: Option<PathBuf>,
    /// The directory for all files of this run.
    pub dir: PathBuf,
    pub hosts: Hosts,
    pub bucket: Bucket,
    /// Path of libfaketime, if the run skews clocks.
    pub faketime: Option<PathBuf>,
    pub shards: u32,
    /// The nodes' configuration file.
    pub config: Option<PathBuf>,
    /// More settings, as environment variables.
    pub environment: Vec<(&'static str, String)>,
}

/// A node, running or not.
#[derive(Debug)]
pub struct Node {
    /// The index that determines the node's address.
    pub slot: usize,
    pub binary: PathBuf,
    /// The node's name in the cluster.
    pub name: String,
    /// Base URL of the HTTP API.
    pub url: String,
    /// The gRPC address for peers.
    pub grpc: String,
    /// The gRPC addresses passed to `--join`.
    pub join: Vec<String>,
    /// Whether the process is stopped by SIGSTOP.
    pub paused: bool,
    child: Option<Child>,
}

impl Node {
    /// Creates a node that has an empty directory and is not running yet.
    pub fn new(setup: &Setup, slot: usize, generation: usize, join: Vec<String>) -> Self {
        let (http, grpc) = setup.hosts.addresses(slot);
        let name = if generation == 0 { format!("n{slot}") } else { format!("n{slot}-{generation}") };
        let binary = setup.older.as_ref().unwrap_or(&setup.binary).clone();
        Self { slot, binary, name, url: format!("http://{http}"), grpc, join, paused: false, child: None }
    }

    /// The node's directory, which is the same for all nodes that use this address slot.
    pub fn dir(&self, setup: &Setup) -> PathBuf {
        setup.dir.join(format!("n{}", self.slot))
    }

    /// Starts the process; does not wait for it to be ready.
    pub fn start(&mut self, setup: &Setup) -> Result<()> {
        let dir = self.dir(setup);
        std::fs::create_dir_all(&dir)?;
        let log = setup.dir.join(format!("{}.log", self.name));
        let mut command = server_command(setup.hosts.command_prefix(self.slot), &self.binary, &log)?;
        command
            .arg("serve")
            .args(["--data-dir".as_ref(), dir.join("data").as_os_str()])
            .args(["--http", self.url.trim_start_matches("http://"), "--grpc", &self.grpc, "--node-name", &self.name])
            .args(["--bucket", &setup.bucket.url()])
            .args(["--shards", &setup.shards.to_string(), "--enable-admin-api", "true"])
            .args(["--self-monitoring-enabled", "false"])
            .envs(setup.bucket.environment())
            .envs(setup.environment.clone())
            .env("HOSTNAME", &self.name)
            .env("RUST_BACKTRACE", "1");
        if let Some(config) = &setup.config {
            command.arg("--config").arg(config);
        }
        if !self.join.is_empty() {
            command.args(["--join", &self.join.join(",")]);
        }
        if let Some(library) = &setup.faketime {
            let file = self.clock_file(setup);
            std::fs::write(&file, "+0s\n")?;
            command.env("LD_PRELOAD", library).env("FAKETIME_TIMESTAMP_FILE", file);
            command.env("FAKETIME_CACHE_DURATION", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        self.paused = false;
        self.child = Some(command.spawn().with_context(|| format!("starting {}", self.binary.display()))?);
        Ok(())
    }

    /// The libfaketime file that sets the node's clock offset.
    pub fn clock_file(&self, setup: &Setup) -> PathBuf {
        setup.dir.join(format!("n{}.clock", self.slot))
    }

    /// The process id, until the process is reaped.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().and_then(Child::id)
    }

    /// The exit status, if the process exited unexpectedly.
    pub fn exit_status(&mut self) -> Option<String> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        Some(status.to_string())
    }

    /// Fails if the process exited unexpectedly.
    pub fn check_running(&mut self) -> Result<()> {
        match self.exit_status() {
            None => Ok(()),
            Some(status) => Err(violation_error!("{} exited unexpectedly: {status}", self.name)),
        }
    }

    /// Whether a process was started and has not been waited for.
    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Waits for the process to exit and returns its status.
    pub async fn wait(&mut self, timeout: Duration) -> Result<String> {
        let Some(child) = &mut self.child else { bail!("{} is not running", self.name) };
        let status = tokio::time::timeout(timeout, child.wait()).await;
        let Ok(status) = status else { return Err(violation_error!("{} did not exit within {timeout:?}", self.name)) };
        self.child = None;
        self.paused = false;
        Ok(status?.to_string())
    }
}

/// Builds the command for a server that appends its output to `log` and does not outlive this process.
pub fn server_command(prefix: Vec<String>, program: &Path, log: &Path) -> Result<Command> {
    let log = File::options().create(true).append(true).open(log).with_context(|| format!("{}", log.display()))?;
    let mut argv = prefix;
    if Path::new("/usr/bin/setpriv").exists() {
        argv.extend(["setpriv", "--pdeathsig", "KILL"].map(str::to_owned));
    }
    argv.push(program.display().to_string());
    let mut command = Command::new(&argv[0]);
    command.args(&argv[1..]).stdin(std::process::Stdio::null()).stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
    Ok(command)
}

/// Sends a signal to some nodes with one command.
pub async fn signal(nodes: &mut [&mut Node], signal: &str) -> Result<()> {
    let pids: Vec<String> = nodes.iter().filter_map(|node| Some(node.pid()?.to_string())).collect();
    if pids.is_empty() {
        bail!("none of {:?} is running", nodes.iter().map(|node| &node.name).collect::<Vec<_>>());
    }
    run(Command::new("kill").arg(format!("-{signal}")).args(&pids), None).await?;
    for node in nodes {
        match signal {
            "STOP" => node.paused = true,
            "CONT" => node.paused = false,
            _ => {}
        }
    }
    Ok(())
}

/// Finds panics and `BUG:` lines in the nodes' logs; no fault may cause these.
pub fn find_panics(dir: &Path) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_none_or(|e| e != "log") || path.file_stem().is_some_and(|n| n == "load") {
            continue;
        }
        let text = String::from_utf8_lossy(&std::fs::read(&path)?).into_owned();
        let is_panic = |line: &&str| line.contains("panicked at") || line.contains("BUG:");
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        found.extend(text.lines().filter(is_panic).take(5).map(|line| format!("{name}: {line}")));
    }
    Ok(found)
}
