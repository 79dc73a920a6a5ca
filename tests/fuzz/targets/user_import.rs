//! Fuzzes `bodies/user_import.rs`.

#![no_main]

#[path = "../bodies/user_import.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));
