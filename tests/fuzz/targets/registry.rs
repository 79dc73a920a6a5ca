//! Fuzzes `crates/registry/src/fuzz.rs`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tidelog_registry::fuzz::run(data));
