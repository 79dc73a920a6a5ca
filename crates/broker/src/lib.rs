//! The broker: request handlers and event loops that connect the pure cores to disk and network.
//!
//! Architecture invariants:
//! * This crate decides no rule of replication, metadata or the protocol. The cores decide, and
//!   this crate carries out their decisions.
//! * This crate opens no file and no socket. No task blocks, and none is spawned per client
//!   request, except to forward it to the active controller, to finish auditing a change, to end a
//!   transaction, to refresh a regex subscription, for Metadata in a failover, or for the console.
//! * A produce request costs one counter, and no channel or timer. No task is woken under a lock.
//! * Readers of the metadata image and the partition map take no lock. One thread writes them.
//! * A partition is served only once this broker leads it in a leader epoch of the current process.
//! * Every error is mapped to a Kafka error code in one `match` without `_`.
//!
//! A folder imports only from those below it in the table of `ARCHITECTURE.md`, in its unit tests
//! too. Only `api` and `startup` name [`Broker`]. The `tidy` test checks both rules.

mod api;
mod backup;
mod common;
pub mod config;
mod coordinator;
mod lifecycle;
mod metadata;
pub mod metrics;
pub mod mirror;
mod node_context;
pub mod partition;
mod range_repair;
pub mod remote_store;
mod replication;
mod security;
mod share;
mod startup;
mod tiering;
mod transactions;

pub use api::{
    broker::{Broker, BrokerIdentity},
    dispatch::BrokerService,
    reports::{
        node_limits::NodeLimit,
        node_report::{DISK_HANGS, ProcessInfo},
    },
};
pub use common::{clock::SystemClock, random_uuid, thread_pulse::Pulse};
pub use config::NodeSettings;
pub use lifecycle::startup_signal::MetadataLoopError;
pub use metadata::metadata_loop::ReconfigureCallback;
pub use metrics::{BrokerMetrics, activity::traffic_history::StorageMetrics};
pub use partition::damaged_partition_report::{DamagedPartitions, PartitionNames};
pub use security::audit_log::{AuditSink, AuditStream};
pub use security::logins::{AdminLogin, LoginStartError};
pub use share::{ShareFetchLimits, ShareGroups, ShareRequest, ShareSession};
pub use startup::{
    BrokerParts, MetadataEvents, StartError, metadata_events, simulated_broker::SteppedBroker,
};
pub use tokio::runtime;
pub use transactions::{Transactions, TxnOffsetCommit};
