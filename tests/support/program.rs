//! A child process with its output in a file.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use super::until;

/// A running program, killed on drop.
pub(crate) struct Program {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Program {
    /// Starts `command`, appending its output to `dir/<name>.log`.
    pub(crate) fn start(name: &str, dir: &Path, mut command: Command) -> Self {
        let log = dir.join(format!("{name}.log"));
        let out = File::options().create(true).append(true).open(&log).unwrap();
        command.stdin(Stdio::null()).stdout(out.try_clone().unwrap()).stderr(out);
        let child = command.spawn().unwrap_or_else(|e| panic!("starting {command:?}: {e}"));
        Self { name: name.to_owned(), child, log }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits until `url` returns 2xx. Panics with the log's tail if the program exits or the wait times out.
    pub(crate) async fn ready(&mut self, url: &str, timeout: Duration) {
        let client = reqwest::Client::builder().timeout(Duration::from_secs(2)).no_proxy().build().unwrap();
        let clock = metrolith::env::SystemClock::new();
        loop {
            if let Ok(response) = client.get(url).send().await
                && response.status().is_success()
            {
                return;
            }
            if let Some(status) = self.child.try_wait().unwrap() {
                panic!("{} ended with {status} before it was ready:\n{}", self.name, self.tail());
            }
            let waited = metrolith::env::Clock::monotonic(&clock);
            assert!(waited < timeout, "{} was not ready after {timeout:?}:\n{}", self.name, self.tail());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Kills the process with SIGKILL, so that it flushes nothing.
    pub(crate) fn kill9(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub(crate) async fn terminate(&mut self, timeout: Duration) -> ExitStatus {
        let kill_status = Command::new("kill").args(["-TERM", &self.pid().to_string()]).status().unwrap();
        assert!(kill_status.success(), "sending SIGTERM to {}", self.name);
        self.wait_for_exit(timeout).await
    }

    /// Waits for the process to exit.
    pub(crate) async fn wait_for_exit(&mut self, timeout: Duration) -> ExitStatus {
        let description = format!("{} to end", self.name);
        let child = &mut self.child;
        let cell = std::cell::RefCell::new(child);
        until(&description, timeout, || async { cell.borrow_mut().try_wait().unwrap() }).await
    }

    /// Returns all output so far.
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Returns the last 40 lines of output.
    pub(crate) fn tail(&self) -> String {
        let text = self.log();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            println!("--- end of the log of {} ---\n{}", self.name, self.tail());
            super::AWAITED.with_borrow(|awaited| {
                if !awaited.is_empty() {
                    println!("--- the test waited in vain for {awaited} ---");
                }
            });
        }
    }
}
