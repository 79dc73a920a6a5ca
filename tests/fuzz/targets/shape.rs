//! Fuzzes `bodies/shape.rs`.

#![no_main]

#[path = "../../../crates/protocol/tests/protocol/common/counting_allocator.rs"]
mod counting_allocator;
#[path = "../bodies/shape.rs"]
mod body;
#[path = "../bodies/input.rs"]
mod input;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::run(data));
