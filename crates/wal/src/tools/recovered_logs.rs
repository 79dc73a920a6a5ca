//! Reads the batches that a stopped node would serve after its recovery, without starting threads.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use tidelog_journal::{env::FileSystem, error::DiskError};
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, Entry, Offset, TopicIdPartition};

use crate::{
    common::{config::WalConfig, error::ReadError, metrics::WalMetrics},
    interface::{
        partition_log::{Log, ReadOutcome},
        recovery::{recover, report::Recovered},
        wal_directory,
        wal_shared::WalShared,
    },
};

/// The logs of a recovered data directory, which stays locked.
pub struct RecoveredLogs {
    shared: Arc<WalShared>,
    _directory: Box<dyn Send + Sync>,
}

impl fmt::Debug for RecoveredLogs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dir = &self.shared.config.dir;
        f.debug_struct("RecoveredLogs").field("dir", dir).finish_non_exhaustive()
    }
}

impl RecoveredLogs {
    /// Recovers as a start does. That writes to `fs`, so a caller that must not change the
    /// directory passes a file system that keeps its writes in memory.
    ///
    /// # Errors
    /// As [`Wal::open`](crate::Wal::open).
    pub fn open(
        config: WalConfig,
        fs: Arc<dyn FileSystem>,
        metrics: WalMetrics,
    ) -> Result<(RecoveredLogs, Recovered), DiskError> {
        let config = config.block_aligned();
        let directory = wal_directory::lock_both(&*fs, &config)?;
        let recovery = recover(config, fs, metrics)?;
        let logs = RecoveredLogs { shared: Arc::new(recovery.shared), _directory: directory };
        Ok((logs, recovery.recovered))
    }

    /// Reads about `max_bytes` of whole batches, starting with the one that contains `from`. The
    /// result is empty only at the log end offset. It also reads what is left of a suspect log.
    ///
    /// # Errors
    /// See [`ReadError`]. After [`ReadError::Damaged`], continue at the end of its range.
    pub fn read(
        &self,
        id: TopicIdPartition,
        from: Offset,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        let inner = self.shared.logs.lock().get(&id).cloned().ok_or(ReadError::Closed)?;
        let log = Log::new(Arc::clone(&inner), Arc::clone(&self.shared));
        let (outcome, log_end, next_damage) = {
            let state = inner.state();
            if let Some(range) = state.damage_at(from) {
                return Err(ReadError::Damaged { range });
            }
            let outcome = log.read_locked(&state, from..state.log_end, max_bytes, true)?;
            let next_damage = state.damage_above(from).and_then(|start| state.damage_at(start));
            (outcome, state.log_end, next_damage)
        };
        let entries = match (outcome, inner.reader()) {
            (ReadOutcome::Entries(entries), _) => entries,
            (ReadOutcome::Cold(read), Some(reader)) => {
                let chunks = reader.read(from, read.upper, max_bytes, true)?;
                chunks.into_iter().flat_map(split_batches).collect()
            }
            (ReadOutcome::Cold(_), None) => Vec::new(),
        };
        if entries.is_empty() && from < log_end {
            // A read stops before known damage, which may follow a compaction hole.
            return Err(ReadError::Damaged { range: next_damage.unwrap_or(from..log_end) });
        }
        Ok(entries)
    }
}

/// Splits verified batches.
fn split_batches(mut chunk: Bytes) -> Vec<Entry> {
    let mut entries = Vec::new();
    while let Some(header) = chunk.first_chunk::<BATCH_HEADER_LEN>().copied() {
        let batch = chunk.split_to(BatchHeader::decode(&header).batch_bytes() as usize);
        entries.push(Entry { header, records: batch.slice(BATCH_HEADER_LEN..) });
    }
    entries
}
