//! The transactions of one partition, which determine what `read_committed` consumers see.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
};

use tidelog_types::{
    BatchHeader, Offset, ProducerId,
    transaction_messages::{
        AbortFile, AbortedTransaction, EndTxnMarker, OpenTransaction, ProducerIdAndEpoch,
        TransactionResult,
    },
};

/// The open, recently ended and aborted transactions of one partition.
///
/// Invariant: it equals the result of replaying the partition's batches in order, minus the ended
/// transactions whose markers are committed, the aborts whose markers are deleted, and a mirror's
/// open transactions whose records are all deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Transactions {
    open: BTreeMap<ProducerId, OpenTransaction>,
    /// The first offsets of `open`, in order.
    first_offsets: BTreeSet<Offset>,
    /// The transactions whose markers may be above the high watermark. First offsets and marker
    /// offsets both increase: a transaction that lies within another one holds back no reader.
    ended: VecDeque<EndedTransaction>,
    /// The files with the older aborted transactions, in the order of their markers.
    abort_files: VecDeque<AbortFile>,
    /// The aborted transactions that are in no file yet, in the order of their markers.
    aborts: VecDeque<AbortedTransaction>,
    /// The offset after the last transactional batch or marker, or zero if there was none.
    end_offset: Offset,
    /// These records may belong to a transaction whose marker was not replayed. Not stored in
    /// snapshots, because recovery detects it again.
    unknown: Option<Range<Offset>>,
}

/// A transaction with a marker. A new leader may still lack the marker, unless it is committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EndedTransaction {
    pub(crate) first_offset: Offset,
    pub(crate) marker_offset: Offset,
}

/// The records that one `read_committed` fetch may return.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StableRange {
    /// The offset at which the fetch must stop.
    pub end_offset: Offset,
    /// The aborted transactions that overlap the range, in the order of their markers.
    pub aborts: Vec<AbortedTransaction>,
    /// The files that hold more of them.
    pub abort_files: Vec<AbortFile>,
}

impl Transactions {
    /// Builds the state from snapshot fields. Returns `None` if they violate an invariant.
    pub(crate) fn from_parts(
        end_offset: Offset,
        open: &[OpenTransaction],
        ended: Vec<EndedTransaction>,
        aborts: Vec<AbortedTransaction>,
        abort_files: Vec<AbortFile>,
    ) -> Option<Transactions> {
        let state = Transactions {
            open: open.iter().map(|open| (open.producer.id, *open)).collect(),
            first_offsets: open.iter().map(|open| open.first_offset).collect(),
            ended: ended.into(),
            abort_files: abort_files.into(),
            aborts: aborts.into(),
            end_offset,
            unknown: None,
        };
        let is_in_log = |first, last| Offset::ZERO <= first && first <= last && last < end_offset;
        let is_valid = end_offset > Offset::ZERO
            && state.open.len() == open.len()
            && state.first_offsets.len() == open.len()
            && state.first_offsets.iter().all(|first| is_in_log(*first, *first))
            && state.ended().all(|it| is_in_log(it.first_offset, it.marker_offset))
            && state.ended().is_sorted_by_key(|it| it.first_offset)
            && state.ended().is_sorted_by_key(|it| it.marker_offset)
            && state.aborts().all(|it| is_in_log(it.first_offset, it.marker_offset))
            && state.abort_files().all(|it| is_in_log(it.first_offset, it.first_marker))
            && state.abort_files().all(|it| is_in_log(it.first_marker, it.last_marker))
            && (state.abort_files().flat_map(|it| [it.first_marker, it.last_marker]))
                .chain(state.aborts().map(|it| it.marker_offset))
                .is_sorted();
        is_valid.then_some(state)
    }

    /// Updates the state with a batch that has been assigned offsets. `marker` is the batch's
    /// control record, if it has one.
    pub fn replay(&mut self, batch: &BatchHeader, marker: Option<EndTxnMarker>) {
        if !batch.is_transactional() || batch.producer_id.0 < 0 {
            return;
        }
        assert!(
            batch.base_offset >= self.end_offset,
            "the batch at offset {} was replayed out of order, after offset {}",
            batch.base_offset,
            self.end_offset
        );
        self.end_offset = batch.next_offset();
        if let Some(marker) = marker {
            self.end(batch.producer_id, batch.base_offset, marker.result);
        } else if !batch.is_control() {
            let producer =
                ProducerIdAndEpoch { id: batch.producer_id, epoch: batch.producer_epoch };
            let new = OpenTransaction { producer, first_offset: batch.base_offset };
            let open = self.open.entry(producer.id).or_insert(new);
            open.producer = producer;
            self.first_offsets.insert(open.first_offset);
        }
    }

    /// Returns the first offset of the oldest transaction without a committed marker, or the high
    /// watermark if that is lower.
    #[must_use]
    pub fn last_stable_offset(&self, high_watermark: Offset) -> Offset {
        let committed = self.ended.partition_point(|ended| ended.marker_offset < high_watermark);
        let ended = self.ended.get(committed).map(|ended| ended.first_offset);
        let open = self.first_offsets.first().copied();
        ended.into_iter().chain(open).fold(high_watermark, Offset::min)
    }

    /// Lists the aborts that overlap `from..end_offset`, which must be below the last stable
    /// offset. The range is shortened so that at most `aborts_max` of them end within it, or
    /// those of one file.
    #[must_use]
    pub fn stable_range(&self, from: Offset, end_offset: Offset, aborts_max: usize) -> StableRange {
        assert!(aborts_max > 0, "the limit of aborted transactions per fetch is 0");
        let mut range = StableRange { end_offset, ..StableRange::default() };
        if from >= end_offset {
            return range;
        }
        let first = self.aborts.partition_point(|abort| abort.marker_offset < from);
        if let Some(last) = self.aborts.get(first + aborts_max - 1) {
            range.end_offset = end_offset.min(last.marker_offset.plus(1));
        }
        let first_file = self.abort_files.partition_point(|file| file.last_marker < from);
        if let Some(file) = self.abort_files.get(first_file) {
            range.end_offset = range.end_offset.min(file.last_marker.plus(1));
            let (files, offsets) = (self.abort_files.range(first_file..), from..range.end_offset);
            range.abort_files.extend(files.filter(|file| file.overlaps(&offsets)));
        }
        for abort in self.aborts.range(first..) {
            if abort.first_offset < range.end_offset {
                range.aborts.push(*abort);
            }
            if abort.last_stable_offset >= range.end_offset {
                break;
            }
        }
        range
    }

    /// Returns whether the producer's record at this offset is aborted, or a file may say so.
    pub(crate) fn may_be_aborted(&self, producer_id: ProducerId, offset: Offset) -> bool {
        let StableRange { aborts, abort_files, .. } = self.stable_range(offset, offset.plus(1), 1);
        aborts.iter().any(|abort| abort.producer_id == producer_id) || !abort_files.is_empty()
    }

    /// Returns whether the transactions of all records from this offset on are known.
    #[must_use]
    pub fn is_known_from(&self, offset: Offset) -> bool {
        self.unknown.as_ref().is_none_or(|unknown| offset >= unknown.end)
    }

    /// Returns how far a fetch from `from` may read, at most up to `upper`, before it reaches a
    /// record whose outcome is unknown. Returns `None` if it starts at such a record.
    pub(crate) fn known_end(&self, from: Offset, upper: Offset) -> Option<Offset> {
        match self.unknown.as_ref().filter(|unknown| from < unknown.end) {
            Some(unknown) => (from < unknown.start).then(|| upper.min(unknown.start)),
            None => Some(upper),
        }
    }

    /// Returns whether the transactions of all records are known.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.unknown.is_none()
    }

    /// Returns the producer's open transaction.
    #[must_use]
    pub fn open_of(&self, producer_id: ProducerId) -> Option<OpenTransaction> {
        self.open.get(&producer_id).copied()
    }

    /// Returns the open transactions, by producer id.
    pub fn open(&self) -> impl ExactSizeIterator<Item = OpenTransaction> {
        self.open.values().copied()
    }

    /// Returns the aborted transactions that are in memory, in the order of their markers.
    pub fn aborts(&self) -> impl ExactSizeIterator<Item = AbortedTransaction> {
        self.aborts.iter().copied()
    }

    /// Returns the files with the older aborted transactions, in the order of their markers.
    pub fn abort_files(&self) -> impl ExactSizeIterator<Item = AbortFile> {
        self.abort_files.iter().copied()
    }

    /// Returns the oldest `count` aborts in memory, if all their markers are below `below`.
    #[must_use]
    pub fn oldest_aborts(&self, count: usize, below: Offset) -> Option<Vec<AbortedTransaction>> {
        assert!(count > 0, "an aborted transaction index file would be empty");
        let last = self.aborts.get(count - 1)?;
        (last.marker_offset < below).then(|| self.aborts().take(count).collect())
    }

    /// Replaces the oldest aborts with their file. Does nothing if a truncation has changed them
    /// since [`Transactions::oldest_aborts`].
    pub(crate) fn on_aborts_stored(&mut self, stored: &[AbortedTransaction]) {
        if self.aborts.iter().take(stored.len()).eq(stored) {
            self.aborts.drain(..stored.len());
            // Free the memory of a burst, but not once for each of its files.
            if self.aborts.len() < stored.len() {
                self.aborts.shrink_to_fit();
            }
            self.abort_files.push_back(AbortFile::of(stored));
        }
    }

    /// Removes the aborts whose markers are below the new log start offset. That offset must be
    /// durable, or a snapshot could lack aborts whose records return after a crash. Open
    /// transactions stay, even if all their records are deleted.
    pub fn truncate_from_start(&mut self, log_start_offset: Offset) {
        let deleted = self.abort_files.partition_point(|file| file.last_marker < log_start_offset);
        self.abort_files.drain(..deleted);
        let deleted = self.aborts.partition_point(|abort| abort.marker_offset < log_start_offset);
        self.aborts.drain(..deleted);
        self.unknown.take_if(|unknown| unknown.end <= log_start_offset);
    }

    /// Returns only the open transactions that have begun below this offset. `last_marker` is the
    /// newest marker that the producer state has there.
    pub(crate) fn open_below(&self, offset: Offset, last_marker: Option<Offset>) -> Transactions {
        let mut open = self.open.clone();
        open.retain(|_, open| open.first_offset < offset);
        let first_offsets = BTreeSet::from_iter(open.values().map(|open| open.first_offset));
        let last_offset = first_offsets.last().copied().max(last_marker);
        let end_offset = last_offset.map_or(Offset::ZERO, |last| last.plus(1));
        Transactions { open, first_offsets, end_offset, ..Transactions::default() }
    }

    /// Removes all open transactions, after their markers may have been deleted unseen. Any that
    /// still has records is opened again when those are replayed.
    pub fn clear_open(&mut self) {
        self.open.clear();
        self.first_offsets.clear();
    }

    /// Removes the ended transactions whose markers are below the high watermark.
    pub(crate) fn on_high_watermark(&mut self, high_watermark: Offset) {
        while self.ended.pop_front_if(|ended| ended.marker_offset < high_watermark).is_some() {}
    }

    /// Records that a replay skips these unreadable offsets. They may have ended the open
    /// transactions with either outcome, and may hold aborted records that become readable again.
    pub(crate) fn mark_batches_lost(&mut self, lost: Range<Offset>) {
        let start = self.first_offsets.first().copied().unwrap_or(lost.start);
        self.unknown.get_or_insert(start..lost.end).end = lost.end;
    }

    /// Withdraws the assumption of [`Transactions::end_replay`] that these offsets have none.
    pub(crate) fn mark_unknown(&mut self, offsets: Range<Offset>) {
        self.unknown.get_or_insert(offsets);
    }

    /// Ends a replay. If it has found no transaction at all, the lost batches are assumed to have
    /// none either: `read_committed` is the default of many clients that never see one.
    pub(crate) fn end_replay(&mut self) {
        if self.end_offset == Offset::ZERO {
            self.unknown = None;
        }
    }

    /// Discards the state, which must then be rebuilt from the log.
    pub(crate) fn invalidate(&mut self) {
        let unknown = Some(Offset::ZERO..Offset(i64::MAX));
        *self = Transactions { unknown, ..Transactions::default() };
    }

    /// Forgets the open transactions of the selected producers. Returns whether there were any.
    pub(crate) fn forget_open(&mut self, selects: impl Fn(ProducerId) -> bool) -> bool {
        let before = self.open.len();
        self.open
            .retain(|id, open| !(selects(*id) && self.first_offsets.remove(&open.first_offset)));
        self.open.len() < before
    }

    /// Returns whether a truncation to this offset removes batches that the state reflects.
    pub(crate) fn extends_beyond(&self, offset: Offset) -> bool {
        self.end_offset > offset || !self.is_known_from(offset)
    }

    pub(crate) fn end_offset(&self) -> Offset {
        self.end_offset
    }

    pub(crate) fn ended(&self) -> impl ExactSizeIterator<Item = EndedTransaction> {
        self.ended.iter().copied()
    }

    /// Ends the producer's open transaction. It has none if the marker is a repetition, or if the
    /// producer added this partition and wrote nothing to it.
    fn end(&mut self, producer_id: ProducerId, marker_offset: Offset, result: TransactionResult) {
        let Some(OpenTransaction { first_offset, .. }) = self.open.remove(&producer_id) else {
            return;
        };
        assert!(
            self.first_offsets.remove(&first_offset),
            "the open transaction at offset {first_offset} is missing from the index"
        );
        while self.ended.pop_back_if(|ended| ended.first_offset > first_offset).is_some() {}
        self.ended.push_back(EndedTransaction { first_offset, marker_offset });
        if result == TransactionResult::Abort {
            let last_stable_offset = self.first_offsets.first().copied().unwrap_or(self.end_offset);
            self.aborts.push_back(AbortedTransaction {
                producer_id,
                first_offset,
                marker_offset,
                last_stable_offset,
            });
        }
    }
}
