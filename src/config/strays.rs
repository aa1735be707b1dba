//! Refuses `METROLITH_` variables that mean nothing, because each may be a misspelt setting.
//!
//! *Invariants:* a variable that loading asks for has its effect, as a setting or as `${NAME}` in a file. No error
//! shows a value, which may be a secret.
//!
//! *Not here:* the values of variables (`environment`).

use std::cell::RefCell;
use std::collections::BTreeSet;

use crate::environment::Variables;
use crate::{Error, closest};

const PREFIX: &str = "METROLITH_";

/// Those of the other commands, the image, the package and the manual. They often share a node's environment.
const OF_THE_PRODUCT: &str = "\
    URL TENANT AUTHORIZATION OLD_AUTHORIZATION DEFAULT_DATA_DIR DEFAULT_HTTP DEFAULT_GRPC FLAGS TOKEN S3_PASSWORD";

/// Those of builds, tests and benchmarks, whose nodes inherit them. `tests/project/settings.rs` finds a missing one.
const OF_DEVELOPMENT: &str = "\
    ALERTS BIN BINS CASES CRASH_AT DEPLOY ESTIMATED_TARGETS FIRST_SEED GOLDEN GUEST HISTORY_DAYS HOSTILE_SERIES LIFE \
    LIFE_LENGTH LIFE_SHRINK LIFE_STEPS OLD_BIN OLD_REVISION PAIRS REVISION RULES_SECONDS RUSTC SCREENSHOTS SEED SEEDS \
    SHARED SHARED_URL SIM_CONDITIONS SIM_HOURS SIM_NODES SIM_PLANTED SIM_QUIET SIM_SECONDS SOURCE STREAMS \
    STREAM_STEPS TOOLS TOOL_USERS TWIN_IS_INSIDE UI_DIR UI_TIMEOUT_MS VERSION";

/// Runs `load` with the variables of the process, and fails if one of them means nothing.
pub fn with_process_variables<T>(load: impl FnOnce(Variables<'_>) -> Result<T, Error>) -> Result<T, Error> {
    let names = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    with_variables(names, &crate::environment::process_variable, load)
}

pub(crate) fn with_variables<T>(
    names: impl IntoIterator<Item = String>,
    variables: Variables<'_>,
    load: impl FnOnce(Variables<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    let asked = RefCell::new(BTreeSet::new());
    let loaded = load(&|name| {
        asked.borrow_mut().extend(name.strip_prefix(PREFIX).map(str::to_owned));
        variables(name)
    })?;
    let asked = asked.into_inner();
    let known = Vec::from_iter(asked.iter().map(String::as_str).chain(OF_THE_PRODUCT.split(' ')));
    for name in names {
        let Some(rest) = name.strip_prefix(PREFIX) else { continue };
        let is_known = known.contains(&rest) || OF_DEVELOPMENT.split(' ').any(|other| other == rest);
        if !is_known && !is_of_service(&name, &variables(&name).unwrap_or_default()) {
            let message = closest(rest, &known).map_or_else(
                || "it names no setting: remove or rename it".to_owned(),
                |near| format!("it names no setting, did you mean {PREFIX}{near}?"),
            );
            return Err(Error::Variable { name, message });
        }
    }
    Ok(loaded)
}

/// Kubernetes gives each pod such variables for every service in its namespace, as for `metrolith-query`.
fn is_of_service(name: &str, value: &str) -> bool {
    let is_numbered = name.split("_PORT_").skip(1).any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    let is_address = name.ends_with("_PORT") && ["tcp://", "udp://", "sctp://"].iter().any(|s| value.starts_with(s));
    is_numbered || is_address || name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT")
}
