//! Decodes and searches records, for `tidelog consume` and the web console.
//!
//! Start at [`decode_each`] and [`Filter`].
//!
//! Architecture invariants:
//! * The caller's process never parses a schema, runs a schema library or contacts a registry. A
//!   child process of the same binary does, with limits on memory and time. `schemas` is its code.
//! * Decoding doesn't fail. What can't be decoded becomes hex, with the reason.
//! * No record can name a host: it only selects a schema in the configured registry.

mod child;
mod decoded_record;
mod filter;
pub mod json;
mod json_line;
mod registry;
mod schema_decoder;
mod schema_id;
mod schemas;

pub use child::run_if_decoder;
pub use decoded_record::{Content, DecodedRecord, Field, Format, Formats, decode_each, hex};
pub use filter::Filter;
pub use json_line::{fits_json_line, json_line};
pub use registry::RegistrySettings;
pub use schema_decoder::SchemaDecoder;
