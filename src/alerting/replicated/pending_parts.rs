//! The state of a decision that is too large for one entry, while its parts arrive.
//!
//! *Not here:* the commands that carry the parts (`parts`).

use bytes::Bytes;

use super::codec::read_bytes;
use metrolith_model::codec::{ByteReader, Malformed, put_bytes, put_varint};

/// The parts received so far for a decision.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PendingParts {
    /// Identifies the attempt.
    pub token: u64,
    pub parts: Vec<Bytes>,
}

impl PendingParts {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.token);
        put_varint(out, self.parts.len() as u64);
        self.parts.iter().for_each(|part| put_bytes(out, part));
    }

    pub(super) fn read(r: &mut ByteReader<'_>) -> Result<Self, Malformed> {
        let token = r.varint("token")?;
        let parts = (0..r.count("parts")?).map(|_| read_bytes(r)).collect::<Result<_, _>>()?;
        Ok(Self { token, parts })
    }
}
