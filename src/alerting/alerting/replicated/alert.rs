//! The replicated state of one alert.
//!
//! *Not here:* how an alert goes from pending to firing (`rules::alert`).

use crate::model::Labels;
use crate::promql::exec::column::Sample;
use crate::rules::alert::AlertTimes;

#[derive(Debug, Clone, PartialEq)]
pub struct Alert {
    pub times: AlertTimes,
    /// Labels of the query result that triggered the alert.
    pub result: Labels,
    pub value: Sample,
}
