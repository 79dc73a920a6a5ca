//! Fuzzes `bodies/manifest.rs`.

#![no_main]

#[path = "../bodies/manifest.rs"]
mod body;
#[path = "../bodies/envelope.rs"]
mod envelope;
#[path = "../bodies/input.rs"]
mod input;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    body::run(data);
});
