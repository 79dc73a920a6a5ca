//! Fuzzes `bodies/scram.rs`.

#![no_main]

#[path = "../bodies/scram.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));
