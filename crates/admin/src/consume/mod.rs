//! Reads a topic's records.

pub mod partition_buffer;
pub mod topic_reader;
