//! Reads the fields of a snapshot's sections.

use metrolith_model::chunk;
use metrolith_model::chunk::bits::take_varint;

/// An error inside a section, before the section index is attached.
pub(super) enum SectionError {
    Chunk(chunk::Error),
    Malformed(&'static str),
}

impl From<chunk::Error> for SectionError {
    fn from(e: chunk::Error) -> Self {
        Self::Chunk(e)
    }
}

pub(super) fn take<'a>(data: &mut &'a [u8], len: usize) -> Result<&'a [u8], SectionError> {
    let (bytes, rest) = data.split_at_checked(len).ok_or(SectionError::Malformed("unexpected end of data"))?;
    *data = rest;
    Ok(bytes)
}

pub(super) fn take_u8(data: &mut &[u8]) -> Result<u8, SectionError> {
    Ok(take(data, 1)?[0])
}

pub(super) fn take_u64(data: &mut &[u8]) -> Result<u64, SectionError> {
    let (bytes, rest) = data.split_first_chunk::<8>().ok_or(SectionError::Malformed("unexpected end of data"))?;
    *data = rest;
    Ok(u64::from_le_bytes(*bytes))
}

pub(super) fn take_u32(data: &mut &[u8]) -> Result<u32, SectionError> {
    u32::try_from(take_varint(data)?).map_err(|_| SectionError::Malformed("a number is larger than 32 bits"))
}

pub(super) fn take_text<'a>(data: &mut &'a [u8]) -> Result<&'a str, SectionError> {
    let len = take_u32(data)? as usize;
    std::str::from_utf8(take(data, len)?).map_err(|_| SectionError::Malformed("a string is not valid UTF-8"))
}
