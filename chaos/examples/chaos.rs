//! The chaos runner. It is an example rather than a binary so that `cargo install --git` finds only one binary in this
//! repository.

use std::process::ExitCode;

fn main() -> ExitCode {
    metrolith_chaos::run(std::env::args().skip(1))
}
