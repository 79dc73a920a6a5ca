//! The schema registry: Confluent's REST API, with its state in a compacted topic. Start at
//! [`Registry::respond`] and `plan`.
//!
//! Architecture invariants:
//! * There is no leader, no forwarding and no metadata record. The registry is a Kafka client, and
//!   reads no state of the broker. It reports lost schemas to a [`LossSink`].
//! * A node never parses a schema. Its child process does, with limits on memory and time.
//!   `formats` is that process's code. Replay and reads by id don't need it.
//! * `request`, `plan`, `state` and `loss` are pure. Only replaying a record changes a schema.
//! * A batch reaches the log only at the offset up to which its writer has replayed, so no id is
//!   given twice.
//! * No schema can name a host or a file that is then read.

mod child;
mod error;
mod formats;
mod health;
mod job;
mod log;
mod loss;
mod plan;
mod record;
mod request;
mod service;
mod state;
mod subject;
mod topic;

pub use child::run_if_parser;
pub use error::ApiError;
pub use health::Health;
pub use plan::Caller;
pub use request::HttpRequest;
pub use service::{LossSink, Registry, RegistryConfig};

#[cfg(test)]
mod tests;
