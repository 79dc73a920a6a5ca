//! Reads whole batches into memory, for the parts of the broker that must look at them.

use std::time::Duration;

use tidelog_protocol::batch::validation;
use tidelog_replica::StableRange;
use tidelog_types::{BatchHeader, Entry, Offset, transaction_messages::AbortedTransaction};
use tidelog_wal::{ColdReply, ReadError, ReadOutcome};
use tokio::{sync::oneshot, time::timeout};

use super::Partition;

/// How long a read waits for the remote store. The load continues, and serves the retry.
const REMOTE_READ_TIMEOUT: Duration = Duration::from_secs(2);

impl Partition {
    /// Like [`Partition::read_local`], in both tiers. A remote read counts as a disk read, and
    /// replaces the range's aborts with those of its block.
    pub(crate) async fn read_batches(
        &self,
        from: Offset,
        range: &mut StableRange,
        bytes_max: usize,
        disk_reads_left: &mut usize,
    ) -> Result<Vec<Entry>, ReadError> {
        let read = self.read_local(from, range, bytes_max, disk_reads_left).await;
        let is_below = matches!(read, Err(ReadError::OffsetOutOfRange { .. }));
        if !is_below || !(self.log_start_offset()..self.log.log_start_offset()).contains(&from) {
            return read;
        }
        let Some(left) = disk_reads_left.checked_sub(1) else { return Ok(Vec::new()) };
        *disk_reads_left = left;
        let reader = self.remote_reader_for(from).ok_or(ReadError::Busy)?;
        let read = timeout(REMOTE_READ_TIMEOUT, reader.read(from)).await;
        let Ok(Ok(block)) = read else { return Err(ReadError::Busy) }; // the load reports its error
        range.aborts = block.aborts_from(from).collect();
        Ok(block.read(from..range.end_offset, bytes_max, true))
    }

    /// Reads the first batches of a range, and adds those of their aborts to it that are in files.
    /// Each disk read counts against `disk_reads_left`. If none is left, the result is empty.
    pub(crate) async fn read_local(
        &self,
        from: Offset,
        range: &mut StableRange,
        bytes_max: usize,
        disk_reads_left: &mut usize,
    ) -> Result<Vec<Entry>, ReadError> {
        let (log, mut upper) = (self.log(), range.end_offset);
        if from >= upper {
            return Ok(Vec::new());
        }
        if !range.abort_files.is_empty() {
            match log.read_with_aborts(from..upper, bytes_max, true, &range.abort_files)? {
                ReadOutcome::Entries(entries) => return Ok(entries),
                ReadOutcome::Cold(_) if *disk_reads_left == 0 => return Ok(Vec::new()),
                // This read may return the batches as a file range, so they are read again below.
                ReadOutcome::Cold(cold) => {
                    *disk_reads_left -= 1;
                    let read = read_disk(|done| log.send_cold(cold, done)).await?;
                    range.aborts.extend(read.aborts);
                    upper = read.next_offset;
                }
            }
        }
        match log.read(from, upper, bytes_max, true)? {
            ReadOutcome::Entries(entries) => Ok(entries),
            ReadOutcome::Cold(_) if *disk_reads_left == 0 => Ok(Vec::new()),
            ReadOutcome::Cold(cold) => {
                *disk_reads_left -= 1;
                let pieces = read_disk(|done| log.read_cold(cold, done)).await?;
                Ok(pieces.into_iter().flat_map(validation::split).collect())
            }
        }
    }
}

/// Starts a disk read, and waits for its result.
pub(crate) async fn read_disk<T: Send + 'static>(
    start: impl FnOnce(Box<dyn ColdReply<T>>) -> Result<(), ReadError>,
) -> Result<T, ReadError> {
    let (sender, receiver) = oneshot::channel();
    start(Box::new(move |result: Result<T, ReadError>| {
        let _ = sender.send(result); // the caller may have timed out
    }))?;
    receiver.await.unwrap_or(Err(ReadError::Closed))
}

/// Returns whether a batch has records for a consumer that skips these transactions.
pub(crate) fn has_records_to_consume(batch: &BatchHeader, aborts: &[AbortedTransaction]) -> bool {
    let is_in = |abort: &AbortedTransaction| {
        abort.producer_id == batch.producer_id
            && (abort.first_offset..abort.marker_offset).contains(&batch.base_offset)
    };
    batch.records_count > 0 && !batch.is_control() && !aborts.iter().any(is_in)
}
