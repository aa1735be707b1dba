//! Named time intervals, which mute routes at certain times.
//!
//! *Invariants:* time zones come from bundled data, so all nodes of a release judge an instant alike.
//!
//! *Not here:* silences and inhibition (`silence`, `inhibit`).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::route::Route;
use super::section::Section;
use metrolith_model::time_zone;

const WEEKDAYS: &str = "sunday monday tuesday wednesday thursday friday saturday";
const MONTHS: &str = "january february march april may june july august september october november december";

type Range = RangeInclusive<i32>;

#[derive(Debug, Default)]
pub struct TimeIntervals(BTreeMap<String, Vec<Interval>>);

/// Contains the instants that are in one range of each field that is set.
#[derive(Debug)]
struct Interval {
    minutes_of_day: Option<Vec<Range>>,
    /// Sunday is 0.
    weekdays: Option<Vec<Range>>,
    /// The last day is also -1.
    days_of_month: Option<Vec<Range>>,
    months: Option<Vec<Range>>,
    years: Option<Vec<Range>>,
    zone: TimeZone,
}

impl TimeIntervals {
    /// Reads the top level of a configuration.
    pub(super) fn read(top: &Section<'_>) -> Self {
        let mut by_name = BTreeMap::new();
        for (key, noun) in [("mute_time_intervals", "mute time interval"), ("time_intervals", "time interval")] {
            for named in top.sections(key) {
                let name = named.text("name").unwrap_or_default();
                if name.is_empty() {
                    named.fail("name", format_args!("missing name in {noun}"));
                } else if by_name.contains_key(&name) {
                    named.fail("name", format_args!("{noun} {name:?} is not unique"));
                }
                by_name.insert(name, named.sections("time_intervals").iter().map(Interval::read).collect());
            }
        }
        Self(by_name)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub(super) fn append(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// The names of the intervals that mute a route: its active intervals if it is in none of them, or else the mute
    /// intervals that it is in.
    pub fn muting(&self, route: &Route, now_ms: i64) -> Vec<String> {
        let active = &route.active_time_intervals;
        if !active.is_empty() && !active.iter().any(|name| self.contains(name, now_ms)) {
            return active.clone();
        }
        route.mute_time_intervals.iter().filter(|name| self.contains(name, now_ms)).cloned().collect()
    }

    fn contains(&self, name: &str, time_ms: i64) -> bool {
        let mut intervals = self.0.get(name).into_iter().flatten();
        Timestamp::from_millisecond(time_ms).is_ok_and(|time| intervals.any(|interval| interval.contains(time)))
    }
}

impl Interval {
    fn read(section: &Section<'_>) -> Self {
        let ranges = |key, parse: fn(&str, &str) -> Result<Range, String>| {
            let parse_range = |text: &str| {
                let text = text.to_lowercase();
                let (start, end) = text.split_once(':').unwrap_or((&text, &text));
                parse(start, end)
            };
            section.has(key).then(|| section.parsed(key, parse_range))
        };
        let read_times = |times: &Section<'_>| minutes(times).map_err(|error| times.fail("start_time", error)).ok();
        let times = || section.sections("times").iter().filter_map(read_times).collect();
        let location = section.text("location").unwrap_or_default();
        if location == "Local" {
            section.warn("location", "Local is the TZ of each node, or else UTC: name a zone such as Europe/Berlin");
        }
        Self {
            minutes_of_day: section.has("times").then(times),
            weekdays: ranges("weekdays", weekdays),
            days_of_month: ranges("days_of_month", days_of_month),
            months: ranges("months", months),
            years: ranges("years", years),
            zone: time_zone::find(&location).unwrap_or_else(|| {
                section.fail("location", format_args!("unknown time zone {location}: name one such as Europe/Berlin"));
                TimeZone::UTC
            }),
        }
    }

    fn contains(&self, instant: Timestamp) -> bool {
        let time = self.zone.to_datetime(instant);
        let allows = |ranges: &Option<Vec<Range>>, value: i32| {
            ranges.as_ref().is_none_or(|ranges| ranges.iter().any(|range| range.contains(&value)))
        };
        let from_first = |day: i32| if day < 0 { i32::from(time.days_in_month()) + day + 1 } else { day };
        let has_day = |days: &Range| (from_first(*days.start())..=from_first(*days.end())).contains(&time.day().into());
        allows(&self.minutes_of_day, i32::from(time.hour()) * 60 + i32::from(time.minute()))
            && allows(&self.weekdays, time.weekday().to_sunday_zero_offset().into())
            && self.days_of_month.as_ref().is_none_or(|ranges| ranges.iter().any(has_day))
            && allows(&self.months, time.month().into())
            && allows(&self.years, time.year().into())
    }
}

fn minutes(times: &Section<'_>) -> Result<Range, String> {
    let (Some(start), Some(end)) = (times.text("start_time"), times.text("end_time")) else {
        return Err("both start and end times must be provided".into());
    };
    let invalid = |text| format!("couldn't parse timestamp {text}, invalid format: expected 00:00 to 24:00");
    let parse = |text| minute_of_day(text).ok_or_else(|| invalid(text));
    non_empty(parse(&start)?..=parse(&end)? - 1)
        .ok_or_else(|| "start time cannot be equal or greater than end time: split a range at midnight".into())
}

fn minute_of_day(text: &str) -> Option<i32> {
    let two_digits = |text: &str| text.parse().ok().filter(|_| text.len() == 2 && !text.starts_with(['+', '-']));
    let (hour, minute) = text.split_once(':')?;
    let (hour, minute): (i32, i32) = (two_digits(hour)?, two_digits(minute)?);
    Some(hour * 60 + minute).filter(|total| minute < 60 && *total <= 24 * 60)
}

fn weekdays(start: &str, end: &str) -> Result<Range, String> {
    let parse = |text| position(WEEKDAYS, text).ok_or_else(|| format!("{text} is not a valid weekday"));
    non_empty(parse(start)?..=parse(end)?)
        .ok_or_else(|| "start day cannot be before end day: a week runs from sunday to saturday".into())
}

fn days_of_month(start: &str, end: &str) -> Result<Range, String> {
    let parse = |text: &str| match text.parse() {
        Ok(day @ (-31..=-1 | 1..=31)) => Ok(day),
        _ => Err(format!("{text} is not a valid day of the month: out of range")),
    };
    let (start, end) = (parse(start)?, parse(end)?);
    let in_february = |day: i32| if day < 0 { 28 + day } else { day };
    // -31 is never after the first day, so that range cannot be mistaken for one across the end of a month.
    if (-30..0).contains(&start) && end > 0 {
        return Err("end day must be negative if start day is negative".into());
    }
    if in_february(start) > in_february(end) {
        return Err(format!("end day {end} is always before start day {start}"));
    }
    Ok(start..=end)
}

fn months(start: &str, end: &str) -> Result<Range, String> {
    let parse = |text: &str| {
        let number = position(MONTHS, text).map(|at| at + 1).or_else(|| text.parse().ok());
        number.ok_or_else(|| format!("{text} is not a valid month"))
    };
    non_empty(parse(start)?..=parse(end)?).ok_or_else(|| format!("end month {end} is before start month {start}"))
}

fn years(start: &str, end: &str) -> Result<Range, String> {
    let parse = |text: &str| text.parse().map_err(|_| format!("{text} is not a valid year"));
    non_empty(parse(start)?..=parse(end)?).ok_or_else(|| format!("end year {end} is before start year {start}"))
}

fn position(names: &str, name: &str) -> Option<i32> {
    names.split(' ').zip(0..).find_map(|(other, at)| (other == name).then_some(at))
}

fn non_empty(range: Range) -> Option<Range> {
    (!range.is_empty()).then_some(range)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::alertmanager::section::{self, Trust};

    /// Reads one entry, named `a`.
    fn read(intervals: &str) -> Result<TimeIntervals, String> {
        let text = format!("time_intervals:\n- name: a\n  time_intervals:\n    {}", intervals.replace('\n', "\n    "));
        section::read(&text, &Trust::operator(None), TimeIntervals::read)
    }

    fn ms(time: &str) -> i64 {
        time.parse::<Timestamp>().unwrap().as_millisecond()
    }

    #[test]
    fn upstream_cases() {
        let Some(shared) = metrolith_fixtures::shared() else { return };
        let file = std::fs::read(shared.join("rules/testdata/time_intervals.json")).unwrap();
        for case in serde_json::from_slice::<Value>(&file).unwrap()["cases"].as_array().unwrap() {
            let intervals = read(case["intervals"].as_str().unwrap());
            if let Some(error) = case["error"].as_str() {
                assert!(intervals.unwrap_err().contains(error), "{case}");
                continue;
            }
            let intervals = intervals.unwrap();
            for (key, is_inside) in [("inside", true), ("outside", false)] {
                for time in case[key].as_array().unwrap() {
                    assert_eq!(intervals.contains("a", ms(time.as_str().unwrap())), is_inside, "{time}: {case}");
                }
            }
        }
    }

    #[test]
    fn routes_follow_local_time_through_a_repeated_hour() {
        let intervals = read("- {times: [{start_time: 02:00, end_time: 03:00}], location: Europe/Berlin}").unwrap();
        let muted = Route { mute_time_intervals: vec!["a".into()], ..Route::default() };
        let active = Route { active_time_intervals: vec!["a".into()], ..Route::default() };
        for (time, is_inside) in [("24T23:59", false), ("25T00:00", true), ("25T01:59", true), ("25T02:00", false)] {
            let is_muted = |route| intervals.muting(route, ms(&format!("2026-10-{time}Z"))) == ["a"];
            assert_eq!((is_muted(&muted), is_muted(&active)), (is_inside, !is_inside), "{time}");
        }
    }
}
