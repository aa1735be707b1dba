//! The replicated state of one alert.
//!
//! *Not here:* how an alert goes from pending to firing (`rules::alert`).

use std::collections::BTreeMap;
use std::sync::Arc;

use metrolith_model::Labels;
use metrolith_promql::exec::column::Sample;
use metrolith_rules::alert::AlertTimes;

#[derive(Debug, Clone, PartialEq)]
pub struct Alert {
    pub times: AlertTimes,
    /// Labels of the query result that triggered the alert.
    pub result: Labels,
    pub value: Sample,
    /// From level 14: describes the silent sender whose missing samples may have made it fire.
    pub silent_sender: Option<Arc<str>>,
}

impl Alert {
    pub fn new(times: AlertTimes, result: Labels, value: Sample) -> Self {
        Self { times, result, value, silent_sender: None }
    }

    /// Adds what the rule's own annotations cannot know.
    pub fn annotate(&self, annotations: &mut BTreeMap<String, String>) {
        if let Some(sender) = &self.silent_sender {
            annotations.entry("silent_sender".to_owned()).or_insert_with(|| sender.to_string());
        }
    }
}
