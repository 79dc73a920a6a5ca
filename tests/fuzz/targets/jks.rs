//! Fuzzes `bodies/jks.rs`.

#![no_main]

#[path = "../bodies/jks.rs"]
mod body;

use tidelog_security::tls::jks;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));
