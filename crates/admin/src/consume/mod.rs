//! Reads a topic's records.

pub mod partition_buffer;
pub mod recent_records;
pub mod topic_reader;
