//! Fuzzes `bodies/jaas.rs`.

#![no_main]

#[path = "../bodies/jaas.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));
