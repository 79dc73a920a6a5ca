//! One partition's replication as pure state machines.
//!
//! Architecture invariant: pure. No clock, disk, socket, thread or task; time and bytes are
//! arguments. Nothing here waits, and nothing knows an API version or a topic's name.
//! - A leader's high watermark never goes back, and never passes what anybody has on disk who may
//!   be in sync.
//! - A follower tells what it has on disk only where that is what its leader has.
//! - A follower truncates below its high watermark only after [`Replica::accept_loss`].
//! - Leader epochs and their start offsets rise together.
//! - A client's view of its fetch session's partitions is what full fetches would have told it.
//! - A producer's state changes only by replaying batches that have their place in the log, so a
//!   restart, a follower and the leader all come to the same state.

pub mod error;
pub mod fetch_session;
pub mod follower;
pub mod isr;
pub mod leader;
pub mod leader_epoch_cache;
pub mod partition_snapshot;
pub mod producer_state;
pub mod purgatory;
pub mod replica;
pub mod waiting;

mod bytes_reader;
mod progress;

pub use error::{
    AppendRefusal, CopyError, EpochError, FollowerError, ProducerError, SessionError, SnapshotError,
};
pub use fetch_session::{FetchSession, FetchSessionCache, SessionId, SessionRequest};
pub use follower::Step;
pub use isr::Isr;
pub use leader::{Leader, Leadership};
pub use leader_epoch_cache::{EpochEnd, LeaderEpochCache};
pub use partition_snapshot::PartitionSnapshot;
pub use producer_state::{ActiveProducer, ProducerState, Verdict};
pub use purgatory::{OffsetWaits, Purgatory, Ticket, Watchers};
pub use replica::{Copies, ReadBack, Replica, Restored};
pub use waiting::{Heard, Wakes};

#[cfg(test)]
mod tests;
