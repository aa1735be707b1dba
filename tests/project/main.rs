//! The project's files against the program: documents, deployments, the fuzz corpus and recorded data.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "test code, helpers included")]

#[path = "../support/mod.rs"]
mod support;

mod cli_pasted;
mod cli_rules;
mod deploy;
// Public, because it includes the public items of the fuzz crate.
pub mod fuzz_corpus;
mod real_scrapes;
mod settings;
mod skipping;
