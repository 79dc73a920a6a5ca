//! Integration tests of the protocol crate. They share an allocator that counts bytes per thread.

mod common;
mod compatibility_doc_tables;
mod fetch;
mod fuzz_corpus;
mod malicious_frames;
mod problem_table;
mod produce;
mod request_schema_check;
