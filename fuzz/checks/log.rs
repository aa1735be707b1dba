//! Checks the log reader with arbitrary segments.
#![allow(clippy::expect_used)]

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use metrolith::env::{Disk, SimDisk, SystemClock};
use metrolith::raft::{GroupSummary, Metrics, RaftError, ReplayStep, Salvage, read_log};
use prometheus_client::registry::Registry;

const DIR: &str = "/log";
const SEGMENT_HEADER: usize = 48;
const FRAME_HEADER: usize = 56;

static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics::register(&mut Registry::default()));
static CLOCK: LazyLock<Arc<SystemClock>> = LazyLock::new(|| Arc::new(SystemClock::new()));

/// Checks that opening never panics, and that reopening gives the same state. Returns whether the log opened.
///
/// The input is a flag byte, the lengths of all but the last segment (2 bytes each), then the segments. Bits 0 and 1 of
/// the flag byte hold the segment count minus one. Bit 2 recomputes the checksums, so that mutations reach decoders.
pub fn log_reader(data: &[u8]) -> bool {
    let Some((flags, mut rest)) = data.split_first() else { return false };
    let count = u64::from(flags & 3) + 1;
    let mut lengths = Vec::new();
    for _ in 1..count {
        let Some((length, after)) = rest.split_first_chunk() else { return false };
        lengths.push(usize::from(u16::from_le_bytes(*length)));
        rest = after;
    }
    let disk = SimDisk::new(1);
    for number in 1..=count {
        let length = lengths.get(number as usize - 1).map_or(rest.len(), |n| (*n).min(rest.len()));
        let (segment, after) = rest.split_at(length);
        rest = after;
        let mut segment = segment.to_vec();
        if flags & 4 != 0 {
            recompute_checksums(&mut segment, number);
        }
        let file = disk.create(&path(number)).expect("a file");
        file.write_at(0, &segment).expect("the write succeeds");
    }
    salvage(&disk);
    let Ok(groups) = open(&disk) else { return false };
    let reopened = open(&disk).expect("a log that was opened opens again");
    assert_eq!(reopened, groups);
    for group in groups {
        assert!(group.committed <= group.last, "{group:?}");
        assert!(group.purged <= group.last, "{group:?}");
    }
    true
}

/// Checks that intact entries can be replayed despite any damage.
fn salvage(disk: &SimDisk) {
    let result = Salvage::read(Arc::new(disk.clone()), "/".into(), CLOCK.clone(), METRICS.clone());
    let mut salvage = result.expect("a log whose files can be read");
    for group in salvage.groups() {
        let mut last = None;
        let visit = &mut |step: ReplayStep<'_>| {
            if let ReplayStep::Entry(index, _) = step {
                assert!(last < Some(index), "{index} after {last:?}");
                last = Some(index);
            }
            Ok(())
        };
        salvage.replay(group, visit).expect("salvaged entries can be replayed");
    }
}

fn path(number: u64) -> PathBuf {
    Path::new(DIR).join(format!("{number:016x}.log"))
}

fn open(disk: &SimDisk) -> Result<Vec<GroupSummary>, RaftError> {
    read_log(Arc::new(disk.clone()), DIR.into(), CLOCK.clone(), METRICS.clone())
}

/// Sets a segment's number and recomputes its header and frame checksums (`raft/format.md`).
fn recompute_checksums(segment: &mut [u8], number: u64) {
    if let Some(header) = segment.get_mut(..SEGMENT_HEADER) {
        header[8..16].copy_from_slice(&number.to_le_bytes());
        let checksum = crc32fast::hash(&header[..40]);
        header[40..44].copy_from_slice(&checksum.to_le_bytes());
        header[44..48].fill(0);
    }
    let mut at = SEGMENT_HEADER;
    while let Some(frame) = segment.get_mut(at..).filter(|rest| rest.len() >= FRAME_HEADER) {
        let payload_len = u32::from_le_bytes([frame[0], frame[1], frame[2], frame[3]]);
        let Some(covered) = frame.get(8..FRAME_HEADER + payload_len as usize) else { return };
        let mut hasher = crc32fast::Hasher::new_with_initial((number ^ (number >> 32)) as u32);
        hasher.update(&number.to_le_bytes());
        hasher.update(covered);
        let checksum = hasher.finalize() ^ payload_len;
        frame[4..8].copy_from_slice(&checksum.to_le_bytes());
        at += (FRAME_HEADER + payload_len as usize).next_multiple_of(8);
    }
}
