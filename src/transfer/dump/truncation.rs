//! Detects a last line that was cut off before the end of its timestamp, and would store a sample at a wrong time.
//!
//! *Invariants:* a line that ends with a line break is never refused. Neither is a missing line break enough: `curl -d`
//! and many editors write none.
//!
//! *Not here:* OpenMetrics and JSON, whose syntax shows a cut.

/// The digits of a Unix time from 2001 to 2286, in seconds, milliseconds and nanoseconds.
const USUAL_DIGITS: [usize; 3] = [10, 13, 19];

#[derive(Default)]
pub(super) struct TruncationCheck {
    /// The digits of the previous sample's timestamp; 0 if it had none.
    previous_digits: usize,
}

impl TruncationCheck {
    /// Takes the timestamp at the end of each line in turn; `time` is empty if the line has none.
    pub(super) fn check(&mut self, time: &[u8], has_line_break: bool) -> Result<(), String> {
        let digits = time.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let is_short = match std::mem::replace(&mut self.previous_digits, digits) {
            0 => digits > 0 && !USUAL_DIGITS.contains(&digits),
            previous => digits < previous && USUAL_DIGITS.contains(&previous),
        };
        if is_short && !has_line_break {
            return Err(
                "the line seems cut off, because its timestamp is short or missing; if it is complete, end it \
                        with a line break"
                    .into(),
            );
        }
        Ok(())
    }
}
