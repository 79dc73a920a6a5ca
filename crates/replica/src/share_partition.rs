//! The records of one partition that a share group has in flight (KIP-932).
//!
//! Only unfinished records are kept, as ranges of offsets. Every other offset below the end offset
//! is finished. Batches matter only while records are acquired, so ranges can't overlap.

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, ops::Range, time::Duration};

use tidelog_types::{
    Offset,
    share_messages::{
        AcknowledgeType, Acknowledgement, AcquiredRecords, DeliveryState, StateBatch,
    },
};

/// The factor by which each of a record's last deliveries is smaller than the one before.
const REDELIVERY_DIVISOR: i64 = 16;

/// One share group's progress in one partition, on the partition's leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharePartition {
    /// The unfinished records, by first offset.
    in_flight: BTreeMap<Offset, InFlightRange>,
    /// The first offset that has never been delivered or skipped.
    end_offset: Offset,
    log_start_offset: Offset,
    exhausted_records: u64,
}

/// The settings of a share group that its partitions apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareLimits {
    /// `share.delivery.count.limit`
    pub deliveries_max: i16,
    /// `share.partition.max.record.locks`
    pub in_flight_max: i64,
    /// Whether a record that is given up must first be written to a dead-letter topic.
    pub has_dead_letters: bool,
}

/// A share session's exclusive right to acknowledge records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordLock {
    /// Identifies the session.
    pub session: u64,
    /// When the lock expires.
    pub until: Duration,
}

/// What a ShareFetch response may still take, from all its partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordBudget {
    /// The number of records. The response is full at 0 or less.
    pub records: i64,
    /// Whether that number also holds within a batch (`record_limit` mode, KIP-1206).
    pub is_strict: bool,
    /// Whether the response already has records.
    pub is_used: bool,
}

/// A record batch that was read from the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogBatch {
    /// The offsets that the batch spans.
    pub offsets: Range<Offset>,
    /// False for markers, and for aborted records that the group must not see.
    pub is_deliverable: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct InFlightRange {
    end: Offset,
    state: RecordState,
    /// The deliveries that have ended. A current lock is not counted.
    deliveries: i16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecordState {
    Available,
    Acquired(RecordLock),
    Archiving,
}

impl SharePartition {
    /// Restores the state from a well-formed snapshot.
    #[must_use]
    pub fn new(start_offset: Offset, batches: &[StateBatch]) -> SharePartition {
        let unfinished = batches.iter().filter_map(|batch| {
            let state = match batch.state {
                DeliveryState::Available => RecordState::Available,
                DeliveryState::Archiving => RecordState::Archiving,
                DeliveryState::Finished => return None,
            };
            let (end, deliveries) = (batch.last_offset.plus(1), batch.delivery_count);
            Some((batch.first_offset, InFlightRange { end, state, deliveries }))
        });
        let end_offset = batches.last().map_or(start_offset, |last| last.last_offset.plus(1));
        assert!(
            start_offset <= end_offset,
            "share partition start offset {start_offset} exceeds its end offset {end_offset}"
        );
        SharePartition {
            in_flight: unfinished.collect(),
            end_offset,
            log_start_offset: Offset(0),
            exhausted_records: 0,
        }
    }

    /// Returns the start offset and the batches to store. Locked records are stored as available.
    #[must_use]
    pub fn snapshot(&self) -> (Offset, Vec<StateBatch>) {
        let mut batches: Vec<StateBatch> = Vec::new();
        let mut push = |first_offset: Offset, end: Offset, state, delivery_count| {
            assert!(
                first_offset <= end,
                "a share partition's offset ranges overlap: {first_offset} is beyond {end}"
            );
            let last_offset = end.plus(-1);
            match batches.last_mut() {
                _ if first_offset == end => {}
                Some(last) if (last.state, last.delivery_count) == (state, delivery_count) => {
                    last.last_offset = last_offset;
                }
                _ => batches.push(StateBatch { first_offset, last_offset, state, delivery_count }),
            }
        };
        let start_offset = self.in_flight.keys().next().copied().unwrap_or(self.end_offset);
        let mut next = start_offset;
        for (first, range) in &self.in_flight {
            let state = match range.state {
                RecordState::Available | RecordState::Acquired(_) => DeliveryState::Available,
                RecordState::Archiving => DeliveryState::Archiving,
            };
            push(next, *first, DeliveryState::Finished, 0);
            push(*first, range.end, state, range.deliveries);
            next = range.end;
        }
        push(next, self.end_offset, DeliveryState::Finished, 0);
        (start_offset, batches)
    }

    /// Returns the number of ranges, which determines the memory in use.
    #[must_use]
    pub fn range_count(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns how many records have reached their delivery limit since the load.
    #[must_use]
    pub fn exhausted_records(&self) -> u64 {
        self.exhausted_records
    }

    /// Forgets the offsets that the log no longer has, because new records will get them. Returns
    /// whether there were any.
    pub fn truncate(&mut self, log_end_offset: Offset) -> bool {
        let lost = log_end_offset..self.end_offset;
        self.end_offset = self.end_offset.min(log_end_offset);
        self.update(lost.clone(), |_| true, |_, _| None);
        !lost.is_empty()
    }

    /// Returns the offset at which to read the log, or `None` if no record can be acquired.
    #[must_use]
    pub fn fetch_offset(&self, limits: ShareLimits) -> Option<Offset> {
        let available = self.in_flight.iter().find(|(_, it)| it.state == RecordState::Available);
        available.map(|(first, _)| *first).or((self.room(limits) > 0).then_some(self.end_offset))
    }

    /// Locks records of the batches that a read at `from` has returned. Offsets that no deliverable
    /// batch covers are finished.
    pub fn acquire(
        &mut self,
        mut from: Offset,
        batches: &[LogBatch],
        lock: RecordLock,
        limits: ShareLimits,
        budget: &mut RecordBudget,
    ) -> Vec<AcquiredRecords> {
        assert!(
            from <= self.end_offset,
            "share fetch offset {from} exceeds the share partition's end offset {}",
            self.end_offset
        );
        let (mut acquired, mut room) = (Vec::new(), self.room(limits));
        for LogBatch { offsets, is_deliverable } in batches {
            if budget.records <= 0 || from > self.end_offset {
                break;
            }
            self.skip(from..if *is_deliverable { offsets.start } else { offsets.end });
            if !self.acquire_again(offsets.clone(), lock, limits, budget, &mut acquired) {
                break;
            }
            let first = self.end_offset;
            let count = budget.take((offsets.end.0 - first.0).min(room));
            if count > 0 {
                (self.end_offset, room) = (first.plus(count), room - count);
                self.lock(first..self.end_offset, 0, lock, &mut acquired);
            }
            from = offsets.end;
        }
        acquired
    }

    /// Applies an acknowledgement to the records that the session holds. Returns false if it names
    /// others too, except for gaps and for records that retention has deleted.
    pub fn acknowledge(
        &mut self,
        acknowledgement: &Acknowledgement,
        lock: RecordLock,
        limits: ShareLimits,
    ) -> bool {
        let Acknowledgement { offsets, kind } = acknowledgement;
        let offsets = offsets.start.max(self.log_start_offset)..offsets.end;
        let (mut missing, mut exhausted) = (offsets.end.0 - offsets.start.0, 0);
        let is_held =
            |it| matches!(it, RecordState::Acquired(held) if held.session == lock.session);
        self.update(offsets, is_held, |first, range| {
            missing -= range.end.0 - first.0;
            match kind {
                AcknowledgeType::Gap | AcknowledgeType::Accept => None,
                AcknowledgeType::Release => {
                    exhausted += range.in_last_delivery(first, limits);
                    range.after_delivery(false, limits)
                }
                AcknowledgeType::Reject => range.after_delivery(true, limits),
                AcknowledgeType::Renew => {
                    Some(InFlightRange { state: RecordState::Acquired(lock), ..range })
                }
            }
        });
        self.exhausted_records += exhausted;
        missing <= 0 || *kind == AcknowledgeType::Gap
    }

    /// Ends the selected locks, counts their deliveries, and returns the number of records.
    pub fn release(&mut self, selects: impl Fn(RecordLock) -> bool, limits: ShareLimits) -> u64 {
        let (mut records, mut exhausted) = (0, 0);
        let is_selected = |state| matches!(state, RecordState::Acquired(lock) if selects(lock));
        self.update(Offset(0)..self.end_offset, is_selected, |first, range| {
            records += range.end.0.abs_diff(first.0);
            exhausted += range.in_last_delivery(first, limits);
            range.after_delivery(false, limits)
        });
        self.exhausted_records += exhausted;
        records
    }

    /// Returns the current locks.
    pub fn locks(&self) -> impl Iterator<Item = RecordLock> {
        self.in_flight.values().filter_map(|range| match range.state {
            RecordState::Acquired(lock) => Some(lock),
            RecordState::Available | RecordState::Archiving => None,
        })
    }

    /// Finishes the records that retention has deleted. Pending dead letters stay pending.
    pub fn advance_log_start(&mut self, log_start_offset: Offset) {
        if log_start_offset > self.log_start_offset {
            self.log_start_offset = log_start_offset;
            self.end_offset = self.end_offset.max(log_start_offset);
            self.update(
                Offset(0)..log_start_offset,
                |it| it != RecordState::Archiving,
                |_, _| None,
            );
        }
    }

    /// Returns the offset and delivery count of each record that awaits its dead letter.
    pub fn archiving(&self) -> impl Iterator<Item = (Offset, i16)> {
        let ranges = self.in_flight.iter().filter(|(_, it)| it.state == RecordState::Archiving);
        ranges.flat_map(|(first, it)| (first.0..it.end.0).map(|at| (Offset(at), it.deliveries)))
    }

    /// Finishes a record whose dead letter is written.
    pub fn archive(&mut self, offset: Offset) {
        self.update(offset..offset.plus(1), |state| state == RecordState::Archiving, |_, _| None);
    }

    /// Returns how many new records may still be delivered.
    fn room(&self, limits: ShareLimits) -> i64 {
        let in_flight: i64 = self.in_flight.iter().map(|(first, it)| it.end.0 - first.0).sum();
        limits.in_flight_max - in_flight
    }

    /// Finishes offsets that have nothing to deliver.
    fn skip(&mut self, offsets: Range<Offset>) {
        self.end_offset = self.end_offset.max(offsets.end);
        self.update(offsets, |state| state == RecordState::Available, |_, _| None);
    }

    /// Locks the available records among `offsets`, and returns whether the response may take more.
    ///
    /// A record's last deliveries get smaller, and the very last has nothing else. So a record that
    /// crashes its consumers doesn't use up the deliveries of its neighbours.
    fn acquire_again(
        &mut self,
        offsets: Range<Offset>,
        lock: RecordLock,
        limits: ShareLimits,
        budget: &mut RecordBudget,
        acquired: &mut Vec<AcquiredRecords>,
    ) -> bool {
        for (first, range) in self.select(offsets, |state| state == RecordState::Available) {
            let later = u32::try_from(limits.deliveries_max - 1 - range.deliveries).unwrap_or(0);
            if later == 0 && budget.is_used {
                return false;
            }
            if later == 0 || range.deliveries >= 2 {
                budget.records = budget.records.min(REDELIVERY_DIVISOR.saturating_pow(later));
                budget.is_strict = true;
            }
            let end = first.plus(budget.take(range.end.0 - first.0));
            if end == first {
                return false;
            }
            self.update(first..end, |_| true, |_, _| None);
            self.lock(first..end, range.deliveries, lock, acquired);
        }
        true
    }

    fn lock(
        &mut self,
        offsets: Range<Offset>,
        deliveries: i16,
        lock: RecordLock,
        acquired: &mut Vec<AcquiredRecords>,
    ) {
        let range =
            InFlightRange { end: offsets.end, state: RecordState::Acquired(lock), deliveries };
        let delivery_count = deliveries.saturating_add(1);
        match acquired.last_mut() {
            Some(last)
                if (last.offsets.end, last.delivery_count) == (offsets.start, delivery_count) =>
            {
                last.offsets.end = offsets.end;
                self.in_flight.insert(last.offsets.start, range);
            }
            _ => {
                let replaced = self.in_flight.insert(offsets.start, range);
                assert_eq!(replaced, None, "a share group's record has two acquisition locks");
                acquired.push(AcquiredRecords { offsets, delivery_count });
            }
        }
    }

    /// Replaces the selected records among `offsets`. They are finished if `change` returns `None`.
    fn update(
        &mut self,
        offsets: Range<Offset>,
        selects: impl Fn(RecordState) -> bool,
        mut change: impl FnMut(Offset, InFlightRange) -> Option<InFlightRange>,
    ) {
        for (first, range) in self.select(offsets, selects) {
            self.split_at(first);
            self.split_at(range.end);
            let replaced = match change(first, range) {
                Some(changed) => self.in_flight.insert(first, changed),
                None => self.in_flight.remove(&first),
            };
            assert_eq!(replaced, Some(range), "a share partition updated the wrong offset range");
        }
    }

    /// Returns the parts of the selected ranges that lie within `offsets`.
    fn select(
        &self,
        Range { start, end }: Range<Offset>,
        selects: impl Fn(RecordState) -> bool,
    ) -> Vec<(Offset, InFlightRange)> {
        let before = self.in_flight.range(..start).next_back();
        let ranges = before.into_iter().chain(self.in_flight.range(start..end.max(start)));
        let clipped = ranges.map(|(first, range)| {
            (start.max(*first), InFlightRange { end: end.min(range.end), ..*range })
        });
        clipped.filter(|(first, range)| *first < range.end && selects(range.state)).collect()
    }

    fn split_at(&mut self, offset: Offset) {
        let before = self.in_flight.range_mut(..offset).next_back();
        if let Some((_, range)) = before.filter(|(_, range)| range.end > offset) {
            let upper = *range;
            range.end = offset;
            self.in_flight.insert(offset, upper);
        }
    }
}

impl InFlightRange {
    /// Returns the number of records if their current delivery is the last, and otherwise 0.
    fn in_last_delivery(self, first: Offset, limits: ShareLimits) -> u64 {
        if self.deliveries >= limits.deliveries_max - 1 { self.end.0.abs_diff(first.0) } else { 0 }
    }

    /// Returns the records' state after a delivery that failed, or `None` if they are finished.
    fn after_delivery(self, is_rejected: bool, limits: ShareLimits) -> Option<InFlightRange> {
        let deliveries = self.deliveries.saturating_add(1);
        let state = match is_rejected || deliveries >= limits.deliveries_max {
            true => limits.has_dead_letters.then_some(RecordState::Archiving)?,
            false => RecordState::Available,
        };
        Some(InFlightRange { state, deliveries, ..self })
    }
}

impl RecordBudget {
    /// Takes up to `wanted` records of the current batch, and returns their number.
    fn take(&mut self, wanted: i64) -> i64 {
        let count = if self.is_strict { wanted.min(self.records) } else { wanted }.max(0);
        self.records -= count;
        self.is_used |= count > 0;
        count
    }
}
