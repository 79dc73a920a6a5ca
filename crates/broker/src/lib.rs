//! Handlers and loops that join cores to disk and net.
//!
//! Architecture invariants:
//! * No rule of replication, metadata or the protocol is decided here: cores decide, this acts.
//! * No file and no socket is opened here, and no task blocks or is spawned for a request.
//! * A produce request costs one counter: no channel, no timer. Nobody is woken under a lock.
//! * Readers of metadata and of the partition map take no lock; one thread writes.
//! * A partition is led in a leader epoch of this very process before anything of it is served.
//! * Every error becomes a Kafka code in one match without `_`.
//!
//! A folder imports only from those below it in this table, in its unit tests too. Only `api` and
//! `startup` name [`Broker`]. The `tidy` test checks both rules.
//!
//! | folder | holds |
//! |---|---|
//! | `startup` | builds a broker, with threads or stepped for the simulator |
//! | `api` | [`Broker`], dispatch, handlers, forwarding, and requests from other nodes |
//! | `coordinator` | the coordinator `runtime`, and the `group` coordinator that runs on it |
//! | `metadata` | the metadata thread: it runs the controller and publishes each image |
//! | `replication` | the `leader`'s and the `follower`'s side of replica fetches |
//! | `lifecycle` | registration, heartbeats, the lease and controlled shutdown |
//! | `partition` | hosted partitions, the replica manager, the purgatory, retention, compaction |
//! | `metrics` | the broker's metrics |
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
mod startup;

pub use api::{
    broker::{Broker, BrokerIdentity},
    dispatch::BrokerService,
};
pub use common::{clock::SystemClock, random_uuid};
pub use config::NodeSettings;
pub use lifecycle::{ClusterParts, startup_signal::MetadataLoopError};
pub use metadata::metadata_loop::ReconfigureCallback;
pub use metrics::BrokerMetrics;
pub use partition::damaged_partitions::{DamagedPartitions, PartitionNames};
pub use startup::{BrokerParts, StartError, metadata_events, stepped::SteppedBroker};
