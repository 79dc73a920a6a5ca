//! Decodes, encodes and searches records, for `tidelog consume`, `produce` and the web console.
//!
//! Start at [`decode_each`], [`Filter`] and [`SchemaCodec::resolve`].
//!
//! Architecture invariants:
//! * A codec's process never parses a schema, runs a schema library or contacts a registry. A
//!   child process of the same binary does, with limits on memory and time. `schemas` is its code.
//! * Decoding doesn't fail. What can't be decoded becomes hex, with the reason.
//! * Encoding never rounds an integer, a decimal or a time, drops a field or guesses a type.
//! * A child has no secret in its arguments or its environment.
//! * No record can name a host: it only selects a schema in the configured registry.

mod child;
mod child_process;
mod condition;
mod decimal;
mod decoded_record;
mod filter;
mod job;
pub mod json;
mod json_line;
mod json_syntax;
pub mod json_tree;
mod registry;
mod registry_client;
mod schema_codec;
mod schema_evidence;
mod schema_id;
mod schemas;
mod submission;
mod writing;

pub use child::run_if_decoder;
pub use child_process::{ChildProcess, become_child};
pub use decoded_record::{
    Content, DecodedRecord, Field, FieldSchema, Format, Formats, decode_each, hex,
};
pub use filter::Filter;
pub use json_line::{fits_json_line, json_line};
pub use registry::context_of;
pub use registry_client::{RegistryClient, RegistrySettings, SendError, encode_subject};
pub use schema_codec::{LocalRegistry, RegistryResponse, SchemaCodec};
pub use schema_evidence::{RecordSample, SchemaEvidence};
pub use schema_id::{RecordPart, SchemaId};
pub use schemas::built_in_protobuf_files;
#[cfg(any(test, feature = "test-fuzz"))]
pub use schemas::fuzz;
pub use submission::{
    COMPATIBILITY_LEVELS, REGISTRY_MODES, SchemaCheck, SchemaReference, SchemaSubmission,
    SchemaVerdict, StoredSchema, parse_reference,
};
pub use writing::{SchemaChoice, WriterSchema};
