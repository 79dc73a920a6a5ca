//! Reads the batch headers from which a replica rebuilds its state.

use std::collections::BTreeMap;

use tidelog_types::{BatchHeader, Entry, Offset, transaction_messages::EndTxnMarker};

use crate::{common::error::ReadError, interface::partition_log::Log};

/// The batch headers returned by [`Log::headers_from`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchHeaders {
    /// The headers, in offset order.
    pub headers: Vec<BatchHeader>,
    /// The transaction markers among the batches, by offset. A header doesn't show the outcome.
    pub markers: BTreeMap<Offset, EndTxnMarker>,
    /// The offset below which compaction may have left gaps between batches.
    pub holes_below: Offset,
    /// The end of the last damaged range that was skipped, if any.
    pub damaged_below: Option<Offset>,
}

impl Log {
    /// Returns the headers of all batches from the one that contains `from`, the end offset of the
    /// newest snapshot. Blocks on the disk, so use it only at startup. The bytes read count towards
    /// the next snapshot.
    ///
    /// # Errors
    /// See [`ReadError`]. Damaged batches are not an error: the log skips them, and reports them as
    /// it does for any read.
    pub fn headers_from(&self, from: Offset) -> Result<BatchHeaders, ReadError> {
        let (truncation_count, mut bytes) = (self.truncation_count(), 0);
        let found = self.scan_headers(from, |read| match read {
            Ok(header) => bytes += header.batch_bytes() as u64,
            Err(error) => {
                self.shared.damage.report_read_error(&self.inner, truncation_count, error)
            }
        });
        self.inner.state().bytes_since_snapshot += bytes;
        found
    }

    /// Like [`Log::headers_from`], but changes nothing. A test's checks must not find damage on the
    /// node's behalf.
    ///
    /// # Errors
    /// See [`ReadError`].
    #[cfg(any(test, feature = "test-fs"))]
    pub fn inspect_headers_from(&self, from: Offset) -> Result<BatchHeaders, ReadError> {
        self.scan_headers(from, |_| {})
    }

    /// Calls `on_read` for each batch that it reads from the segments, and for each failed read.
    fn scan_headers(
        &self,
        from: Offset,
        mut on_read: impl FnMut(Result<&BatchHeader, &ReadError>),
    ) -> Result<BatchHeaders, ReadError> {
        let (tail_start, tail, holes_below): (Offset, Vec<_>, Offset) = {
            let state = self.inner.state();
            let from_tail = state.tail.iter().filter(|entry| entry.last >= from);
            let scan = |entry: &Entry| (entry.batch_header(), EndTxnMarker::in_batch(entry));
            let headers = from_tail.map(|entry| scan(&entry.entry)).collect();
            (state.tail.start().unwrap_or(state.log_end), headers, state.holes_below)
        };
        let (mut headers, mut markers, mut damaged_below) = (Vec::new(), BTreeMap::new(), None);
        if from < tail_start
            && let Some(reader) = self.inner.reader()
        {
            for header in reader.headers_from(from) {
                let (header, marker) = match header.inspect_err(|error| on_read(Err(error))) {
                    Err(ReadError::Damaged { range }) => {
                        damaged_below = Some(range.end);
                        continue;
                    }
                    header => header?,
                };
                if header.base_offset >= tail_start {
                    break;
                }
                on_read(Ok(&header));
                headers.push(header);
                markers.extend(marker.map(|marker| (header.base_offset, marker)));
            }
        }
        for (header, marker) in tail {
            headers.push(header);
            markers.extend(marker.map(|marker| (header.base_offset, marker)));
        }
        Ok(BatchHeaders { headers, markers, holes_below, damaged_below })
    }
}
