//! A custom Produce decoder and encoder for the hot path, which bypass the kafka-protocol crate.

mod request;
mod response;

pub use request::{PartitionRecords, ProduceRequest};
pub use response::{ProducePartitionResponse, ProduceResponse, ProduceTopicResponse, RecordError};
