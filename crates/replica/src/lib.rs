//! Pure state machines for the replication of one partition.
//!
//! Architecture invariant: pure. No clock, disk, socket, thread or task; time and bytes are
//! arguments. Nothing here blocks, and nothing depends on an API version or a topic name.
//! - A leader's high watermark never decreases, and never passes the durable end offset of any
//!   replica that may be in the ISR.
//! - A follower reports its durable offsets only after its log has matched the leader's.
//! - A follower truncates below its high watermark only after [`Replica::accept_loss`].
//! - Each truncation or discard names the records that the leader may lack ([`RecordsToSave`]).
//! - Leader epochs and their start offsets increase together.
//! - A client with a fetch session sees the same partition state as it would with full fetches.
//! - Producer state and transactions change only by replaying batches that have been assigned
//!   offsets, so the leader, its followers and a restarted broker all reach the same state.
//! - A client opens a transaction only if its coordinator has confirmed it since the last marker.
//!
//! # Where to look
//!
//! * A batch that a producer must send again: `replica/batch_order.rs`.
//! * A write with `acks=1` below the minimum ISR: `min_isr_wait.rs`.
//! * A planned election: `write_pause.rs` pauses writes.
//! * What an elected leader waits for: `replica/elected_role.rs`.
//! * Damage: `replica/range_repair.rs` chooses the batches that may repair a segment,
//!   `repair_progress.rs` says when the controller may replace the replica, and
//!   `leader_log_check.rs` when the replica may discard its log.
//! * The backlog of a follower with a slow disk: `slow_backlog.rs`.
//! * Named groups: `retention_hold.rs` says which records wait for them, and `pending_deletion.rs`
//!   when a deletion may proceed.

pub mod delayed_requests;
pub mod error;
pub mod fetch_session;
pub mod follower_fetch_state;
pub mod isr;
pub mod leader_epoch_cache;
pub mod leader_isr_tracking;
pub mod leader_log_check;
pub mod min_isr_wait;
pub mod mirror_fetch;
pub mod pending_deletion;
pub mod producer_epoch_snapshot;
pub mod producer_state;
pub mod purgatory;
pub mod repair_progress;
pub mod replica;
pub mod retention_hold;
pub mod share_partition;
pub mod slow_backlog;
pub mod transactions;
pub mod write_pause;

mod bytes_reader;
mod follower_progress;
mod overtaking;
mod recent_aborts;
mod verification;

pub use delayed_requests::{Wakes, WatchAction};
pub use error::{
    AppendRejection, EpochError, FollowerAppendError, FollowerError, ProducerError, SessionError,
    SnapshotError, TransactionError, UnknownTransactions,
};
pub use fetch_session::{FetchSession, FetchSessionCache, SessionId, SessionRequest};
pub use follower_fetch_state::FollowerStep;
pub use isr::Isr;
pub use leader_epoch_cache::{EpochEnd, LeaderEpochCache};
pub use leader_isr_tracking::{Leader, Leadership};
pub use leader_log_check::{LeaderLogCheck, LeaderLogVerdict};
pub use overtaking::ClientRetries;
pub use producer_epoch_snapshot::PartitionSnapshot;
pub use producer_state::{ActiveProducer, AppendVerdict, ProducerState};
pub use purgatory::{OffsetWaits, Purgatory, Ticket, Watchers};
pub use repair_progress::{OtherCopies, RepairDeadline};
pub use replica::{
    Acknowledgement, FollowerAppendPlan, OfferVerdict, OfferedBatches, RecordsToSave, RecoveredLog,
    Replica, ScannedBatches,
};
pub use transactions::{StableRange, Transactions};
pub use verification::VerificationGuard;

#[cfg(test)]
mod tests;
