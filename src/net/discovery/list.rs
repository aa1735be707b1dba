//! Lists of targets: the format of `static_configs`, of files and of HTTP discovery.
//!
//! *Invariants:* a document counts as a whole or not at all.
//!
//! *Not here:* getting the documents (`file`, `http`).

use super::target::{ADDRESS_LABEL, Groups, TargetGroup};
use metrolith_config::discovery::StaticConfig;
use metrolith_config::syntax;
use metrolith_config::yaml::read_text;
use metrolith_model::Labels;

const BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

pub(super) fn parse_json(bytes: &[u8]) -> Result<Vec<StaticConfig>, String> {
    let lists = serde_json::from_slice::<Option<_>>(bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes));
    lists.map(Option::unwrap_or_default).map_err(|e| e.to_string())
}

pub(super) fn parse_yaml(bytes: &[u8]) -> Result<Vec<StaticConfig>, String> {
    syntax::parse(&read_text(bytes).map_err(|e| e.to_string())?)
}

/// `origin` is the label that names the document.
pub(super) fn groups(lists: &[StaticConfig], origin: Option<(&str, &str)>) -> Groups {
    let document = origin.map_or("", |(_, value)| value);
    let groups = lists.iter().enumerate().map(|(at, list)| {
        let labels = list.labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let group = TargetGroup {
            common_labels: Labels::from_pairs(labels.filter(|(name, _)| !name.is_empty()).chain(origin)),
            targets: list.targets.iter().map(|address| Labels::from_pairs([(ADDRESS_LABEL, address)])).collect(),
        };
        (format!("{document}:{at}").into(), group)
    });
    groups.collect()
}
