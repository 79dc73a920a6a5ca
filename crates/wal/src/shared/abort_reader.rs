//! Reads a partition's files of aborted transactions, and rebuilds those that are lost.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use tidelog_journal::{env::FileSystem, error::DiskError};
use tidelog_types::{
    Offset,
    transaction_messages::{AbortFile, AbortedTransaction, EndTxnMarker, TransactionResult},
};

use crate::{
    common::{config::WalConfig, error::ReadError, fs_ops::read_file, paths::partition_dir},
    files::segment::SegmentReader,
    formats::{
        abort_files::{RebuiltAbortFile, abort, decode, path},
        batches::batches_in,
    },
    shared::{log::LogInner, mailbox::Sender, requests::SpillRequests},
};

/// The number of bytes that a rebuild reads at a time.
const SCAN_BYTES: usize = 1 << 20;

/// Reads the files of aborted transactions for the readers and the cleaner.
#[derive(Debug)]
pub(crate) struct AbortReader {
    pub(crate) config: Arc<WalConfig>,
    pub(crate) fs: Arc<dyn FileSystem>,
    /// The spill thread writes a rebuilt file.
    pub(crate) spill: Sender<SpillRequests>,
}

impl AbortReader {
    /// Returns the transactions in `files` that overlap `offsets`. Blocks on the disk.
    ///
    /// A rebuilt file lacks the transactions whose batches retention or compaction has removed. So
    /// read the batches afterwards, or check that they are still in the log.
    ///
    /// # Errors
    /// If a file is lost and the log cannot be read either.
    pub(crate) fn read(
        &self,
        log: &LogInner,
        files: &[AbortFile],
        offsets: &Range<Offset>,
    ) -> Result<Vec<AbortedTransaction>, ReadError> {
        let mut found = Vec::new();
        for file in files.iter().filter(|file| file.overlaps(offsets)) {
            let aborts = self.read_or_rebuild(log, *file)?;
            found.extend(aborts.iter().filter(|abort| abort.overlaps(offsets)));
        }
        Ok(found)
    }

    fn read_or_rebuild(
        &self,
        log: &LogInner,
        file: AbortFile,
    ) -> Result<Arc<[AbortedTransaction]>, ReadError> {
        let (truncation_count, is_in_segments) = {
            let state = log.state();
            if let Some(rebuilt) = state.rebuilt_abort_file.as_ref().filter(|it| it.file == file) {
                return Ok(Arc::clone(&rebuilt.aborts));
            }
            (state.truncation_count, file.last_marker < state.spilled_end)
        };
        let path = path(&partition_dir(&self.config, log.id), file);
        match read_file(&*self.fs, &path) {
            Err(DiskError::TooManyOpenFiles { .. }) => return Err(ReadError::TooManyOpenFiles),
            read => {
                if let Some(aborts) = read.ok().flatten().and_then(|bytes| decode(&bytes, file)) {
                    return Ok(aborts);
                }
            }
        }
        // Markers leave the segments only in a truncation. The caller's retry gets the new files.
        let reader = log.reader().filter(|_| is_in_segments).ok_or(ReadError::Busy)?;
        let aborts: Arc<[AbortedTransaction]> = scan(&reader, file)?.into();
        let mut state = log.state();
        if state.truncation_count != truncation_count {
            return Err(ReadError::Busy);
        }
        if file.last_marker >= state.log_start {
            let rebuilt = RebuiltAbortFile { file, aborts: Arc::clone(&aborts) };
            state.rebuilt_abort_file = Some(Box::new(rebuilt));
            drop(state);
            self.spill.request_spill_of(log);
            tracing::warn!(
                path = %path.display(),
                "a file of aborted transactions was missing or damaged: rebuilt it from the log"
            );
        }
        Ok(aborts)
    }
}

/// Finds a file's transactions in the segments. Omits those that have no batch left.
fn scan(reader: &SegmentReader, file: AbortFile) -> Result<Vec<AbortedTransaction>, ReadError> {
    let (mut next, end) = (file.first_offset.max(reader.start_offset()), file.last_marker.plus(1));
    let (mut first_offsets, mut aborts) = (BTreeMap::new(), Vec::new());
    while next < end {
        let chunks = match reader.read(next, end, SCAN_BYTES, true) {
            // The log start offset or the end has moved during the scan.
            Err(ReadError::OffsetOutOfRange { .. }) => return Err(ReadError::Busy),
            read => read?,
        };
        if chunks.is_empty() {
            return Err(ReadError::Damaged { range: next..end });
        }
        for batch in chunks.iter().flat_map(batches_in) {
            let header = batch.batch_header();
            let (producer_id, offset) = (header.producer_id, header.base_offset);
            next = header.next_offset();
            if let Some(marker) = EndTxnMarker::in_batch(&batch) {
                let is_listed =
                    marker.result == TransactionResult::Abort && offset >= file.first_marker;
                let first_offset = first_offsets.remove(&producer_id).filter(|_| is_listed);
                aborts.extend(first_offset.map(|first| abort(producer_id, first, offset)));
            } else if header.is_transactional() && !header.is_control() {
                first_offsets.entry(producer_id).or_insert(offset);
            }
        }
    }
    Ok(aborts)
}
