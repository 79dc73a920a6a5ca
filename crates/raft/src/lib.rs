//! Runs raft-rs on segment files, with two-tier storage: recent entries in memory, older ones on
//! disk.
//!
//! Architecture invariants:
//! * No sockets, tasks or tokio: a transport delivers and sends the messages.
//! * The Raft thread does no file I/O. It holds no lock and waits for nothing between a `Ready` and
//!   its `advance`.
//! * A node neither acknowledges to a peer nor treats an entry as committed before the sync that
//!   covers it has returned. A failed sync ends the process.
//! * `first_index` is the first index **on disk**. The in-memory entries are a cache that always
//!   includes every unapplied entry, so only reads for lagging followers go to disk.
//! * `entries` never returns an empty list for a non-empty range, and never `Unavailable`.
//! * A peer's message is validated before raft-rs sees it, because raft-rs panics on an invalid
//!   one.
//! * Every membership change goes through a joint configuration. Outside of one, the number of
//!   voters is odd.
//! * Every queue is bounded, and every thread body is a `step()` that a simulator can drive.

mod background_disk_reads;
pub mod config;
pub mod error;
mod force_sole_voter;
pub mod handle;
pub mod inspect;
mod log;
pub mod membership_planner;
mod message_validation;
pub mod metrics;
mod node;
mod ready_pipeline;
mod recent_entry_cache;
mod slog_bridge;
mod snapshot_file;
mod startup;
mod storage;
mod term_index;
pub mod transport;

pub use config::{Bootstrap, RaftConfig, RaftSettings};
pub use error::{ProposeError, RaftError};
pub use force_sole_voter::StoppedNode;
pub use handle::{RaftEvent, RaftHandle, RaftStatus, Role, TransportReport};
pub use inspect::{Inspection, LogFile};
pub use log::StepOutcome;
pub use membership_planner::{DesiredMember, DesiredMembership, GroupStatus, PeerStatus};
pub use metrics::RaftMetrics;
pub use raft::eraftpb;
pub use startup::{RaftNode, SteppedNode};
pub use transport::{ChannelTransport, Envelope, LogConflict, NoTransport, Transport};

// The shared fuzz target bodies refer to this crate by its external name.
#[cfg(test)]
extern crate self as tidelog_raft;

#[cfg(test)]
mod tests;
