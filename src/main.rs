//! The `metrolith` program: see `metrolith --help`.

use std::process::ExitCode;

// Memory limits rely on jemalloc, which returns pages to the OS in the background and reports allocated bytes.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    metrolith::cli::run()
}
