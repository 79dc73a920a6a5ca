//! The table of a data directory's logs, and the callbacks that wait for their checkpoints.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use tidelog_types::{Offset, TopicIdPartition};

use crate::{
    shared::log::LogInner,
    sync::{AtomicBool, lock},
};

/// The logs of one data directory.
#[derive(Debug)]
pub(crate) struct LogTable {
    logs: Mutex<BTreeMap<TopicIdPartition, Arc<LogInner>>>,
    /// The removed partitions, each with the last sequence that belongs to the removed log.
    pub(crate) removal_entries: Mutex<BTreeMap<TopicIdPartition, u64>>,
    /// Whether recovery has lost frames of unknown partitions, so that a new log is suspect.
    pub(crate) has_lost_frames: AtomicBool,
    /// Not among the spill thread's requests, because a new one ends the pacing within a step.
    log_start_waits: Mutex<Vec<LogStartWait>>,
}

/// A callback that waits for a log start offset to become durable.
pub(crate) struct LogStartWait {
    pub(crate) log: Arc<LogInner>,
    pub(crate) to: Offset,
    pub(crate) done: Box<dyn FnOnce() + Send>,
}

impl std::fmt::Debug for LogStartWait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogStartWait").field("log", &self.log).field("to", &self.to).finish()
    }
}

impl LogTable {
    pub(crate) fn new(
        logs: Vec<Arc<LogInner>>,
        removal_entries: BTreeMap<TopicIdPartition, u64>,
        has_lost_frames: bool,
    ) -> LogTable {
        LogTable {
            logs: Mutex::new(logs.into_iter().map(|log| (log.id, log)).collect()),
            removal_entries: Mutex::new(removal_entries),
            has_lost_frames: AtomicBool::new(has_lost_frames),
            log_start_waits: Mutex::default(),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<TopicIdPartition, Arc<LogInner>>> {
        lock(&self.logs)
    }

    /// Returns a copy of the list of logs, so that the caller does not hold the map's lock.
    pub(crate) fn all(&self) -> Vec<Arc<LogInner>> {
        self.lock().values().cloned().collect()
    }

    /// Calls `done` once a checkpoint has made the log start offset `to` durable.
    pub(crate) fn wait_for_log_start(
        &self,
        log: &Arc<LogInner>,
        to: Offset,
        done: Box<dyn FnOnce() + Send>,
    ) {
        lock(&self.log_start_waits).push(LogStartWait { log: Arc::clone(log), to, done });
    }

    /// Takes the waits that are complete, because the checkpoint covers their offset or their log
    /// was removed.
    pub(crate) fn finished_log_start_waits(&self) -> Vec<LogStartWait> {
        let mut waits = lock(&self.log_start_waits);
        waits
            .extract_if(.., |wait| {
                wait.log.is_removed() || wait.log.state().entry.log_start >= wait.to
            })
            .collect()
    }

    pub(crate) fn has_log_start_waits(&self) -> bool {
        !lock(&self.log_start_waits).is_empty()
    }
}
