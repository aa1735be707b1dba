//! Hands the pieces of a share to the query's thread and to its helpers, and halves those that do not fit.
//!
//! *Invariants:* each series is merged once. Helpers change neither a result nor an error: once a piece fails beside
//! them, they end, and the query's thread takes the pieces that are left in their order.
//!
//! *Not here:* the first sizes of pieces, and their work (`local`).

use std::collections::VecDeque;
use std::ops::ControlFlow;

use parking_lot::Mutex;

use crate::storage::partitions::HashPart;
use metrolith_model::{ShardId, turns};
use metrolith_promql::exec::error::{Error, Remedy};
use metrolith_promql::exec::helpers::HelperPermits;

/// Each part of a shard looks at all its matching series.
pub(super) const MAX_PARTS: u64 = 64;

#[derive(Clone, Copy)]
pub(super) struct Piece<'s> {
    pub shards: &'s [ShardId],
    pub part: HashPart,
}

impl Piece<'_> {
    /// Only the piece itself, if it is too small.
    fn halves(self) -> Vec<Self> {
        match self.shards.len() {
            2.. => self.shards.chunks(self.shards.len().div_ceil(2)).map(|shards| Self { shards, ..self }).collect(),
            _ if self.part.count < MAX_PARTS => self.part.halves().map(|part| Self { part, ..self }).into(),
            _ => vec![self],
        }
    }
}

/// Evaluates a piece, given the number of threads that do so.
type Evaluate<'a, T> = dyn Fn(Piece<'_>, usize) -> Result<T, Error> + Sync + 'a;
type Merge<'a, T> = dyn FnMut(T) -> Result<ControlFlow<()>, Error> + Send + 'a;

/// Passes the result of each piece to `merge`, until that breaks. If `merge` lacks memory beside other pieces, it must
/// have merged all the same, and the caller must check its memory again.
pub(super) fn run_pieces<T>(
    mut pieces: VecDeque<Piece<'_>>,
    helpers: HelperPermits<'_>,
    evaluate: &Evaluate<'_, T>,
    merge: &mut Merge<'_, T>,
) -> Result<(), Error> {
    if helpers.count > 0 {
        pieces = side_by_side(pieces, helpers, evaluate, merge)?;
    }
    while let Some(piece) = pieces.pop_front() {
        match evaluate(piece, 1) {
            // Series are spread by their key, so the other pieces would not fit either.
            Err(e) if e.remedy() == Remedy::SmallerPieces && piece.halves().len() > 1 => {
                pieces = [piece].into_iter().chain(pieces).flat_map(Piece::halves).collect();
            }
            outcome => {
                if merge(outcome?)?.is_break() {
                    break;
                }
            }
        }
    }
    Ok(())
}

/// Why the threads take no further piece.
enum Stop {
    /// A piece is left to the query's thread.
    Failure,
    /// `merge` needs no more.
    Break,
    Error(Error),
}

struct Queue<'s> {
    /// `None` once a piece is merged.
    pieces: Vec<Option<Piece<'s>>>,
    next: usize,
    stop: Option<Stop>,
}

impl<'s> Queue<'s> {
    fn take(&mut self) -> Option<(usize, Piece<'s>)> {
        let piece = (*self.pieces.get(self.next).filter(|_| self.stop.is_none())?)?;
        self.next += 1;
        Some((self.next - 1, piece))
    }
}

/// Returns the pieces that are left.
fn side_by_side<'s, T>(
    pieces: VecDeque<Piece<'s>>,
    helpers: HelperPermits<'_>,
    evaluate: &Evaluate<'_, T>,
    merge: &mut Merge<'_, T>,
) -> Result<VecDeque<Piece<'s>>, Error> {
    let queue = Mutex::new(Queue { pieces: pieces.into_iter().map(Some).collect(), next: 0, stop: None });
    let (merge, threads) = (Mutex::new(merge), helpers.count + 1);
    let work = || {
        for (at, piece) in std::iter::from_fn(|| queue.lock().take()) {
            let Ok(result) = evaluate(piece, threads) else {
                queue.lock().stop.get_or_insert(Stop::Failure);
                return;
            };
            let merged = turns::waiting(|| merge.lock())(result);
            let mut queue = queue.lock();
            queue.pieces[at] = None;
            match merged {
                Ok(ControlFlow::Continue(())) => {}
                Ok(ControlFlow::Break(())) => queue.stop = Some(Stop::Break),
                Err(e) if e.remedy() == Remedy::SmallerPieces => drop(queue.stop.get_or_insert(Stop::Failure)),
                Err(e) => queue.stop = Some(Stop::Error(e)),
            }
        }
    };
    helpers.run(|| work, work);
    let Queue { pieces, stop, .. } = queue.into_inner();
    match stop {
        Some(Stop::Error(e)) => Err(e),
        Some(Stop::Break) => Ok(VecDeque::new()),
        Some(Stop::Failure) | None => Ok(pieces.into_iter().flatten().collect()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;
    use metrolith_promql::exec::helpers::Helpers;

    /// The merged shards in ascending order. `fail` receives the first shard of a piece, its length, and the threads.
    fn run(helpers: usize, fail: impl Fn(u32, usize, usize) -> Option<Error> + Sync) -> Result<Vec<u32>, String> {
        let (pool, shards) = (Helpers::new(helpers), Vec::from_iter((0..12).map(ShardId)));
        let pieces = shards.chunks(2).map(|shards| Piece { shards, part: HashPart::ALL }).collect();
        let evaluate = |Piece { shards, .. }: Piece<'_>, threads| {
            fail(shards[0].0, shards.len(), threads).map_or_else(|| Ok(shards.to_vec()), Err)
        };
        let mut merged = Vec::new();
        let mut merge = |shards: Vec<ShardId>| {
            merged.extend(shards.iter().map(|shard| shard.0));
            Ok(ControlFlow::Continue(()))
        };
        run_pieces(pieces, pool.borrow(helpers), &evaluate, &mut merge).map_err(|e| e.to_string())?;
        assert_eq!(pool.borrow(99).count, helpers);
        merged.sort_unstable();
        Ok(merged)
    }

    #[test]
    fn every_helper_takes_a_piece() {
        let (together, begun) = (Barrier::new(3), AtomicUsize::new(0));
        let wait = |_, _, _| {
            if begun.fetch_add(1, Relaxed) < 3 {
                together.wait();
            }
            None
        };
        assert_eq!(run(2, wait), Ok(Vec::from_iter(0..12)));
    }

    #[test]
    fn helpers_change_neither_a_result_nor_an_error() {
        let too_large = |is_too_large: bool| is_too_large.then_some(Error::TooManyBytes { limit: 1 });
        for helpers in [0, 1, 5] {
            let all = Ok(Vec::from_iter(0..12));
            assert_eq!(run(helpers, |first, _, threads| too_large(first == 4 && threads > 1)), all);
            assert_eq!(run(helpers, |first, len, _| too_large(first >= 6 && len > 1)), all);
            let invalid = |first: u32, _, _| (first >= 2).then(|| Error::Query(format!("shard {first}")));
            assert_eq!(run(helpers, invalid), Err("shard 2".to_owned()));
        }
    }
}
