//! Parses times by a Go layout, which spells out the reference time `Mon Jan 2 15:04:05 MST 2006`.
//!
//! *Invariants:* a time without a zone is UTC. Two cases in which Go silently gives a wrong time are errors here: a
//! layout without a year, for which Go assumes the year 0, and a zone abbreviation such as `CET` without an offset, for
//! which Go assumes UTC.
//!
//! *Not here:* a time zone database.

use jiff::civil::{Date, Time};
use jiff::tz::Offset;

use super::lines::{excerpt, fraction_ms};

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Layout {
    text: String,
    items: Vec<Item>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Item {
    Literal(u8),
    /// A numeric field, with its minimum and maximum number of digits.
    Number(Field, usize, usize),
    /// A month's name, with its number of letters if it is abbreviated.
    MonthName(Option<usize>),
    WeekdayName(Option<usize>),
    Fraction,
    Meridiem,
    ZoneName,
    /// An offset from UTC, with its number of two-digit groups and whether colons separate them.
    ZoneOffset(usize, bool),
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Field {
    Year,
    ShortYear,
    Month,
    Day,
    DayOfYear,
    Hour,
    Minute,
    Second,
}

/// The first match wins.
const TOKENS: [(&str, Item); 23] = [
    ("January", Item::MonthName(None)),
    ("Jan", Item::MonthName(Some(3))),
    ("Monday", Item::WeekdayName(None)),
    ("Mon", Item::WeekdayName(Some(3))),
    ("MST", Item::ZoneName),
    ("PM", Item::Meridiem),
    ("pm", Item::Meridiem),
    ("2006", Item::Number(Field::Year, 4, 4)),
    ("002", Item::Number(Field::DayOfYear, 3, 3)),
    ("__2", Item::Number(Field::DayOfYear, 1, 3)),
    ("_2", Item::Number(Field::Day, 1, 2)),
    ("01", Item::Number(Field::Month, 2, 2)),
    ("02", Item::Number(Field::Day, 2, 2)),
    ("03", Item::Number(Field::Hour, 2, 2)),
    ("04", Item::Number(Field::Minute, 2, 2)),
    ("05", Item::Number(Field::Second, 2, 2)),
    ("06", Item::Number(Field::ShortYear, 2, 2)),
    ("15", Item::Number(Field::Hour, 1, 2)),
    ("1", Item::Number(Field::Month, 1, 2)),
    ("2", Item::Number(Field::Day, 1, 2)),
    ("3", Item::Number(Field::Hour, 1, 2)),
    ("4", Item::Number(Field::Minute, 1, 2)),
    ("5", Item::Number(Field::Second, 1, 2)),
];

/// The layouts of a zone offset, without the leading `-` or `Z`. The first match wins.
const OFFSETS: [(&str, Item); 5] = [
    ("07:00:00", Item::ZoneOffset(3, true)),
    ("070000", Item::ZoneOffset(3, false)),
    ("07:00", Item::ZoneOffset(2, true)),
    ("0700", Item::ZoneOffset(2, false)),
    ("07", Item::ZoneOffset(1, false)),
];

const MONTHS: &str = "January February March April May June July August September October November December";
const WEEKDAYS: &str = "Monday Tuesday Wednesday Thursday Friday Saturday Sunday";

impl Layout {
    pub(super) fn new(text: &str) -> Result<Self, String> {
        let (mut items, mut rest) = (Vec::new(), text.as_bytes());
        while let [first, after @ ..] = rest {
            let item;
            (item, rest) = split_token(rest).unwrap_or((Item::Literal(*first), after));
            items.push(item);
        }
        if !items.iter().any(|item| matches!(item, Item::Number(Field::Year | Field::ShortYear, ..))) {
            return Err("the layout has no year; write Go's reference time, as in custom:2006-01-02 15:04:05".into());
        }
        Ok(Self { text: text.into(), items })
    }

    /// Returns Unix time in milliseconds.
    pub(super) fn parse(&self, text: &[u8]) -> Result<i64, String> {
        let mut reader = Reader { rest: text, month: 1, day: 1, ..Reader::default() };
        let is_match = self.items.iter().all(|item| reader.item(*item).is_some()) && reader.rest.is_empty();
        if is_match && reader.has_unknown_zone && reader.offset_s.is_none() {
            return Err(format!("the zone name in {} is ambiguous; use UTC or an offset", excerpt(text)));
        }
        let time = if is_match { reader.unix_ms() } else { None };
        time.ok_or_else(|| format!("expected a time in the layout {:?}, found {}", self.text, excerpt(text)))
    }
}

fn split_token(text: &[u8]) -> Option<(Item, &[u8])> {
    let (table, text) = match text {
        [b'-' | b'Z', rest @ ..] => (&OFFSETS[..], rest),
        [b'.' | b',', digit @ (b'0' | b'9'), rest @ ..] => {
            let rest = &rest[rest.iter().take_while(|b| *b == digit).count()..];
            // In `02.01.2006`, `.0` does not start a fraction.
            return (!rest.first().is_some_and(u8::is_ascii_digit)).then_some((Item::Fraction, rest));
        }
        // As in Go, `_2006` is a literal underscore and a year, not the padded day `_2`.
        _ if text.starts_with(b"_2006") => return None,
        _ => (&TOKENS[..], text),
    };
    table.iter().find_map(|(token, item)| Some((*item, text.strip_prefix(token.as_bytes())?)))
}

/// The unread text, and the parts of the time read so far.
#[derive(Default)]
struct Reader<'a> {
    rest: &'a [u8],
    year: i16,
    month: i16,
    day: i16,
    day_of_year: Option<i16>,
    hour: i16,
    minute: i16,
    second: i16,
    ms: i64,
    is_afternoon: Option<bool>,
    offset_s: Option<i64>,
    has_unknown_zone: bool,
}

impl<'a> Reader<'a> {
    fn item(&mut self, item: Item) -> Option<()> {
        match item {
            // Any run of spaces matches any other, which also covers the padding of `_2`.
            Item::Literal(b' ') => self.rest = self.rest.trim_ascii_start(),
            // RFC 3339 allows a space here, and databases write one.
            Item::Literal(b'T') if self.rest.starts_with(b" ") => self.rest = &self.rest[1..],
            Item::Literal(byte) => self.rest = self.rest.strip_prefix(&[byte])?,
            Item::Number(field, least, most) => self.field(field, least, most)?,
            Item::MonthName(letters) => self.month = self.name(MONTHS, letters)? + 1,
            Item::WeekdayName(letters) => drop(self.name(WEEKDAYS, letters)?),
            Item::Fraction => self.fraction(),
            Item::Meridiem => self.is_afternoon = Some(self.name("AM PM", None)? == 1),
            Item::ZoneName => match self.take_while(usize::MAX, u8::is_ascii_uppercase) {
                [] => self.offset(1, false)?,
                name => self.has_unknown_zone = !matches!(name, b"UTC" | b"GMT"),
            },
            Item::ZoneOffset(groups, has_colons) => self.offset(groups, has_colons)?,
        }
        Some(())
    }

    fn field(&mut self, field: Field, least: usize, most: usize) -> Option<()> {
        if matches!(field, Field::Day | Field::DayOfYear) {
            self.rest = self.rest.trim_ascii_start();
        }
        let n = self.number(least, most)?;
        match field {
            Field::Year => self.year = n,
            Field::ShortYear => self.year = n + if n >= 69 { 1900 } else { 2000 },
            Field::Month => self.month = n,
            Field::Day => self.day = n,
            Field::DayOfYear => self.day_of_year = Some(n),
            Field::Hour => self.hour = n,
            Field::Minute => self.minute = n,
            Field::Second => {
                self.second = n;
                // Go accepts a fraction here even if the layout has none.
                self.fraction();
            }
        }
        Some(())
    }

    fn fraction(&mut self) {
        if let [b'.' | b',', b'0'..=b'9', ..] = self.rest {
            self.rest = &self.rest[1..];
            let digits = self.take_while(usize::MAX, u8::is_ascii_digit);
            self.ms = fraction_ms(digits);
        }
    }

    fn offset(&mut self, groups: usize, has_colons: bool) -> Option<()> {
        self.rest = self.rest.trim_ascii_start();
        let (sign, groups) = match self.rest.split_off_first()? {
            b'Z' => (0, 0),
            b'+' => (1, groups),
            b'-' => (-1, groups),
            _ => return None,
        };
        let mut seconds = 0;
        for (group, (unit_s, most)) in [(3600, 24), (60, 60), (1, 60)].into_iter().take(groups).enumerate() {
            // For `+01:00`, PostgreSQL writes `+01` and strftime `+0100`.
            match self.rest {
                [] if group > 0 => break,
                [b':', rest @ ..] if has_colons && group > 0 => self.rest = rest,
                _ => {}
            }
            seconds += unit_s * i64::from(self.number(2, 2).filter(|n| *n <= most)?);
        }
        self.offset_s = Some(sign * seconds);
        Some(())
    }

    /// Reads one of `names` in any case, and returns its index.
    fn name(&mut self, names: &str, letters: Option<usize>) -> Option<i16> {
        names.split(' ').zip(0..).find_map(|(name, index)| {
            let name = &name.as_bytes()[..letters.unwrap_or(name.len())];
            let (word, rest) = self.rest.split_at_checked(name.len())?;
            word.eq_ignore_ascii_case(name).then(|| {
                self.rest = rest;
                index
            })
        })
    }

    fn number(&mut self, least: usize, most: usize) -> Option<i16> {
        let digits = self.take_while(most, u8::is_ascii_digit);
        (digits.len() >= least).then(|| digits.iter().fold(0, |n, digit| n * 10 + i16::from(digit - b'0')))
    }

    fn take_while(&mut self, most: usize, is_wanted: fn(&u8) -> bool) -> &'a [u8] {
        let taken;
        (taken, self.rest) = self.rest.split_at(self.rest.iter().take(most).take_while(|b| is_wanted(b)).count());
        taken
    }

    fn unix_ms(&self) -> Option<i64> {
        let hour = match self.is_afternoon {
            Some(_) if self.hour > 12 => return None,
            Some(is_afternoon) => self.hour % 12 + 12 * i16::from(is_afternoon),
            None => self.hour,
        };
        // These fields have at most two digits, so they fit.
        let mut date = Date::new(self.year, self.month as i8, self.day as i8).ok()?;
        let time = Time::new(hour as i8, self.minute as i8, self.second as i8, 0).ok()?;
        if let Some(day) = self.day_of_year {
            date = date.with().day_of_year(day).build().ok()?;
        }
        let seconds = Offset::UTC.to_timestamp(date.to_datetime(time)).ok()?.as_second();
        Some((seconds - self.offset_s.unwrap_or(0)) * 1000 + self.ms)
    }
}
