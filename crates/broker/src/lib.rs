//! The broker: request handlers and event loops that connect the pure cores to disk and network.
//!
//! Architecture invariants:
//! * This crate decides no rule of replication, metadata or the protocol. The cores decide, and
//!   this crate carries out their decisions.
//! * This crate opens no file and no socket. No task blocks, and none is spawned per client
//!   request, except to end a transaction or for the console.
//! * A produce request costs one counter, and no channel or timer. No task is woken under a lock.
//! * Readers of the metadata image and the partition map take no lock. One thread writes them.
//! * A partition is served only once this broker leads it in a leader epoch of the current process.
//! * Every error is mapped to a Kafka error code in one `match` without `_`.
//!
//! A folder imports only from those below it in this table, in its unit tests too. Only `api` and
//! `startup` name [`Broker`]. The `tidy` test checks both rules.
//!
//! | folder | holds |
//! |---|---|
//! | `startup` | builds a broker, with threads or stepped for the simulator |
//! | `api` | [`Broker`], dispatch, handlers, forwarding, and requests from other nodes |
//! | `security` | logins, the authorizer, quotas and the audit log |
//! | `transactions` | verifications, markers, and the check for hanging transactions |
//! | `coordinator` | the coordinator `runtime`, and the `group` coordinator that runs on it |
//! | `metadata` | the metadata thread: it runs the controller and publishes each image |
//! | `replication` | the `leader`'s and the `follower`'s side of replica fetches |
//! | `lifecycle` | registration, heartbeats, the lease and controlled shutdown |
//! | `partition` | hosted partitions, the replica manager, the purgatory, retention, compaction |
//! | `metrics` | the broker's metrics, and its recent `activity` for the console |
//! | `config` | static, dynamic and topic settings |
//! | `common` | clocks, blocking work, random ids and shared limits |

mod api;
mod common;
pub mod config;
mod coordinator;
mod lifecycle;
mod metadata;
pub mod metrics;
pub mod partition;
mod replication;
mod security;
mod share;
mod startup;
mod transactions;

pub use api::{
    broker::{Broker, BrokerIdentity},
    dispatch::BrokerService,
    node_report::{DISK_HANGS, ProcessInfo},
};
pub use common::{clock::SystemClock, random_uuid};
pub use config::NodeSettings;
pub use lifecycle::startup_signal::MetadataLoopError;
pub use metadata::metadata_loop::ReconfigureCallback;
pub use metrics::{BrokerMetrics, activity::traffic_history::StorageMetrics};
pub use partition::damaged_partition_report::{DamagedPartitions, PartitionNames};
pub use security::audit_log::{AuditSink, AuditStream};
pub use security::logins::LoginStartError;
pub use share::{ShareFetchLimits, ShareGroups, ShareRequest, ShareSession};
pub use startup::{BrokerParts, StartError, metadata_events, simulated_broker::SteppedBroker};
pub use tokio::runtime;
pub use transactions::{Transactions, TxnOffsetCommit};
