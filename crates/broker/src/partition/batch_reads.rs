//! Reads whole batches into memory, for the parts of the broker that must look at them.

use tidelog_protocol::batch_validation;
use tidelog_replica::StableRange;
use tidelog_types::{BatchHeader, Entry, Offset, transaction_messages::AbortedTransaction};
use tidelog_wal::{ColdReply, ReadError, ReadOutcome};
use tokio::sync::oneshot;

use super::Partition;

impl Partition {
    /// Reads the first batches of a range, and adds those of their aborts to it that are in files.
    /// Each disk read counts against `disk_reads_left`. If none is left, the result is empty.
    pub(crate) async fn read_batches(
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
                Ok(pieces.into_iter().flat_map(batch_validation::split).collect())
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
