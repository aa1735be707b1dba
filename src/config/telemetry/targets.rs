//! Log targets as users know them: `metrolith::raft`, although `tracing` sees the crate, as in `metrolith_raft::raft`.
//!
//! *Invariants:* moving a module to another crate changes neither a filter nor a log line.

use std::borrow::Cow;
use std::fmt;

use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// `tests/tidy` compares this list with the workspace.
const CRATES: [&str; 15] = [
    "alerting", "api", "catalog", "config", "ingest", "model", "notify", "promql", "query", "raft", "recovery",
    "scrape", "storage", "transfer", "wire",
];

/// Repeats each directive that names a module of Metrolith for every crate, since any of them may hold it.
pub(super) fn for_all_crates(directives: &str) -> String {
    let mut all = Vec::new();
    for directive in directives.split(',') {
        all.push(directive.to_owned());
        if let Some(module) = directive.trim_start().strip_prefix("metrolith:") {
            all.extend(CRATES.iter().map(|name| format!("metrolith_{name}:{module}")));
        }
    }
    all.join(",")
}

/// The target to print.
pub(super) fn public(target: &str) -> Cow<'_, str> {
    match target.strip_prefix("metrolith_").and_then(|rest| rest.split_once("::")) {
        Some((_, module)) => format!("metrolith::{module}").into(),
        None => target.into(),
    }
}

/// Puts the public target into the lines of a JSON format, which has no option for that.
pub(super) struct PublicJson<F>(pub F);

impl<S, N, F> FormatEvent<S, N> for PublicJson<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(&self, ctx: &FmtContext<'_, S, N>, mut to: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut line = String::new();
        self.0.format_event(ctx, Writer::new(&mut line), event)?;
        // Quotes are escaped within a value, so no message can look like this pair.
        let pair = |target: &str| format!(r#""target":"{target}""#);
        let target = event.metadata().target();
        to.write_str(&line.replace(&pair(target), &pair(&public(target))))
    }
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};
    use tracing_subscriber::EnvFilter;
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn a_directive_finds_its_module_in_any_crate() {
        let directives = "info,metrolith::raft=debug,metrolith::raft::log=off,metrolith::meta=warn,metrolith::node=off";
        let subscriber = tracing_subscriber::registry().with(EnvFilter::new(for_all_crates(directives)));
        tracing::subscriber::with_default(subscriber, || {
            assert!(enabled!(target: "metrolith_raft::raft::host", Level::DEBUG));
            assert!(!enabled!(target: "metrolith_raft::raft::log", Level::ERROR));
            assert!(!enabled!(target: "metrolith_raft::peers", Level::DEBUG));
            assert!(!enabled!(target: "metrolith_catalog::meta::client", Level::INFO));
            assert!(enabled!(target: "metrolith_catalog::store", Level::INFO));
            assert!(!enabled!(target: "metrolith::node", Level::ERROR));
        });
    }

    #[test]
    fn only_the_name_of_an_own_crate_is_replaced() {
        assert_eq!(public("metrolith_catalog::meta::client"), "metrolith::meta::client");
        for target in ["metrolith::audit", "metrolith", "openraft::core"] {
            assert_eq!(public(target), target);
        }
    }
}
