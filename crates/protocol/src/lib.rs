//! Kafka's wire protocol: decodes untrusted requests and encodes responses.
//!
//! Architecture invariants:
//! - Pure: no clock, disk, socket, thread, task or logging.
//! - No input causes a panic, or an allocation beyond a bound that is known before decoding. For
//!   Produce and Fetch, which have their own decoders, the bound is twice the frame size plus 64
//!   KiB. For requests that the kafka-protocol crate ("the codec") decodes, it is
//!   [`request_schema_check::MEMORY_FACTOR`] times the frame size. The codec only sees bodies that
//!   passed [`request_schema_check::check`]. The decoder of Streams groups keeps that bound too.
//! - Record bytes are never copied into a response.
//! - Served and advertised versions come from one table, [`api_versions::TABLE`].

pub mod acl_messages;
pub mod api_versions;
pub mod batch;
pub mod compatibility_doc_tables;
pub mod encoded_response;
pub mod error;
pub mod extensions;
pub mod fetch;
pub mod frame;
pub mod group_responses;
pub mod header;
pub mod leader_hint;
pub mod metadata_responses;
pub mod modern_group_responses;
pub mod newest_requests;
pub mod newest_responses;
mod primitive_types;
pub mod produce;
pub mod request;
pub mod request_schema_check;
mod request_topic_arrays;
pub mod response;
pub mod security_responses;
pub mod share_groups;
pub mod streams_groups;
pub mod throttle_time;
pub mod user_import;
pub mod wrong_protocol_detection;

pub use api_versions::ApiKey;
pub use encoded_response::{Chunk, Outgoing, RecordChunks};
pub use error::{Malformed, RequestError};
pub use header::RequestHeader;
pub use kafka_protocol;
pub use request_topic_arrays::TopicRef;
