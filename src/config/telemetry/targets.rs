//! Log targets as users know them: `metrolith::raft`, although `tracing` sees the crate `metrolith_raft`.
//!
//! *Invariants:* a target is the path of its file below `src/`, in filters and in log lines.

use std::borrow::Cow;
use std::fmt;

use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Repeats each directive that names a part of Metrolith for the crate of that name.
pub(super) fn with_crates(directives: &str) -> String {
    let mut all = Vec::new();
    for directive in directives.split(',') {
        all.push(directive.to_owned());
        all.extend(directive.trim_start().strip_prefix("metrolith::").map(|path| format!("metrolith_{path}")));
    }
    all.join(",")
}

/// The target to print.
pub(super) fn public(target: &str) -> Cow<'_, str> {
    match target.strip_prefix("metrolith_") {
        Some(path) => format!("metrolith::{path}").into(),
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
    fn a_directive_finds_its_crate_and_module() {
        let directives =
            "info,metrolith::raft=debug,metrolith::raft::log=off,metrolith::catalog::meta=warn,metrolith::node=off";
        let subscriber = tracing_subscriber::registry().with(EnvFilter::new(with_crates(directives)));
        tracing::subscriber::with_default(subscriber, || {
            assert!(enabled!(target: "metrolith_raft::host", Level::DEBUG));
            assert!(!enabled!(target: "metrolith_raft::log", Level::ERROR));
            assert!(!enabled!(target: "metrolith_query", Level::DEBUG));
            assert!(!enabled!(target: "metrolith_catalog::meta::client", Level::INFO));
            assert!(enabled!(target: "metrolith_catalog::store", Level::INFO));
            assert!(!enabled!(target: "metrolith::node", Level::ERROR));
        });
    }

    #[test]
    fn only_the_name_of_an_own_crate_is_replaced() {
        assert_eq!(public("metrolith_catalog::meta::client"), "metrolith::catalog::meta::client");
        for target in ["metrolith::audit", "metrolith", "openraft::core"] {
            assert_eq!(public(target), target);
        }
    }
}
