//! Chooses the parser of a body.
//!
//! *Not here:* the formats (`text`, `protobuf`).

use super::entry::{Options, Visitor};
use super::format::Format;
use super::syntax::Dialect;
use super::{nhcb, protobuf, text};

/// Passes the contents of `body` to `visitor`, up to the first error of either.
pub fn parse(format: Format, body: &[u8], options: Options, visitor: &mut dyn Visitor) -> Result<(), String> {
    let dialect = match format {
        Format::Text => Dialect::Prometheus,
        Format::OpenMetrics => Dialect::OpenMetrics,
        Format::Protobuf => return protobuf::parse(body, options, visitor),
    };
    if !options.convert_to_nhcb {
        return text::parse(dialect, body, options, visitor);
    }
    let mut converter = nhcb::Converter::new(visitor, options.always_classic);
    text::parse(dialect, body, options, &mut converter)?;
    converter.flush()
}
