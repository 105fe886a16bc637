//! Every fuzz target in one libFuzzer binary, which `guided.py` builds and runs. The gate does not
//! compile this file, so the logic is in `tests/fuzz/guided.rs`.

#![no_main]

#[expect(dead_code, reason = "libFuzzer replaces the tests' input generator")]
#[path = "tests/fuzz/main.rs"]
mod suite;

use suite::*;

libfuzzer_sys::fuzz_target!(init: guided::init(), |input| guided::check(input));
