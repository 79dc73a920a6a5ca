//! One share group's state in a partition that this broker leads, shared by its sessions and its
//! writer.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex, atomic::AtomicUsize},
};

use tidelog_base::lock;
use tidelog_replica::share_partition::SharePartition;
use tidelog_types::{ErrorCode, LeaderEpoch};
use tokio::sync::{Notify, Semaphore, watch};

use super::budget::Charge;
use crate::partition::{OffsetSnapshot, Partition, purgatory::FetchWait};

/// The memory of a partition's task and empty state.
const PARTITION_BYTES: usize = 4096;
/// The memory of a range of records, with its copy in a snapshot.
const RANGE_BYTES: usize = 128;
/// The client's error for a state that was dropped. The client refreshes its metadata and retries.
pub(super) const UNLOADED: ErrorCode = ErrorCode::NotLeaderOrFollower;

/// A group's state in one partition, for one leader epoch and one load.
pub(super) struct LedPartition {
    pub group_id: String,
    pub partition: Arc<Partition>,
    pub leader_epoch: LeaderEpoch,
    /// Notified when there is something to write.
    pub changed: Notify,
    /// The version that the coordinator has stored, or `None` once the state is dropped.
    pub stored: watch::Sender<Option<u64>>,
    /// Lets one fetch read at a time. Others would read the same records in vain.
    pub read_turn: Semaphore,
    /// The mean size of a record in the last read, by which the next read is sized.
    pub record_bytes: AtomicUsize,
    /// Why the pending dead letters are blocked.
    pub dead_letter_error: Mutex<Option<String>>,
    state: Mutex<VersionedState>,
}

struct VersionedState {
    /// `None` before the load, and once the state is dropped.
    records: Option<SharePartition>,
    /// Rises with every change that must be stored, and with every check for a reset.
    version: u64,
    /// The version of the last change.
    changed_version: u64,
    /// The fetches that wait for records, by session.
    waiters: BTreeMap<u64, Arc<FetchWait>>,
    memory: Charge,
}

/// Returns the memory of a group's state without records in flight.
pub(super) fn empty_state_bytes(group_id: &str) -> usize {
    PARTITION_BYTES + 2 * group_id.len()
}

impl LedPartition {
    pub fn new(
        group_id: &str,
        partition: Arc<Partition>,
        leader_epoch: LeaderEpoch,
        memory: Charge,
    ) -> LedPartition {
        let state = VersionedState {
            records: None,
            version: 0,
            changed_version: 0,
            waiters: BTreeMap::new(),
            memory,
        };
        LedPartition {
            group_id: group_id.to_owned(),
            partition,
            leader_epoch,
            changed: Notify::new(),
            stored: watch::Sender::new(Some(0)),
            read_turn: Semaphore::new(1),
            record_bytes: AtomicUsize::new(256),
            dead_letter_error: Mutex::default(),
            state: Mutex::new(state),
        }
    }

    /// Returns the partition's offsets, unless the leader epoch has ended or the state is dropped.
    pub fn offsets(&self) -> Result<OffsetSnapshot, ErrorCode> {
        self.stored.borrow().ok_or(UNLOADED)?;
        self.partition.offsets(self.leader_epoch).or(Err(UNLOADED))
    }

    pub fn is_current(&self) -> bool {
        self.offsets().is_ok()
    }

    /// Installs the loaded state, or drops the state.
    pub fn set_records(&self, records: Option<SharePartition>) {
        if records.is_none() {
            self.stored.send_replace(None);
        }
        lock(&self.state).records = records;
        self.wake_fetches();
    }

    /// Reads the state and its version. Returns `None` unless it is loaded.
    pub fn read<T>(&self, read: impl FnOnce(&SharePartition) -> T) -> Option<(T, u64)> {
        let state = lock(&self.state);
        state.records.as_ref().map(|records| (read(records), state.version))
    }

    /// Changes the state, and returns the version that includes the change.
    pub fn change<T>(&self, change: impl FnOnce(&mut SharePartition) -> T) -> Option<(T, u64)> {
        let mut state = lock(&self.state);
        let records = state.records.as_mut()?;
        let (result, ranges) = (change(records), records.range_count());
        state.memory.set(empty_state_bytes(&self.group_id) + ranges * RANGE_BYTES);
        state.version += 1;
        let version = state.version;
        state.changed_version = version;
        drop(state);
        self.changed.notify_one();
        Some((result, version))
    }

    /// Repeats the last write, which stores nothing, but fails after a reset. Returns the version
    /// to wait for.
    pub fn check_for_reset(&self) -> u64 {
        let mut state = lock(&self.state);
        state.version += 1;
        self.changed.notify_one();
        state.version
    }

    pub fn changed_version(&self) -> u64 {
        lock(&self.state).changed_version
    }

    /// Waits until the coordinator has stored a version. The writer's timeout bounds the wait.
    pub async fn await_stored(&self, version: u64) -> Result<(), ErrorCode> {
        let mut stored = self.stored.subscribe();
        let outcome = stored.wait_for(|stored| stored.is_none_or(|it| it >= version)).await;
        outcome.ok().and_then(|stored| *stored).map(drop).ok_or(UNLOADED)
    }

    /// Registers a session's fetch for the next [`LedPartition::wake_fetches`], or unregisters it.
    pub fn set_waiter(&self, session: u64, wait: Option<&Arc<FetchWait>>) {
        let waiters = &mut lock(&self.state).waiters;
        match wait {
            Some(wait) => waiters.insert(session, Arc::clone(wait)),
            None => waiters.remove(&session),
        };
    }

    /// Makes the waiting fetches read again, because records may have become available.
    pub fn wake_fetches(&self) {
        let waiters = mem::take(&mut lock(&self.state).waiters);
        waiters.values().for_each(|wait| wait.interrupt());
    }
}
