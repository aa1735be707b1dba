//! The value types of settings, and their syntax in files and flags.
//!
//! *Invariants:* `set(show())` gives the same value back. Durations carry their unit when written; a size is a
//! Kubernetes quantity of bytes, in which a binary suffix may end in `B`.
//!
//! *Not here:* the list of settings (`config::settings`).

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;

use crate::quantity::Quantity;
use metrolith_model::time::{format_duration_ms, parse_duration_ms};

/// A type a setting may have.
pub trait SettingValue {
    /// Parses `text` and replaces the value. The error describes the expected syntax.
    fn set(&mut self, text: &str) -> Result<(), String>;
    /// The value as it would be written in a file.
    fn show(&self) -> String;
    /// A short type name for the documentation.
    fn kind(&self) -> &'static str;
}

/// A number of bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub u64);

impl ByteSize {
    pub const fn kib(n: u64) -> Self {
        Self(n << 10)
    }

    pub const fn mib(n: u64) -> Self {
        Self(n << 20)
    }

    pub const fn gib(n: u64) -> Self {
        Self(n << 30)
    }
}

/// Suffixes, largest first, so that formatting picks the largest unit that divides the size.
const SIZE_UNITS: [(&str, u32); 4] = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match SIZE_UNITS.iter().find(|(_, shift)| self.0 > 0 && self.0.trailing_zeros() >= *shift) {
            Some((suffix, shift)) => write!(f, "{}{suffix}", self.0 >> shift),
            None => write!(f, "{}", self.0),
        }
    }
}

impl fmt::Debug for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl SettingValue for ByteSize {
    fn set(&mut self, text: &str) -> Result<(), String> {
        let invalid = || format!("expected a number of bytes such as 1048576 or 64MiB, got {text:?}");
        let unit = text.strip_suffix('B').filter(|rest| rest.ends_with('i')).unwrap_or(text);
        let number = unit.trim_end_matches(char::is_alphabetic);
        let suffix = &unit[number.len()..];
        let quantity = Quantity::parse(&format!("{}{suffix}", number.trim_end()));
        let bytes = quantity.and_then(Quantity::to_u64).ok_or_else(invalid)?;
        // Kubernetes writes 1.1Gi as 1181116006400m, but whoever writes 512m means what Docker and Java read.
        if suffix == "m" && (1..Self::kib(1).0).contains(&bytes) {
            return Err(format!("{text:?} means thousandths of a byte: write {number}Mi or {number}M"));
        }
        self.0 = bytes;
        Ok(())
    }

    fn show(&self) -> String {
        self.to_string()
    }

    fn kind(&self) -> &'static str {
        "bytes"
    }
}

impl SettingValue for Duration {
    fn set(&mut self, text: &str) -> Result<(), String> {
        let ms =
            parse_duration_ms(text).map_err(|_| format!("expected a duration such as 15s or 1h30m, got {text:?}"))?;
        *self = Duration::from_millis(ms.unsigned_abs());
        Ok(())
    }

    fn show(&self) -> String {
        format_duration_ms(i64::try_from(self.as_millis()).unwrap_or(i64::MAX))
    }

    fn kind(&self) -> &'static str {
        "duration"
    }
}

macro_rules! impl_parsed_setting {
    ($($ty:ty: $kind:literal, $expected:literal;)*) => {$(
        impl SettingValue for $ty {
            fn set(&mut self, text: &str) -> Result<(), String> {
                *self = text.parse().map_err(|_| format!(concat!("expected ", $expected, ", got {:?}"), text))?;
                Ok(())
            }

            fn show(&self) -> String {
                self.to_string()
            }

            fn kind(&self) -> &'static str {
                $kind
            }
        }
    )*};
}

impl_parsed_setting! {
    f64: "number", "a number";
    String: "text", "text";
}

macro_rules! impl_integer_setting {
    ($($ty:ty)*) => {$(
        impl SettingValue for $ty {
            fn set(&mut self, text: &str) -> Result<(), String> {
                // YAML generators write three million as 3e+06.
                let from_float = || text.replace('_', "").parse::<f64>().ok().filter(|n| n.fract() == 0.0 && (0.0..=1e15).contains(n));
                let number = text.parse().ok().or_else(|| <$ty>::try_from(from_float()? as u64).ok());
                *self = number.ok_or_else(|| format!("expected a whole number, got {text:?}"))?;
                Ok(())
            }

            fn show(&self) -> String {
                self.to_string()
            }

            fn kind(&self) -> &'static str {
                "number"
            }
        }
    )*};
}

impl_integer_setting! { u32 u64 usize }

impl SettingValue for bool {
    fn set(&mut self, text: &str) -> Result<(), String> {
        *self = text.to_ascii_lowercase().parse().map_err(|_| format!("expected true or false, got {text:?}"))?;
        Ok(())
    }

    fn show(&self) -> String {
        self.to_string()
    }

    fn kind(&self) -> &'static str {
        "boolean"
    }
}

impl SettingValue for SocketAddr {
    fn set(&mut self, text: &str) -> Result<(), String> {
        // By convention, `:port` listens on all addresses.
        let host = text.strip_prefix("localhost:").map(|port| (Ipv4Addr::LOCALHOST, port));
        let port = host.or_else(|| text.strip_prefix(':').map(|port| (Ipv4Addr::UNSPECIFIED, port)));
        let address = match port {
            Some((host, port)) => port.parse().ok().map(|port: u16| Self::from((host, port))),
            None => text.parse().ok(),
        };
        *self = address.ok_or_else(|| format!("expected an address such as 127.0.0.1:9009, got {text:?}"))?;
        Ok(())
    }

    fn show(&self) -> String {
        self.to_string()
    }

    fn kind(&self) -> &'static str {
        "address"
    }
}

/// A log filter: a level or `tracing` directives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLevel(String);

impl LogLevel {
    pub fn directives(&self) -> &str {
        &self.0
    }
}

impl Default for LogLevel {
    fn default() -> Self {
        Self("info".into())
    }
}

impl SettingValue for LogLevel {
    fn set(&mut self, text: &str) -> Result<(), String> {
        // The log library would read an empty filter as "errors only".
        let text = if text.trim().is_empty() { "info" } else { text };
        let text = if text.eq_ignore_ascii_case("warning") { "warn" } else { text };
        if is_mistyped_level(text) || EnvFilter::try_new(text).is_err() {
            return Err(format!(
                "expected error, warn, info, debug, trace or off, or a list of directives, got {text:?}"
            ));
        }
        self.0 = text.to_owned();
        Ok(())
    }

    fn show(&self) -> String {
        self.0.clone()
    }

    fn kind(&self) -> &'static str {
        "level"
    }
}

/// Whether a filter is a single word that is neither a level nor a module path. The log library would read it as the
/// name of a module and turn all other logs off.
fn is_mistyped_level(text: &str) -> bool {
    let is_word = !text.contains([',', '=', '_', ':', '[']);
    is_word && text.trim().parse::<LevelFilter>().is_err() && text != "metrolith"
}

impl SettingValue for PathBuf {
    fn set(&mut self, text: &str) -> Result<(), String> {
        if text.is_empty() {
            return Err("expected a path, got nothing".into());
        }
        *self = PathBuf::from(text);
        Ok(())
    }

    fn show(&self) -> String {
        self.display().to_string()
    }

    fn kind(&self) -> &'static str {
        "path"
    }
}

/// A list of strings: a YAML list in a file, comma-separated in a flag.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StringList(pub Vec<String>);

/// Joins the items of a YAML list into one string. It is not a comma, because an item may contain commas.
pub(crate) const LIST_SEPARATOR: char = '\n';

impl SettingValue for StringList {
    fn set(&mut self, text: &str) -> Result<(), String> {
        let separator = if text.contains(LIST_SEPARATOR) { LIST_SEPARATOR } else { ',' };
        let texts = text.split(separator).map(str::trim).filter(|text| !text.is_empty());
        self.0 = texts.map(str::to_owned).collect();
        Ok(())
    }

    fn show(&self) -> String {
        self.0.join(",")
    }

    fn kind(&self) -> &'static str {
        "list of strings"
    }
}

/// Defines an enum as a setting type.
macro_rules! choice {
    ($(#[doc = $doc:literal])+ pub enum $name:ident { $($(#[doc = $vdoc:literal])+ $variant:ident = $text:literal,)+ } kind $kind:literal) => {
        $(#[doc = $doc])+
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name { $($(#[doc = $vdoc])+ $variant,)+ }

        impl SettingValue for $name {
            fn set(&mut self, text: &str) -> Result<(), String> {
                *self = match text {
                    $($text => Self::$variant,)+
                    _ => return Err(format!(concat!("expected ", $kind, ", got {:?}"), text)),
                };
                Ok(())
            }

            fn show(&self) -> String {
                match self { $(Self::$variant => $text,)+ }.to_owned()
            }

            fn kind(&self) -> &'static str {
                $kind
            }
        }
    };
}

choice! {
    /// How log lines are written.
    pub enum LogFormat {
        /// `ts=… level=info target=… msg="…" key=value`
        Logfmt = "logfmt",
        /// One JSON object per line.
        Json = "json",
    } kind "logfmt or json"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_round_trip() {
        for (bytes, text) in [(0, "0"), (1000, "1000"), (2048, "2KiB"), (3 << 30, "3GiB"), (1536 << 10, "1536KiB")] {
            assert_eq!(ByteSize(bytes).show(), text);
            let mut size = ByteSize(7);
            size.set(text).unwrap();
            assert_eq!(size.0, bytes);
        }
        for invalid in ["", "-1", "64MB", "64B", "1 000", "99999999999TiB"] {
            assert!(ByteSize(0).set(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_size_is_any_quantity_but_a_mistaken_milli() {
        let read = |text| {
            let mut size = ByteSize(7);
            size.set(text).map(|()| size.0)
        };
        for text in ["1.5GiB", "1.5Gi", "1536 MiB", "1.610612736G", "1.610612736e+09", "1610612736000m"] {
            assert_eq!(read(text), Ok(3 << 29), "{text}");
        }
        assert_eq!(read("512m").unwrap_err(), "\"512m\" means thousandths of a byte: write 512Mi or 512M");
    }

    #[test]
    fn integers_may_use_float_notation() {
        let mut series = 0_u64;
        for (text, expected) in [("7", 7), ("3e+06", 3_000_000), ("3.5e+06", 3_500_000), ("2.0", 2), ("1_000", 1000)] {
            series.set(text).unwrap();
            assert_eq!(series, expected);
        }
        for invalid in ["", "1.5", "-1", "1e99", "NaN", "many"] {
            assert!(series.set(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn shorthand_addresses_are_accepted() {
        let mut address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        for (text, expected) in [("localhost:9", "127.0.0.1:9"), (":9", "0.0.0.0:9"), ("[::1]:9", "[::1]:9")] {
            address.set(text).unwrap();
            assert_eq!(address.show(), expected);
        }
        for invalid in ["", "9009", "localhost", ":", ":99999", "example.com:9"] {
            assert!(address.set(invalid).unwrap_err().contains("127.0.0.1:9009"), "{invalid}");
        }
    }

    #[test]
    fn an_unknown_log_level_is_rejected() {
        let mut level = LogLevel::default();
        for valid in ["info", "WARN", "off", "metrolith", "info,metrolith::raft=debug", "metrolith::raft", "Warning"] {
            assert!(level.set(valid).is_ok(), "{valid}");
        }
        assert_eq!(level.directives(), "warn");
        for invalid in ["debugg", "loud", "info,metrolith::raft=loud", "info.", "ｉｎｆｏ"] {
            let error = level.set(invalid).unwrap_err();
            assert!(error.contains(invalid) && error.contains("error, warn, info, debug, trace"), "{error}");
        }
    }

    #[test]
    fn invalid_text_leaves_the_value_unchanged() {
        let mut timeout = Duration::from_secs(120);
        assert!(timeout.set("2 minutes").is_err());
        assert_eq!(timeout.show(), "2m");
    }
}
