//! The data of a notification as templates see it: upstream's types, with their fields and methods.
//!
//! *Invariants:* `.Alerts`, `.Firing` and `.Resolved` are built once, so a loop over the alerts may use them at no cost.
//!
//! *Not here:* the methods of times and durations (`time`), functions (`functions`).

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use super::data::{AlertData, Data, status};
use super::time::Temporal;
use crate::alertmanager::alert::Annotations;
use crate::template::builtins::map_value;
use crate::template::format::print;
use crate::template::time::{check_arity, wrong_type_error};
use crate::template::value::{MAX_TEXT_BYTES, Spend, TemplateObject, TemplateValue, Underlying};
use metrolith_model::Labels;
use metrolith_model::cold::Tree;

const DATA_FIELDS: &str = "Receiver Status Alerts NotificationReason GroupLabels CommonLabels CommonAnnotations \
                           RouteLabels ExternalURL";
const ALERT_FIELDS: &str = "Status Labels Annotations StartsAt EndsAt GeneratorURL Fingerprint";

#[derive(Debug)]
pub(super) enum Object {
    /// The root, and its `.Alerts`.
    Data(Data, OnceLock<TemplateValue>),
    /// A list of alerts, and its `.Firing` and `.Resolved`.
    Alerts(Vec<TemplateValue>, OnceLock<Box<[TemplateValue; 2]>>),
    /// The result of `.Firing` or `.Resolved`, which has no methods.
    Selection(Vec<TemplateValue>),
    Alert(AlertData),
    Labels(Labels),
    Annotations(Annotations),
    Pairs(Vec<TemplateValue>),
    Pair(Arc<str>, Arc<str>),
    Strings(Vec<TemplateValue>),
    /// The result of `safeHtml`.
    Html(Arc<str>),
    /// The result of `safeUrl`.
    Url(Arc<str>),
}

impl From<Object> for TemplateValue {
    fn from(object: Object) -> Self {
        Self::Object(Arc::new(object))
    }
}

impl Object {
    pub(super) fn of(value: &TemplateValue) -> Option<&Self> {
        let TemplateValue::Object(object) = value else { return None };
        (&**object as &dyn Any).downcast_ref()
    }

    fn alerts(alerts: Vec<TemplateValue>) -> TemplateValue {
        Self::Alerts(alerts, OnceLock::new()).into()
    }

    fn field(&self, name: &str) -> Option<TemplateValue> {
        let labels = |labels: &Labels| Self::Labels(labels.clone()).into();
        Some(match (self, name) {
            (Self::Data(data, _), "Receiver") => TemplateValue::text(data.group().quoted_receiver()),
            (Self::Data(data, _), "Status") => TemplateValue::text(status(data.is_firing())),
            (Self::Data(data, alerts), "Alerts") => {
                let values = data.alerts().iter().map(|alert| Self::Alert(alert.clone()).into());
                alerts.get_or_init(|| Self::alerts(values.collect())).clone()
            }
            (Self::Data(data, _), "NotificationReason") => TemplateValue::text(data.group().reason),
            (Self::Data(data, _), "GroupLabels") => labels(&data.group().group_labels),
            (Self::Data(data, _), "CommonLabels") => labels(data.common_labels()),
            (Self::Data(data, _), "CommonAnnotations") => Self::Annotations(data.common_annotations().clone()).into(),
            (Self::Data(data, _), "RouteLabels") => labels(&data.group().route_labels),
            (Self::Data(data, _), "ExternalURL") => TemplateValue::Text(Arc::clone(&data.group().external_url)),
            (Self::Alert(alert), "Status") => TemplateValue::text(status(alert.is_firing())),
            (Self::Alert(alert), "Labels") => labels(&alert.labels),
            (Self::Alert(alert), "Annotations") => Self::Annotations(alert.annotations.clone()).into(),
            (Self::Alert(alert), "StartsAt") => Temporal::utc(Some(alert.starts_at_ms)).into(),
            (Self::Alert(alert), "EndsAt") => Temporal::utc(alert.resolved_at_ms).into(),
            (Self::Alert(alert), "GeneratorURL") => TemplateValue::Text(Arc::clone(&alert.generator_url)),
            (Self::Alert(alert), "Fingerprint") => TemplateValue::text(format!("{:016x}", alert.fingerprint)),
            (Self::Pair(text, _), "Name") | (Self::Pair(_, text), "Value") => TemplateValue::Text(Arc::clone(text)),
            _ => return None,
        })
    }

    /// The pairs of a map, with `alertname` first, or of a list of pairs.
    fn pairs(&self) -> Vec<(&str, &str)> {
        match self.underlying() {
            Underlying::Map(entries) => {
                let mut pairs: Vec<_> = entries.collect();
                if let Some(at) = pairs.iter().position(|(name, _)| *name == "alertname") {
                    pairs[..=at].rotate_right(1);
                }
                pairs
            }
            Underlying::List(items) => {
                let pairs = items.iter().filter_map(|item| match Self::of(item)? {
                    Self::Pair(name, value) => Some((&**name, &**value)),
                    _ => None,
                });
                pairs.collect()
            }
            Underlying::Struct | Underlying::Scalar(_) => Vec::new(),
        }
    }

    /// Calls a method of a map or of a list of pairs.
    fn pairs_method(&self, name: &str, arguments: &[TemplateValue], spend: Spend<'_>) -> Result<TemplateValue, String> {
        let pairs = self.pairs().into_iter();
        spend(self.size() + pairs.len() * size_of::<Self>())?;
        Ok(match name {
            "SortedPairs" => Self::Pairs(pairs.map(|(n, v)| Self::Pair(n.into(), v.into()).into()).collect()).into(),
            "Names" => Self::Strings(pairs.map(|(name, _)| TemplateValue::text(name)).collect()).into(),
            "Values" => Self::Strings(pairs.map(|(_, value)| TemplateValue::text(value)).collect()).into(),
            "Remove" => {
                spend(arguments[0].size(0).unwrap_or(usize::MAX))?;
                let removed = BTreeSet::of(strings(string_list(&arguments[0])?)?);
                Self::Annotations(Annotations::from_pairs(pairs.filter(|(name, _)| !removed.contains(name)))).into()
            }
            _ => {
                let mut out = String::new();
                self.print(&mut out);
                TemplateValue::text(out)
            }
        })
    }

    fn print_fields(&self, out: &mut String, names: &str) {
        print_all(out, ['{', '}'], &names.split(' ').filter_map(|name| self.field(name)).collect::<Vec<_>>());
    }
}

impl TemplateObject for Object {
    fn type_name(&self) -> &'static str {
        match self {
            Self::Data(..) => "*template.Data",
            Self::Alerts(..) => "template.Alerts",
            Self::Selection(_) => "[]template.Alert",
            Self::Alert(_) => "template.Alert",
            Self::Labels(_) | Self::Annotations(_) => "template.KV",
            Self::Pairs(_) => "template.Pairs",
            Self::Pair(..) => "template.Pair",
            Self::Strings(_) => "[]string",
            Self::Html(_) => "template.HTML",
            Self::Url(_) => "template.URL",
        }
    }

    fn member(
        &self,
        name: &str,
        arguments: &[TemplateValue],
        spend: Spend<'_>,
    ) -> Result<Option<TemplateValue>, String> {
        check_arity(name, arguments, usize::from(matches!((self, name), (_, "Remove") | (Self::Strings(_), "Join"))))?;
        Ok(Some(match (self, name) {
            (Self::Alerts(alerts, by_status), "Firing" | "Resolved") => {
                if by_status.get().is_none() {
                    spend(size_of_val(&**alerts))?;
                }
                let fires = |value: &TemplateValue| matches!(Self::of(value), Some(Self::Alert(a)) if a.is_firing());
                let parts = by_status.get_or_init(|| {
                    let (firing, resolved) = alerts.iter().cloned().partition(fires);
                    Box::new([Self::Selection(firing).into(), Self::Selection(resolved).into()])
                });
                parts[usize::from(name == "Resolved")].clone()
            }
            (Self::Labels(_) | Self::Annotations(_), "SortedPairs" | "Remove")
            | (Self::Labels(_) | Self::Annotations(_) | Self::Pairs(_), "Names" | "Values" | "String") => {
                self.pairs_method(name, arguments, spend)?
            }
            (Self::Labels(labels), _) => map_value(labels.iter(), name, spend)?,
            (Self::Annotations(annotations), _) => map_value(annotations.iter(), name, spend)?,
            (Self::Strings(items), "Join") => {
                spend(self.size())?;
                join(strings(arguments)?[0], items)?
            }
            _ => return Ok(self.field(name)),
        }))
    }

    fn underlying(&self) -> Underlying<'_> {
        match self {
            Self::Data(..) | Self::Alert(_) | Self::Pair(..) => Underlying::Struct,
            Self::Alerts(items, _) | Self::Selection(items) | Self::Pairs(items) | Self::Strings(items) => {
                Underlying::List(items)
            }
            Self::Labels(labels) => Underlying::Map(Box::new(labels.iter())),
            Self::Annotations(annotations) => Underlying::Map(Box::new(annotations.iter())),
            Self::Html(text) | Self::Url(text) => Underlying::Scalar(TemplateValue::Text(Arc::clone(text))),
        }
    }

    fn with_items(&self, items: Vec<TemplateValue>) -> TemplateValue {
        match self {
            Self::Alerts(..) | Self::Selection(_) => Self::alerts(items),
            Self::Pairs(_) => Self::Pairs(items).into(),
            _ => Self::Strings(items).into(),
        }
    }

    fn print(&self, out: &mut String) {
        match self {
            Self::Data(..) => self.print_fields(out, DATA_FIELDS),
            Self::Alert(_) => self.print_fields(out, ALERT_FIELDS),
            Self::Pair(..) => self.print_fields(out, "Name Value"),
            Self::Alerts(items, _) | Self::Selection(items) | Self::Strings(items) => print_all(out, ['[', ']'], items),
            Self::Labels(_) | Self::Annotations(_) | Self::Pairs(_) => {
                for (i, (name, value)) in self.pairs().into_iter().enumerate() {
                    out.extend([if i > 0 { ", " } else { "" }, name, "=", value]);
                }
            }
            Self::Html(text) | Self::Url(text) => out.push_str(text),
        }
    }

    fn size(&self) -> usize {
        let content = match self {
            Self::Data(..) => DATA_FIELDS.split(' ').filter_map(|name| self.field(name)?.size(0)).sum(),
            Self::Alerts(items, _) | Self::Selection(items) | Self::Pairs(items) | Self::Strings(items) => {
                items.iter().filter_map(|item| item.size(0)).sum()
            }
            Self::Alert(a) => a.labels.canonical().len() + a.annotations.canonical().len() + a.generator_url.len(),
            Self::Labels(labels) => labels.canonical().len(),
            Self::Annotations(annotations) => annotations.canonical().len(),
            Self::Pair(name, value) => name.len() + value.len(),
            Self::Html(text) | Self::Url(text) => text.len(),
        };
        size_of::<Self>() + content
    }
}

fn print_all(out: &mut String, [open, close]: [char; 2], values: &[TemplateValue]) {
    out.push(open);
    for (i, value) in values.iter().enumerate() {
        out.push_str(if i > 0 { " " } else { "" });
        print(out, value);
    }
    out.push(close);
}

/// The items of an argument that should be a list of strings.
pub(super) fn string_list(argument: &TemplateValue) -> Result<&[TemplateValue], String> {
    match argument {
        TemplateValue::Nil => Ok(&[]),
        _ => argument.as_list().ok_or_else(|| wrong_type_error("[]string", argument)),
    }
}

/// Fails unless each value is a string.
pub(super) fn strings(values: &[TemplateValue]) -> Result<Vec<&str>, String> {
    let texts = values.iter().map(|value| match value {
        TemplateValue::Text(text) => Ok(&**text),
        other => Err(wrong_type_error("string", other)),
    });
    texts.collect()
}

pub(super) fn join(separator: &str, items: &[TemplateValue]) -> Result<TemplateValue, String> {
    let texts = strings(items)?;
    if texts.iter().map(|text| text.len() + separator.len()).sum::<usize>() > MAX_TEXT_BYTES {
        return Err("result is too large".to_owned());
    }
    Ok(TemplateValue::text(texts.join(separator)))
}
