//! The value of a limit that replaces a global default of rule groups.
//!
//! *Invariants:* `0s` is a value like any other, and only the empty text inherits.
//!
//! *Not here:* applying defaults to groups (`alerting`).

use std::time::Duration;

use crate::value::SettingValue;

const MAX: Duration = Duration::from_secs(24 * 3600);

/// A duration from `MIN_SECS` to one day, or `None` for the global setting.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RuleDefault<const MIN_SECS: u64>(pub Option<Duration>);

impl<const MIN_SECS: u64> SettingValue for RuleDefault<MIN_SECS> {
    fn set(&mut self, text: &str) -> Result<(), String> {
        if text.is_empty() {
            self.0 = None;
            return Ok(());
        }
        let mut duration = Duration::ZERO;
        duration.set(text)?;
        if !(Duration::from_secs(MIN_SECS)..=MAX).contains(&duration) {
            return Err(format!("must be empty or from {MIN_SECS}s to {}, is {text}", MAX.show()));
        }
        self.0 = Some(duration);
        Ok(())
    }

    fn show(&self) -> String {
        self.0.map(|duration| duration.show()).unwrap_or_default()
    }

    fn kind(&self) -> &'static str {
        "duration"
    }
}

#[cfg(test)]
mod tests {
    use crate::{Config, LiveConfig};
    use metrolith_model::TenantId;

    #[test]
    fn a_printed_configuration_sets_an_offset_only_if_one_was_set() {
        let sets_offset = |flags: &[(String, String)]| {
            Config::load(None, &|_| None, flags).unwrap().to_yaml().contains("\nrule_query_offset: ")
        };
        assert!(!sets_offset(&[]));
        assert!(sets_offset(&[("rule_query_offset".into(), "0s".into())]));
    }

    #[test]
    fn an_offset_of_zero_differs_from_none() {
        let offset = |flags: &[(&str, &str)]| {
            let flags: Vec<_> = flags.iter().map(|(key, text)| (key.to_string(), text.to_string())).collect();
            let live = LiveConfig::from(Config::load(None, &|_| None, &flags).unwrap());
            live.rule_query_offset_of(&TenantId::anonymous()).map(|offset| offset.as_secs())
        };
        assert_eq!(offset(&[]), None);
        assert_eq!(offset(&[("rule_query_offset", "0s")]), Some(0));
        assert_eq!(offset(&[("rule_query_offset", "5s"), ("limits.ruler_query_offset", "0s")]), Some(0));
        assert_eq!(offset(&[("rule_query_offset", "5s"), ("limits.ruler_query_offset", "")]), Some(5));
        assert!(Config::default().set("limits.ruler_evaluation_interval", "0s").is_err());
    }
}
