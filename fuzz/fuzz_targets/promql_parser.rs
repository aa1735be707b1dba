#![no_main]
//! PromQL text: parsing, printing and parsing again gives the same tree.

libfuzzer_sys::fuzz_target!(|data: &[u8]| metrolith_fuzz::promql::promql_parser(data));
