//! Fuzzes `crates/records/src/schemas/fuzz.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidelog_records::fuzz::run(data));
