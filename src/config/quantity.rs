//! Kubernetes' quantities, such as `1.5Gi`, `500M`, `1100m` and `12e6`.
//!
//! *Invariants:* reading is exact. No quantity is negative, because nothing that Metrolith reads as one can be.
//!
//! *Not here:* what a size may be (`value`), Prometheus' sizes such as `50GB` (`scrape::values`).

/// Each suffix, with the power of two and the power of ten that it stands for.
const SUFFIXES: [(&str, u32, i32); 16] = [
    ("n", 0, -9),
    ("u", 0, -6),
    ("m", 0, -3),
    ("", 0, 0),
    ("k", 0, 3),
    ("M", 0, 6),
    ("G", 0, 9),
    ("T", 0, 12),
    ("P", 0, 15),
    ("E", 0, 18),
    ("Ki", 10, 0),
    ("Mi", 20, 0),
    ("Gi", 30, 0),
    ("Ti", 40, 0),
    ("Pi", 50, 0),
    ("Ei", 60, 0),
];

/// The number `numerator / denominator`.
#[derive(Debug, Clone, Copy)]
pub struct Quantity {
    numerator: u128,
    denominator: u128,
}

impl Quantity {
    /// Returns `None` if `text` is no quantity, is negative, or needs more than 38 digits.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.strip_prefix('+').unwrap_or(text);
        let suffix = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        let number = text.strip_suffix(suffix)?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
        let (twos, tens) = match SUFFIXES.iter().find(|(known, ..)| *known == suffix) {
            Some((_, twos, tens)) => (*twos, *tens),
            None => (0, suffix.strip_prefix(['e', 'E'])?.parse().ok()?),
        };
        let tens = tens.checked_sub(fraction.len().try_into().ok()?)?;
        let scale = 10u128.checked_pow(tens.unsigned_abs())?;
        let digits = digits.checked_mul(1 << twos)?;
        Some(match tens < 0 {
            true => Self { numerator: digits, denominator: scale },
            false => Self { numerator: digits.checked_mul(scale)?, denominator: 1 },
        })
    }

    /// Rounds up, as Kubernetes does. Returns `None` if the result does not fit.
    pub fn to_u64(self) -> Option<u64> {
        self.numerator.div_ceil(self.denominator).try_into().ok()
    }

    pub fn to_f64(self) -> f64 {
        self.numerator as f64 / self.denominator as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn whole(text: &str) -> Option<u64> {
        Quantity::parse(text)?.to_u64()
    }

    #[test]
    fn every_suffix_has_the_value_that_kubernetes_gives_it() {
        for (power, (decimal, binary)) in (1..).zip("k M G T P E".split(' ').zip("Ki Mi Gi Ti Pi Ei".split(' '))) {
            assert_eq!(whole(&format!("3{decimal}")), Some(3 * 1000u64.pow(power)), "{decimal}");
            assert_eq!(whole(&format!("3{binary}")), Some(3 * 1024u64.pow(power)), "{binary}");
        }
        for text in ["1.1", "1100m", "1100000u", "1100000000n", "11e-1", "+.0011k"] {
            assert_eq!(Quantity::parse(text).unwrap().to_f64(), 1.1, "{text}");
        }
    }

    #[test]
    fn fractions_and_exponents_are_exact_and_round_up() {
        for (text, expected) in [
            ("1.5Gi", 3 << 29),
            ("1.1Gi", 1_181_116_007),
            ("1181116006400m", 1_181_116_007),
            ("129e6", 129_000_000),
            ("1E3", 1000),
            ("5.36870912e+10", 50 << 30),
            ("2.", 2),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(whole(text), Some(expected), "{text}");
        }
    }

    #[test]
    fn anything_else_is_refused() {
        let malformed = ["", ".", "Gi", "-1", "++1", "1.2.3", "1K", "1gi", "1GB", "1e", "1e1.5", "1e3Ki", "１"];
        for text in malformed.into_iter().chain(["16Ei", "1e39", "1e-39", "1.5e-2147483648"]) {
            assert_eq!(whole(text), None, "{text}");
        }
    }
}
