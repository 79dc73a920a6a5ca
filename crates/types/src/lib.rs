//! Identifiers, offsets, epochs and other basic types that all Tidelog crates share.
//!
//! Architecture invariant: pure. No clock, disk, socket, thread or task, and no dependency on
//! another Tidelog crate. It defines types and their encodings; its only rules are those in
//! [`producer_fence`], [`deletion_settings`] and [`topic_policy`], which several crates share.

pub mod acks;
pub mod acl;
pub mod acl_filter;
pub mod backup;
pub mod batch_header;
pub mod client_quota;
pub mod clock;
pub mod deletion_settings;
pub mod error_code;
pub mod file_region;
pub mod group_config;
pub mod identity;
pub mod ids;
pub mod mirror;
pub mod no_effect_settings;
pub mod offset_ranges;
pub mod offsets_and_epochs;
pub mod own_settings;
pub mod principal;
pub mod producer_fence;
pub mod properties;
pub mod protobuf_nesting_guard;
pub mod record_batch;
pub mod recorded_loss;
pub mod remote_log;
pub mod replica_history;
pub mod replication_messages;
pub mod retention_hold;
pub mod schema_ids;
pub mod scram_credential;
pub mod secret;
mod segment_size;
pub mod setting_definition;
pub mod share_messages;
pub mod streams_messages;
pub mod throttled_replicas;
pub mod topic_policy;
pub mod topic_settings;
pub mod transaction_messages;

pub use acks::Acks;
pub use batch_header::{BATCH_HEADER_LEN, BatchHeader, Compression};
pub use clock::{Clock, ClockReading};
pub use error_code::ErrorCode;
pub use file_region::FileBytes;
pub use identity::{Groups, Identity};
pub use ids::{BrokerId, ProducerEpoch, ProducerId, TopicId, TopicIdPartition, Uuid};
pub use offsets_and_epochs::{BrokerEpoch, LeaderEpoch, Offset, PartitionEpoch};
pub use principal::{OPERATOR_SOCKET, Principal};
pub use record_batch::Entry;
pub use secret::Secret;
pub use topic_settings::TopicSettings;
