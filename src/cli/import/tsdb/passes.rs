//! Reads a block or a head in several passes if its series do not fit into memory at once.
//!
//! *Terms:* a *pass* has a number. Pass 1 takes all series, and the passes 2n and 2n + 1 take the halves of pass n.
//!
//! *Invariants:* each series is in exactly one pass that succeeds. A reader is refused before it uploads anything.
//!
//! *Not here:* asking the budget (`transfer::tsdb::subset`), waiting for memory (`automatic`).

use xxhash_rust::xxh3::xxh3_64;

use crate::cli::import::blocks::BlockUploader;
use metrolith_model::Labels;
use metrolith_transfer::tsdb::Subset;

/// Each pass reads the index or the log again. If this many are too few, the node is full.
const MAX_PASSES: usize = 64;

/// Calls `copy` for subsets that make up all series. Each call reports its own progress, from 0 to 1.
pub(super) fn copy_all(
    uploader: &mut BlockUploader<'_>,
    report: &mut dyn FnMut(f64),
    copy: impl Fn(&Subset<'_>, &mut BlockUploader<'_>, &mut dyn FnMut(f64)) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut done = 0.0;
    run(&mut |pass| {
        let (takes, share) = (|labels: &Labels| is_in(pass, labels), 0.5_f64.powi(pass.ilog2() as i32));
        let takes: Option<&dyn Fn(&Labels) -> bool> = if pass > 1 { Some(&takes) } else { None };
        let (memory, spare_bytes) = (uploader.memory.clone(), uploader.block_bytes());
        let subset = Subset { takes, memory, spare_bytes, ..Subset::default() };
        copy(&subset, uploader, &mut |part: f64| report(done + part * share))?;
        done += share;
        Ok(())
    })
}

fn run(attempt: &mut dyn FnMut(usize) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let mut pending = vec![1_usize];
    while let Some(pass) = pending.pop() {
        match attempt(pass) {
            Err(e) if is_refused(&e) && pass < MAX_PASSES => pending.extend([2 * pass + 1, 2 * pass]),
            outcome => outcome?,
        }
    }
    Ok(())
}

/// Whether a reader has been refused memory.
pub(in crate::cli::import) fn is_refused(error: &anyhow::Error) -> bool {
    error.downcast_ref::<metrolith_transfer::Error>().is_some_and(metrolith_transfer::Error::is_shortage)
}

/// Whether the series' hash, behind a leading 1, begins with the bits of `pass`.
fn is_in(pass: usize, labels: &Labels) -> bool {
    (xxh3_64(labels.canonical().as_bytes()) | (1 << 63)) >> (63 - pass.ilog2()) == pass as u64
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn only_a_shortage_splits_and_each_series_is_read_once() {
        let read = |room: usize, kind: ErrorKind| {
            let mut seen: Vec<u32> = Vec::new();
            let outcome = run(&mut |pass| {
                let taken =
                    Vec::from_iter((0..500_u32).filter(|n| is_in(pass, &Labels::from_pairs([("n", n.to_string())]))));
                if taken.len() > room {
                    return Err(metrolith_transfer::Error::io("read", kind.into()).into());
                }
                seen.extend(taken);
                Ok(())
            });
            seen.sort_unstable();
            outcome.map(|()| seen)
        };
        for room in [500, 250, 62] {
            assert_eq!(read(room, ErrorKind::OutOfMemory).unwrap(), Vec::from_iter(0..500));
        }
        assert!(is_refused(&read(1, ErrorKind::OutOfMemory).unwrap_err()));
        assert!(read(499, ErrorKind::NotFound).is_err());
    }
}
