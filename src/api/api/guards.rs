//! One planted violation for each guard in `clippy.toml`. Clippy ignores a path that it cannot resolve, so after a move
//! the guard would be gone without a word. An unfulfilled expectation fails instead.

#![allow(dead_code, reason = "only Clippy reads this")]

use futures::FutureExt;

use crate::query::{Queries, QueryJob};

fn clocks() {
    #[expect(clippy::disallowed_methods)]
    let _ = std::time::SystemTime::now;
    #[expect(clippy::disallowed_methods)]
    let _ = std::time::Instant::now;
}

fn unrestricted_reads(queries: &Queries, job: QueryJob) {
    #[expect(clippy::disallowed_methods)]
    let _ = Queries::run;
    #[expect(clippy::disallowed_methods)]
    let _ = Queries::begin;
    #[expect(clippy::disallowed_methods)]
    let _ = Queries::newest;
    #[expect(clippy::disallowed_methods)]
    let _ = Queries::read_samples;
    #[expect(clippy::disallowed_methods)]
    let _ = Queries::read_chunks;
    #[expect(clippy::disallowed_methods)]
    drop(queries.look_up(job, |_, _| async { Ok(()) }.boxed()));
}
