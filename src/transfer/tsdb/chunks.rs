//! The chunk files of a TSDB block: `magic u32 | version u8 | padding | { length | encoding u8 | data | CRC }`.

use std::path::Path;

use super::file::{Buffer, Input};
use super::index::ChunkMeta;
use crate::Error;
use metrolith_model::chunk::tsdb::Decoded;

const MAGIC: [u8; 4] = [0x85, 0xbd, 0x40, 0xdd];
/// How far to read past the start of the last chunk that is wanted. The index does not give its length.
const SLACK_BYTES: u64 = 4 << 10;
const MAX_READ_AHEAD_BYTES: u64 = 1 << 20;
/// Keeps a damaged length from causing a read of the whole file. Chunks are cut at about 1 KiB.
const MAX_CHUNK_BYTES: u64 = 64 << 20;

/// Reads chunks from the `chunks` directory. Only one file is open at a time, because a block can have hundreds.
pub(super) struct ChunkReader<'a> {
    dir: &'a Path,
    open: Option<ChunkFile>,
}

struct ChunkFile {
    number: u32,
    input: Input,
    buffer: Buffer,
}

impl<'a> ChunkReader<'a> {
    pub(super) fn new(dir: &'a Path) -> Self {
        Self { dir, open: None }
    }

    /// Returns the encoding and data of `chunk`. The chunks up to `last` are fetched in the same read if they are
    /// near. The outer error concerns the file, the inner one only this chunk.
    pub(super) fn read(&mut self, chunk: &ChunkMeta, last: &ChunkMeta) -> Result<Decoded<(u8, &[u8])>, Error> {
        let file = match self.open.take() {
            Some(file) if file.number == chunk.file => file,
            _ => ChunkFile::open(self.dir, chunk.file)?,
        };
        let ChunkFile { input, buffer, .. } = self.open.insert(file);
        let distance = if last.file == chunk.file { last.offset.saturating_sub(chunk.offset) } else { 0 };
        buffer.read_ahead = distance.min(MAX_READ_AHEAD_BYTES) + SLACK_BYTES;
        // The length leaves out the encoding byte, but the CRC covers it.
        let content = match buffer.uvarint(input, chunk.offset)? {
            Some((len @ ..=MAX_CHUNK_BYTES, at)) => buffer.read_crc_checked(input, at, len + 1)?,
            _ => None,
        };
        Ok(match content {
            Some([encoding, data @ ..]) => Ok((*encoding, data)),
            _ => Err(format!("wrong CRC or truncated at offset {} of chunks/{}", chunk.offset, file_name(chunk.file))),
        })
    }
}

impl ChunkFile {
    fn open(dir: &Path, number: u32) -> Result<Self, Error> {
        let input = Input::open(&dir.join(file_name(number)))?;
        let mut buffer = Buffer::default();
        match buffer.read(&input, 0, 5)?.split_first_chunk() {
            Some((&MAGIC, [1])) => Ok(Self { number, input, buffer }),
            Some((&MAGIC, &[version])) => Err(input.unsupported(version)),
            _ => Err(input.damaged("not a TSDB chunk file")),
        }
    }
}

/// Derives a chunk file's name from its number. Prometheus uses the number as an index into the directory listing
/// instead, so it reads the wrong files if one is missing.
fn file_name(number: u32) -> String {
    format!("{:06}", u64::from(number) + 1)
}
