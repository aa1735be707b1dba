//! The real `metrolith serve`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::free_port;
use super::http::Api;
use super::program::Program;

/// Allows for a debug build on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The launch configuration of a node, reusable for restarts.
#[derive(Clone)]
pub(crate) struct Setup {
    /// The directory for the node's data and log output.
    pub dir: PathBuf,
    flags: Vec<String>,
    env: Vec<(String, String)>,
    /// The limit on open files.
    max_open_files: Option<u32>,
    port: u16,
    grpc: String,
    binary: PathBuf,
}

impl Setup {
    /// Configures a node with its files below `dir` and self-monitoring disabled.
    pub(crate) fn new(dir: &Path) -> Self {
        let flags = ["--self-monitoring-enabled", "false", "--enable-admin-api", "true"].map(str::to_owned).to_vec();
        Self {
            dir: dir.to_owned(),
            flags,
            env: Vec::new(),
            max_open_files: None,
            port: free_port(),
            grpc: format!("127.0.0.1:{}", free_port()),
            // `METROLITH_BIN` selects another build, for measurements.
            binary: std::env::var_os("METROLITH_BIN").unwrap_or(env!("CARGO_BIN_EXE_metrolith").into()).into(),
        }
    }

    /// Configures a node that ingests its own metrics every second.
    pub(crate) fn with_self_monitoring(dir: &Path) -> Self {
        let flags = ["--self-monitoring-interval", "1s", "--enable-admin-api", "true"].map(str::to_owned).to_vec();
        Self { flags, ..Self::new(dir) }
    }

    /// Sets a flag, replacing any earlier value.
    pub(crate) fn flag(self, name: &str, value: &str) -> Self {
        let mut this = self.without_flag(name);
        // A test that names a number of shards wants its few series in all of them.
        if name == "shards" && !this.flags.iter().any(|flag| flag == "--small-tenant-series") {
            this = this.flag("small-tenant-series", "0");
        }
        this.flags.extend([format!("--{name}"), value.to_owned()]);
        this
    }

    fn without_flag(mut self, name: &str) -> Self {
        if let Some(at) = self.flags.iter().position(|flag| flag.strip_prefix("--") == Some(name)) {
            self.flags.drain(at..at + 2);
        }
        self
    }

    /// Sets an environment variable.
    pub(crate) fn env(mut self, name: &str, value: &str) -> Self {
        self.env.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Limits the number of open files.
    pub(crate) fn with_max_open_files(self, max_open_files: u32) -> Self {
        Self { max_open_files: Some(max_open_files), ..self }
    }

    /// Returns the node's gRPC address.
    pub(crate) fn grpc(&self) -> String {
        self.grpc.clone()
    }

    pub(crate) fn with_grpc(self, address: &str) -> Self {
        Self { grpc: address.to_owned(), ..self }
    }

    pub(crate) fn with_binary(self, binary: &Path) -> Self {
        Self { binary: binary.to_owned(), ..self }
    }

    pub(crate) fn api(&self) -> Api {
        Api::new(&format!("http://127.0.0.1:{}", self.port))
    }

    /// Assigns a new gRPC port and removes the `join` list.
    pub(crate) fn with_new_grpc_port(self) -> Self {
        self.with_grpc(&format!("127.0.0.1:{}", free_port())).without_flag("join")
    }

    /// Starts the node, expects it to exit with code 2, and returns its log.
    pub(crate) async fn start_expecting_failure(&self) -> String {
        let mut program = self.run();
        let status = program.wait_for_exit(START_TIMEOUT).await;
        assert_eq!(status.code(), Some(2), "{}", program.tail());
        program.log()
    }

    /// Starts the node and waits until it is ready.
    pub(crate) async fn start(&self) -> Node {
        let mut program = self.run();
        program.ready(&format!("http://127.0.0.1:{}/-/ready", self.port), START_TIMEOUT).await;
        Node { program, api: self.api() }
    }

    /// Starts the process without waiting for it.
    pub(crate) fn run(&self) -> Program {
        let mut command = match self.max_open_files {
            None => Command::new(&self.binary),
            Some(max_open_files) => {
                let mut shell = Command::new("sh");
                shell.args(["-c", &format!("ulimit -n {max_open_files}; exec \"$0\" \"$@\"")]).arg(&self.binary);
                shell
            }
        };
        command
            .arg("serve")
            .args(["--data-dir".as_ref(), self.dir.join("data").as_os_str()])
            .args(["--http", &format!("127.0.0.1:{}", self.port)])
            .args(["--grpc", &self.grpc()])
            .args(&self.flags)
            .envs(self.env.iter().map(|(k, v)| (k, v)))
            .env("RUST_BACKTRACE", "1");
        Program::start("metrolith", &self.dir, command)
    }
}

/// A running node.
pub(crate) struct Node {
    pub program: Program,
    pub api: Api,
}

impl Node {
    /// Stops the node gracefully. It must exit successfully within 30 s and log no errors during shutdown.
    pub(crate) async fn stop(mut self) {
        let status = self.program.terminate(Duration::from_secs(30)).await;
        assert!(status.success(), "metrolith ended with {status} after SIGTERM:\n{}", self.program.tail());
        let log = self.program.log();
        let shutdown_log = log.rsplit("msg=stopping").next().unwrap_or_default();
        assert!(!shutdown_log.contains("level=error"), "errors during shutdown:\n{shutdown_log}");
    }
}
