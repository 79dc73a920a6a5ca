//! Fuzzes `bodies/batch.rs`.

#![no_main]

#[path = "../../../crates/protocol/tests/protocol/common/allocation.rs"]
mod allocation;
#[path = "../bodies/batch.rs"]
mod body;
#[path = "../bodies/input.rs"]
mod input;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));
