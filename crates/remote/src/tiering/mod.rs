//! The state machines that move a partition's records to the store, and off the disks.
//!
//! A record takes these steps, and each machine's module says what a crash leaves behind:
//!
//! 1. [`schedule`] decides which of a partition's jobs are due.
//! 2. [`upload`] writes chunks, then a manifest, and commits the manifest's name to the metadata.
//! 3. [`local_log`] lets each replica delete what that manifest covers, once it has read it.
//! 4. [`expiry`] raises the start of the remote log. Only the sweep deletes the objects.
//!
//! [`repair`] checks recorded damage. It has a damaged chunk replaced ([`replacement`]), or a
//! remote log without a manifest emptied ([`reset`]).
//!
//! No machine is stored. The durable facts are the partition's [`RemoteLog`] and the list of losses
//! in the metadata, and the objects in the store. A new leader restarts each job from those.
//!
//! A job's machine is always in one state, which names the one action that the shell has to
//! perform. The shell reports the result as an event. If an action fails and no event describes
//! that failure, the shell drops the machine, and the schedule repeats the job after a backoff.
//!
//! [`RemoteLog`]: tidelog_types::remote_log::RemoteLog

mod adoption;
pub mod expiry;
pub mod local_log;
pub mod repair;
pub mod replacement;
pub mod reset;
pub mod schedule;
mod status;
pub mod upload;

use std::ops::Range;

use tidelog_types::{
    Offset,
    remote_log::{ObjectId, RemoteRecords, SweepEpoch},
};

pub use self::status::{NewStart, TierStatus};
use crate::Extent;

/// The reason why a job can't succeed until an operator acts.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TieringError {
    /// The remote log was emptied, and this leader lacks these offsets of it.
    #[error(
        "this leader lacks offsets {} to {}, which an earlier one has yet to upload again; make \
         that replica the leader, or trim the partition if that replica is lost",
        .0.start, .0.end.plus(-1)
    )]
    LeaderLacksRecords(Range<Offset>),
    /// The leader's batches from the start of this range on overlap the remote log.
    #[error(
        "the local log differs from the remote log at offset {}; move the partition's leader, or \
         delete the records below offset {}",
        .0.start, .0.end
    )]
    LocalLogDiffers(Range<Offset>),
    /// The upload has outlasted the sweep epoch after its own.
    #[error(
        "an upload took so long that its first objects may have been deleted as unused, so it is \
         repeated; raise backup.retention.ms or remote.log.manager.copy.max.bytes.per.second"
    )]
    UploadTooSlow,
    /// The damage remains, and stops this replica's local retention at this offset.
    #[error(
        "this node can't replace the damaged object, and keeps its own records from offset {0} on, \
         so its disk fills; put the object back, or save those records with `tidelog consume` and \
         run `tidelog loss acknowledge ID`"
    )]
    KeepsRecords(Offset),
    /// This replica's batches don't fit the damaged chunk that starts at this offset.
    #[error(
        "this node's records from offset {0} on differ from those of the damaged object; put the \
         object back, or run `tidelog loss acknowledge ID`"
    )]
    ReplacementDiffers(Offset),
}

/// The ids for the objects of one job: consecutive numbers from a random one on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectIds {
    next: ObjectId,
}

impl ObjectIds {
    /// `epoch` is the sweep epoch in which the job began.
    #[must_use]
    pub fn new(epoch: SweepEpoch, random: u64) -> ObjectIds {
        ObjectIds { next: ObjectId { epoch, random } }
    }

    fn epoch(&self) -> SweepEpoch {
        self.next.epoch
    }

    fn take(&mut self) -> ObjectId {
        let id = self.next;
        self.next.random = id.random.wrapping_add(1);
        id
    }
}

/// Returns `records` with the size and the first chunk of these extents, if there are any.
fn summarize(records: RemoteRecords, extents: &[Extent]) -> Option<RemoteRecords> {
    let first = extents.first()?;
    Some(RemoteRecords {
        bytes: extents.iter().map(|extent| extent.bytes).sum(),
        first_chunk_end: first.end,
        first_chunk_ms: first.newest_ms,
        ..records
    })
}
