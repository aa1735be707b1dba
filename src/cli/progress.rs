//! A progress line on standard error, for long commands.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use super::columns::printable;
use metrolith_env::{Clock, SystemClock};

const BAR_WIDTH: usize = 20;
/// How often the line is redrawn on a terminal, and how often a new one is printed elsewhere.
const TERMINAL_INTERVAL: Duration = Duration::from_millis(200);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Erases its line when dropped.
pub(super) struct Progress {
    clock: SystemClock,
    last_shown: Duration,
    is_terminal: bool,
}

impl Progress {
    pub(super) fn new() -> Self {
        let clock = SystemClock::new();
        Self { last_shown: clock.monotonic(), clock, is_terminal: std::io::stderr().is_terminal() }
    }

    /// Shows the share of the work that is done, if known, and a text. Most calls do nothing.
    pub(super) fn update(&mut self, done: Option<f64>, text: impl FnOnce() -> String) {
        let now = self.clock.monotonic();
        if now.saturating_sub(self.last_shown) < if self.is_terminal { TERMINAL_INTERVAL } else { LOG_INTERVAL } {
            return;
        }
        self.last_shown = now;
        let bar = done.map(|done| done.clamp(0.0, 1.0)).map_or_else(String::new, |done| {
            format!("[{:<BAR_WIDTH$}] {:3.0} % ", "#".repeat((done * BAR_WIDTH as f64) as usize), done * 100.0)
        });
        let line = format!("{bar}{}", printable(&text()));
        if self.is_terminal {
            let width = terminal_size::terminal_size().map_or(80, |(width, _)| usize::from(width.0));
            write(&format!("\r\x1b[K{}", line.chars().take(width.saturating_sub(1)).collect::<String>()));
        } else {
            write(&format!("{line}\n"));
        }
    }

    /// Erases the line, so that other output can follow.
    pub(super) fn clear(&self) {
        if self.is_terminal {
            write("\r\x1b[K");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

fn write(text: &str) {
    // A closed standard error is no reason to stop the work.
    let _ = std::io::stderr().write_all(text.as_bytes());
}
