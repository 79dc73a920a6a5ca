//! Fuzzes `bodies/topic_policy.rs`.

#![no_main]

#[path = "../bodies/topic_policy.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));
