//! Delta encoding of rule state. Series in the previous state are referenced by index, so their labels are sent once.
//!
//! *Invariants:* a delta decodes correctly only against the base state that it was encoded against. Snapshots use an
//! empty base.
//!
//! *Not here:* checking that the base is the same (`state`).

use std::collections::{BTreeMap, HashMap};

use super::codec::{put_labels, put_sample, put_time, read_labels, read_sample, read_time};
use super::state::{Alert, RuleState};
use metrolith_model::Labels;
use metrolith_model::codec::{ByteReader, Malformed, put_str, put_varint, put_zigzag, unzigzag, zigzag};
use metrolith_rules::alert::AlertTimes;

/// The label sets of the base state, in an order that encoder and decoder share.
struct LabelDictionary<'a> {
    label_sets: Vec<&'a Labels>,
    /// Maps each label set to its index in `label_sets`; empty when decoding.
    at: HashMap<&'a Labels, usize>,
    /// The index after the last one referenced, which is usually referenced next.
    next: usize,
}

impl<'a> LabelDictionary<'a> {
    fn new(label_sets: impl Iterator<Item = &'a Labels>) -> Self {
        let label_sets: Vec<&Labels> = label_sets.collect();
        Self { at: HashMap::new(), label_sets, next: 0 }
    }

    /// Also builds the reverse index that encoding needs.
    fn indexed(label_sets: impl Iterator<Item = &'a Labels>) -> Self {
        let mut dictionary = Self::new(label_sets);
        dictionary.at = dictionary.label_sets.iter().enumerate().map(|(at, labels)| (*labels, at)).collect();
        dictionary
    }

    /// Writes 0 followed by the labels if they are new, otherwise 1 + the zigzag distance from `next`.
    fn put(&mut self, out: &mut Vec<u8>, labels: &Labels) {
        let Some(at) = self.at.get(labels) else {
            out.push(0);
            return put_labels(out, labels);
        };
        let distance = *at as i64 - self.next as i64;
        put_varint(out, zigzag(distance) + 1);
        self.next = at + 1;
    }

    fn read(&mut self, r: &mut ByteReader<'_>) -> Result<Labels, Malformed> {
        let Some(code) = r.varint("label set index")?.checked_sub(1) else { return read_labels(r) };
        let distance = unzigzag(code);
        let at =
            usize::try_from((self.next as i64).wrapping_add(distance)).map_err(|_| r.malformed("label set index"))?;
        let labels = *self.label_sets.get(at).ok_or_else(|| r.malformed("label set index"))?;
        self.next = at + 1;
        Ok(labels.clone())
    }
}

/// Appends `rule` as a delta against `before`. `written_t` is the timestamp of the rule's newest samples, and `ended`
/// lists the series that get a stale marker there. An alert's `result` is the label set that the query returned.
pub(super) fn put_rule(out: &mut Vec<u8>, before: &RuleState, rule: &RuleState) {
    put_time(out, rule.evaluated_at);
    put_varint(out, rule.duration_us);
    out.push(u8::from(rule.error.is_some()) | u8::from(rule.is_estimated) << 1);
    rule.error.iter().for_each(|error| put_str(out, error));
    put_time(out, rule.written_t);
    let mut dictionary = LabelDictionary::indexed(before.series.iter().map(|(labels, _)| labels));
    put_varint(out, rule.series.len() as u64);
    for (labels, value) in &rule.series {
        dictionary.put(out, labels);
        put_sample(out, value);
    }
    put_varint(out, rule.ended.len() as u64);
    rule.ended.iter().for_each(|labels| dictionary.put(out, labels));
    let mut dictionary = LabelDictionary::indexed(before.alerts.keys());
    put_varint(out, rule.alerts.len() as u64);
    for (labels, alert) in &rule.alerts {
        dictionary.put(out, labels);
        let old = before.alerts.get(labels);
        let [times_changed, result_changed] =
            [old.map(|old| old.times) != Some(alert.times), old.map(|old| &old.result) != Some(&alert.result)];
        let has_sender = alert.silent_sender.is_some();
        let sender_changed = has_sender && old.is_none_or(|old| old.silent_sender != alert.silent_sender);
        let flags = [times_changed, result_changed, has_sender, sender_changed];
        out.push(flags.into_iter().rfold(0, |bits, flag| bits << 1 | u8::from(flag)));
        if times_changed {
            put_times(out, &alert.times);
        }
        if result_changed {
            put_labels(out, &alert.result);
        }
        put_sample(out, &alert.value);
        alert.silent_sender.iter().filter(|_| sender_changed).for_each(|sender| put_str(out, sender));
    }
}

/// Decodes the output of [`put_rule`], given the same `before`.
pub(super) fn read_rule(r: &mut ByteReader<'_>, before: &RuleState) -> Result<RuleState, Malformed> {
    let (evaluated_at, elapsed_us) = (read_time(r)?, r.varint("microseconds")?);
    let flags @ 0..4 = r.byte("flag")? else { return Err(r.malformed("flag")) };
    let error = (flags & 1 != 0).then(|| r.str("error").map(str::to_owned)).transpose()?;
    let written_t = read_time(r)?;
    let mut dictionary = LabelDictionary::new(before.series.iter().map(|(labels, _)| labels));
    let series = (0..r.count("series")?)
        .map(|_| Ok((dictionary.read(r)?, read_sample(r)?)))
        .collect::<Result<_, Malformed>>()?;
    let ended = (0..r.count("series")?).map(|_| dictionary.read(r)).collect::<Result<_, _>>()?;
    let mut dictionary = LabelDictionary::new(before.alerts.keys());
    let mut alerts = BTreeMap::new();
    for _ in 0..r.count("alerts")? {
        let labels = dictionary.read(r)?;
        let (old, change_flags) = (before.alerts.get(&labels), r.byte("changes")?);
        let missing = || r.malformed("alert");
        let times = if change_flags & 1 == 0 { old.ok_or_else(missing)?.times } else { read_times(r)? };
        let missing = || r.malformed("alert");
        let result = if change_flags & 2 == 0 { old.ok_or_else(missing)?.result.clone() } else { read_labels(r)? };
        let value = read_sample(r)?;
        let silent_sender = match change_flags & 12 {
            0 => None,
            4 => Some(old.and_then(|old| old.silent_sender.clone()).ok_or_else(|| r.malformed("alert"))?),
            _ => Some(r.str("sender")?.into()),
        };
        alerts.insert(labels, Alert { times, result, value, silent_sender });
    }
    Ok(RuleState {
        evaluated_at,
        duration_us: elapsed_us,
        error,
        is_estimated: flags & 2 != 0,
        written_t,
        series,
        alerts,
        ended,
    })
}

fn put_times(out: &mut Vec<u8>, times: &AlertTimes) {
    put_zigzag(out, times.active_at);
    [times.fired_at, times.keep_firing_since, times.resolved_at].into_iter().for_each(|t| put_time(out, t));
}

fn read_times(r: &mut ByteReader<'_>) -> Result<AlertTimes, Malformed> {
    Ok(AlertTimes {
        active_at: r.zigzag("time")?,
        fired_at: read_time(r)?,
        keep_firing_since: read_time(r)?,
        resolved_at: read_time(r)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_silent_sender_is_sent_once() {
        let naming = |sender: Option<&str>| {
            let alert =
                Alert::new(AlertTimes::default(), Labels::empty(), metrolith_promql::exec::column::Sample::Float(1.0));
            let alert = Alert { silent_sender: sender.map(Into::into), ..alert };
            RuleState { alerts: [(Labels::empty(), alert)].into(), ..RuleState::default() }
        };
        let changes = [(None, None), (None, Some("west")), (Some("west"), Some("west")), (Some("west"), None)];
        let [plain, sizes @ ..] = changes.map(|(before, after)| {
            let mut bytes = Vec::new();
            put_rule(&mut bytes, &naming(before), &naming(after));
            assert_eq!(read_rule(&mut ByteReader::new(&bytes), &naming(before)).unwrap(), naming(after));
            bytes.len()
        });
        assert_eq!(sizes, [plain + 5, plain, plain]);
    }

    #[test]
    fn an_estimate_changes_one_bit_of_the_released_encoding() {
        for (is_estimated, flags) in [(false, 1), (true, 3)] {
            let (empty, mut bytes) = (RuleState::default(), Vec::new());
            let rule = RuleState { is_estimated, error: Some("e".into()), ..RuleState::default() };
            put_rule(&mut bytes, &empty, &rule);
            assert_eq!(bytes, [0, 0, flags, 1, b'e', 0, 0, 0, 0]);
            assert_eq!(read_rule(&mut ByteReader::new(&bytes), &empty).unwrap(), rule);
        }
    }
}
