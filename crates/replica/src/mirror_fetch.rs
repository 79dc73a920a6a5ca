//! Decides whether a source's fetch response continues a mirrored log, and what to append.
//!
//! A mirrored log is never truncated or reset. It skips what the source lacks, as if that had been
//! compacted, and an empty batch stands wherever a replica can't cope with a gap.

use std::ops::Range;

use tidelog_types::{
    BatchHeader, Offset,
    mirror::{Stop, StopCause},
};

/// The longest gap without an empty batch. A segment begins where the previous one ends, and its
/// index has 32-bit relative offsets.
pub const GAP_MAX: i64 = 1 << 30;
/// The most offsets that the empty batch before the source's end covers.
const FILLER_OFFSETS_MAX: i64 = 1024;

/// The end of a mirrored log on its leader.
#[derive(Debug, Clone, Copy)]
pub struct MirroredLog {
    /// The log end offset.
    pub end_offset: Offset,
    /// The last batch, if the source must show that it still has it.
    pub unconfirmed: Option<BatchHeader>,
    /// Whether the leader's epoch has no batch yet.
    pub begins_epoch: bool,
    /// Whether no batch was appended since an election that may have lost records.
    pub follows_loss: bool,
    /// The number of open transactions.
    pub open_transactions: usize,
    /// Whether the topic is compacted.
    pub is_compacted: bool,
}

/// One partition of a source's fetch response.
#[derive(Debug, Clone, Copy)]
pub struct SourceResponse<'a> {
    /// The source's log start offset.
    pub log_start_offset: Offset,
    /// The source's high watermark.
    pub high_watermark: Offset,
    /// The complete batches, with valid and ascending offsets.
    pub batches: &'a [BatchHeader],
    /// Whether several responses in a row were empty, and not due to a size limit. A compacted log
    /// may then end in a gap. Any other is only slow, as it is with tiered storage.
    pub is_exhaustive: bool,
}

/// The reason why a response's batches end early.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unusable {
    /// The next batch can't be stored here.
    Unsupported(StopCause),
    /// The response is damaged, which a retry or another leader may cure.
    Invalid(String),
}

/// What the leader knows about a fetch, besides its log and the response.
#[derive(Debug, Clone)]
pub struct FetchFacts {
    /// The offset that was requested.
    pub fetch_offset: Offset,
    /// What is wrong with the bytes after the response's batches.
    pub unusable: Option<Unusable>,
    /// The partition's stop in the metadata.
    pub stored_stop: Option<Stop>,
    /// Whether the copy has been behind for `delete.retention.ms`.
    pub is_late: bool,
}

/// What the leader does with a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FetchVerdict {
    /// Append to the log.
    Append {
        /// What to append.
        plan: CopyPlan,
        /// The offset below which tombstones or markers may then be missing.
        unverified_below: Option<Offset>,
    },
    /// Discard the response, and report this failure.
    Invalid(String),
    /// Discard the response, and stop at a batch that can't be stored.
    Unsupported(Stop),
    /// Stop, because the source doesn't continue the log.
    Diverged(Stop),
    /// Lift the stored stop.
    Resume,
    /// Fetch from the log end, because only the next batch can lift the stored stop.
    FetchNext,
    /// Fetch again, because the response proves nothing.
    FetchAgain,
    /// Look up whether the source's log ends below this one.
    LookUpOffsets,
}

/// How a response compares with the log.
#[derive(Debug, Clone, PartialEq, Eq)]
enum CopyVerdict {
    /// The source continues the log.
    Continues(CopyPlan),
    /// The source has other records from this offset on.
    Differs(Offset),
    /// The source's high watermark is below the log end. A new leader's may be, for a moment.
    Behind,
    /// The response proves nothing.
    Inconclusive,
}

/// What to append, in the order of the fields.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CopyPlan {
    /// The number of open transactions to abort, at the log end. Their markers may be among the
    /// missed offsets, and their records are all below the source's log start.
    pub aborts: usize,
    /// The offsets of the empty batches.
    pub fillers: Vec<Range<Offset>>,
    /// The index of the first batch to append.
    pub first_new: usize,
    /// The number of offsets that the source has deleted before they were copied.
    pub missed: i64,
    /// Whether compaction at the source has removed records that were not copied.
    pub has_gap: bool,
    /// Whether the source has shown the unconfirmed batch itself.
    pub is_matched: bool,
    /// Whether compaction has removed the unconfirmed batch, so that nothing proves that the source
    /// continues the log.
    pub is_last_gone: bool,
}

impl MirroredLog {
    /// Returns the offset to fetch from, given the source's log start offset as last seen.
    #[must_use]
    pub fn fetch_offset(&self, source_start: Offset) -> Offset {
        let offset = match self.unconfirmed {
            None => self.end_offset,
            Some(last) if last.records_count == 0 => last.base_offset,
            Some(last) => last.last_offset(),
        };
        offset.max(source_start)
    }

    /// Decides about the response to a fetch from [`MirroredLog::fetch_offset`].
    #[must_use]
    pub fn decide(&self, response: &SourceResponse<'_>, facts: FetchFacts) -> FetchVerdict {
        match facts.unusable.filter(|_| self.has_all_of(response)) {
            Some(Unusable::Invalid(reason)) => return FetchVerdict::Invalid(reason),
            Some(Unusable::Unsupported(cause)) => {
                let offset = facts.fetch_offset.max(self.end_offset);
                return FetchVerdict::Unsupported(Stop { cause, offset });
            }
            None => {}
        }
        // A new leader may still have what its predecessor had deleted.
        if facts.fetch_offset > self.fetch_offset(response.log_start_offset) {
            return FetchVerdict::FetchAgain;
        }
        let plan = match self.judge(response) {
            CopyVerdict::Continues(plan) => plan,
            CopyVerdict::Differs(offset) => {
                return FetchVerdict::Diverged(Stop { cause: StopCause::Truncated, offset });
            }
            CopyVerdict::Behind => return FetchVerdict::LookUpOffsets,
            CopyVerdict::Inconclusive => return FetchVerdict::FetchAgain,
        };
        if let Some(stop) = facts.stored_stop {
            return self.review_stop(stop, response, &plan);
        }
        let last_new = response.batches[plan.first_new..].last().map(|it| it.next_offset());
        let last_filler = plan.fillers.last().map(|offsets| offsets.end);
        let end = last_new.or(last_filler).unwrap_or(self.end_offset.plus(plan.aborts as i64));
        let unverified_below = self.unverified_below(response, (&plan, end), facts.is_late);
        FetchVerdict::Append { plan, unverified_below }
    }

    fn has_all_of(&self, response: &SourceResponse<'_>) -> bool {
        response.batches.last().is_none_or(|it| it.next_offset() <= self.end_offset)
    }

    fn judge(&self, response: &SourceResponse<'_>) -> CopyVerdict {
        let first_new = response.batches.partition_point(|it| it.base_offset < self.end_offset);
        let (known, new) = response.batches.split_at(first_new);
        let last = self.unconfirmed.filter(|_| response.log_start_offset < self.end_offset);
        let is_matched = last.is_some_and(|last| known.iter().any(|it| is_same(&last, it)));
        let is_foreign =
            |it: &&BatchHeader| it.records_count > 0 && last.is_none_or(|last| !is_same(&last, it));
        if let Some(foreign) = known.iter().find(is_foreign) {
            return CopyVerdict::Differs(foreign.base_offset);
        }
        if response.high_watermark < self.end_offset {
            return CopyVerdict::Behind;
        }
        let may_end_in_gap = self.is_compacted && response.is_exhaustive;
        if last.is_some() && response.batches.is_empty() && !may_end_in_gap {
            return CopyVerdict::Inconclusive;
        }
        let gone = last.filter(|last| !is_matched && last.records_count > 0);
        if let Some(last) = gone.filter(|_| !self.is_compacted) {
            return CopyVerdict::Differs(last.base_offset);
        }
        let plan = self.plan_gaps(response, known, new);
        CopyVerdict::Continues(CopyPlan {
            first_new,
            is_matched,
            is_last_gone: gone.is_some(),
            ..plan
        })
    }

    /// Judges a stored stop by a response that has led to `plan`.
    fn review_stop(
        &self,
        stop: Stop,
        response: &SourceResponse<'_>,
        plan: &CopyPlan,
    ) -> FetchVerdict {
        let has_next =
            (response.log_start_offset..response.high_watermark).contains(&self.end_offset);
        match stop.cause {
            StopCause::Truncated if !plan.is_matched => FetchVerdict::Diverged(stop),
            StopCause::OldFormat | StopCause::BatchTooLarge
                if self.has_all_of(response) && has_next && !plan.is_last_gone =>
            {
                FetchVerdict::FetchNext
            }
            _ => FetchVerdict::Resume,
        }
    }

    /// Returns the offset below which tombstones or markers may be missing once `plan` has brought
    /// the log to `end`. `is_late` says that the copy has been behind for `delete.retention.ms`.
    fn unverified_below(
        &self,
        response: &SourceResponse<'_>,
        (plan, end): (&CopyPlan, Offset),
        is_late: bool,
    ) -> Option<Offset> {
        // The time at which the copy has last caught up may be that of the lost records.
        if self.is_compacted && self.follows_loss && response.high_watermark > self.end_offset {
            return Some(end.max(response.high_watermark));
        }
        // Only empty responses show a gap at the end, and a source in trouble looks alike.
        let is_gap_doubtful = is_late || response.batches.is_empty();
        (plan.is_last_gone || (plan.has_gap && is_gap_doubtful && self.is_compacted)).then_some(end)
    }

    fn plan_gaps(
        &self,
        response: &SourceResponse<'_>,
        known: &[BatchHeader],
        new: &[BatchHeader],
    ) -> CopyPlan {
        let SourceResponse { log_start_offset: source_start, high_watermark, .. } = *response;
        let ends_in_gap =
            source_start == high_watermark || (self.is_compacted && response.is_exhaustive);
        let target = match (new.first(), known.last()) {
            (Some(first), _) => first.base_offset,
            (None, Some(last)) => last.next_offset(),
            (None, None) if ends_in_gap => high_watermark,
            (None, None) => self.end_offset,
        };
        let gap = (target.0 - self.end_offset.0).max(0);
        let missed = (source_start.0 - self.end_offset.0).clamp(0, gap);
        let aborts = self.open_transactions.min(usize::try_from(missed).unwrap_or(usize::MAX));
        let free = self.end_offset.plus(aborts as i64)..target;

        let last = (new.is_empty() && !free.is_empty())
            .then(|| free.start.max(target.plus(-FILLER_OFFSETS_MAX))..target);
        // A follower takes an epoch's first batch for its start.
        let first = free.start.plus(if self.begins_epoch && aborts == 0 { 0 } else { GAP_MAX });
        let bridge =
            (first.0..last.as_ref().map_or(target, |it| it.start).0).step_by(GAP_MAX as usize);
        let fillers = bridge.map(|at| Offset(at)..Offset(at + 1)).chain(last).collect();
        let has_gap = gap > missed
            || new.iter().any(lacks_records)
            || new.windows(2).any(|pair| pair[0].next_offset() < pair[1].base_offset);
        // Nothing is missed by a copy that begins at the source's log start.
        let missed = if self.end_offset == Offset::ZERO { 0 } else { missed };
        CopyPlan { aborts, fillers, missed, has_gap, ..CopyPlan::default() }
    }
}

/// Returns whether two headers belong to the same batch. Compaction keeps its offsets and its
/// producer, but not its CRC.
fn is_same(ours: &BatchHeader, theirs: &BatchHeader) -> bool {
    let identity = |it: &BatchHeader| {
        (it.base_offset, it.last_offset_delta, it.producer_id, it.producer_epoch, it.base_sequence)
    };
    let is_rewritten = |it: &BatchHeader| lacks_records(it) || it.delete_horizon_ms().is_some();
    identity(ours) == identity(theirs)
        && (ours.crc == theirs.crc || is_rewritten(ours) || is_rewritten(theirs))
}

fn lacks_records(batch: &BatchHeader) -> bool {
    batch.records_count <= batch.last_offset_delta
}

#[cfg(test)]
mod tests {
    use tidelog_types::BATCH_HEADER_LEN;

    use super::*;

    /// A batch of these offsets, with this many records.
    fn batch(offsets: Range<i64>, records_count: i32, crc: u32) -> BatchHeader {
        BatchHeader {
            base_offset: Offset(offsets.start),
            last_offset_delta: (offsets.end - offsets.start - 1) as i32,
            records_count,
            crc,
            ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
        }
    }

    fn log(end: i64) -> MirroredLog {
        MirroredLog {
            end_offset: Offset(end),
            unconfirmed: None,
            begins_epoch: false,
            follows_loss: false,
            open_transactions: 0,
            is_compacted: true,
        }
    }

    fn judge(log: MirroredLog, range: Range<i64>, batches: &[BatchHeader]) -> CopyVerdict {
        log.judge(&response(range, batches))
    }

    fn fillers(ranges: &[(i64, i64)]) -> CopyPlan {
        let fillers = ranges.iter().map(|(start, end)| Offset(*start)..Offset(*end)).collect();
        CopyPlan { fillers, ..CopyPlan::default() }
    }

    #[test]
    fn no_epoch_begins_and_no_log_ends_in_a_gap() {
        let new = |end| MirroredLog { begins_epoch: true, ..log(end) };
        let gap = |ranges| CopyPlan { has_gap: true, ..fillers(ranges) };
        let (far, step) = (3 * GAP_MAX, GAP_MAX);
        let bridge = [(0, 1), (step, step + 1), (2 * step, 2 * step + 1), (far - 1024, far)];
        for (log, range, batches, expected) in [
            (new(10), 0..12, vec![batch(10..12, 2, 0)], fillers(&[])),
            (new(10), 0..10, vec![], fillers(&[])),
            (log(10), 0..22, vec![batch(20..22, 2, 0)], gap(&[])),
            (new(10), 0..22, vec![batch(20..22, 2, 0)], gap(&[(10, 11)])),
            (new(10), 0..22, vec![], gap(&[(10, 22)])),
            (log(10), 0..13, vec![batch(10..13, 2, 0)], gap(&[])),
            (new(0), far..far, vec![], fillers(&bridge)),
            (new(0), 7..9, vec![batch(5..9, 4, 0)], fillers(&[(0, 1)])),
            (MirroredLog { is_compacted: false, ..new(10) }, 0..22, vec![], fillers(&[])),
        ] {
            let case = format!("{log:?} {range:?}");
            assert_eq!(judge(log, range, &batches), CopyVerdict::Continues(expected), "{case}");
        }
    }

    #[test]
    fn open_transactions_abort_in_the_offsets_that_the_source_has_deleted() {
        let log = MirroredLog { open_transactions: 2, begins_epoch: true, ..log(10) };
        for (start, aborts) in [(20, 2), (11, 1), (10, 0)] {
            let plan = CopyPlan { aborts, missed: start - 10, ..CopyPlan::default() };
            let verdict = judge(log, start..30, &[batch(start..start + 1, 1, 0)]);
            assert_eq!(verdict, CopyVerdict::Continues(plan), "from {start}");
        }
    }

    #[test]
    fn the_source_must_still_have_the_last_batch() {
        let compacted = MirroredLog { unconfirmed: Some(batch(8..10, 2, 7)), ..log(10) };
        let plain = MirroredLog { is_compacted: false, ..compacted };
        assert_eq!(plain.fetch_offset(Offset(3)), Offset(9));
        let matched = CopyPlan { is_matched: true, first_new: 1, ..CopyPlan::default() };
        let gone = CopyPlan { is_last_gone: true, ..CopyPlan::default() };
        let next = batch(10..12, 2, 0);
        for (log, range, batches, expected) in [
            (plain, 0..12, vec![batch(8..10, 2, 7), next], CopyVerdict::Continues(matched.clone())),
            (compacted, 0..12, vec![batch(8..10, 1, 9)], CopyVerdict::Continues(matched)),
            (compacted, 0..12, vec![next], CopyVerdict::Continues(gone)),
            (plain, 10..12, vec![next], CopyVerdict::Continues(CopyPlan::default())),
            (plain, 0..12, vec![next], CopyVerdict::Differs(Offset(8))),
            (plain, 0..12, vec![batch(8..10, 2, 9)], CopyVerdict::Differs(Offset(8))),
            (compacted, 0..12, vec![batch(9..12, 3, 7)], CopyVerdict::Differs(Offset(9))),
            (plain, 0..6, vec![], CopyVerdict::Behind),
        ] {
            assert_eq!(judge(log, range, &batches), expected, "{batches:?}");
        }
    }

    #[test]
    fn empty_responses_never_show_that_an_uncompacted_source_has_lost_records() {
        let plain =
            MirroredLog { is_compacted: false, unconfirmed: Some(batch(8..10, 2, 7)), ..log(10) };
        assert_eq!(judge(plain, 0..20, &[]), CopyVerdict::Inconclusive);
    }

    fn response(range: Range<i64>, batches: &[BatchHeader]) -> SourceResponse<'_> {
        let (log_start_offset, high_watermark) = (Offset(range.start), Offset(range.end));
        SourceResponse { log_start_offset, high_watermark, batches, is_exhaustive: true }
    }

    #[test]
    fn a_gap_is_doubtful_if_the_copy_is_late_and_all_is_after_an_election_with_loss() {
        let lossy = MirroredLog { follows_loss: true, ..log(10) };
        let (next, gap) =
            ([batch(10..12, 2, 0)], CopyPlan { has_gap: true, ..CopyPlan::default() });
        for (log, end, plan, is_late, expected) in [
            (log(10), 20, &gap, false, None),
            (log(10), 20, &gap, true, Some(12)),
            (log(10), 20, &CopyPlan::default(), true, None),
            (lossy, 20, &CopyPlan::default(), false, Some(20)),
            (lossy, 10, &CopyPlan::default(), false, None),
            (MirroredLog { is_compacted: false, ..lossy }, 20, &gap, true, None),
        ] {
            let found = log.unverified_below(&response(0..end, &next), (plan, Offset(12)), is_late);
            assert_eq!(found, expected.map(Offset), "{log:?} {end} {plan:?} {is_late}");
        }
    }

    fn stop(cause: StopCause, offset: i64) -> Stop {
        Stop { cause, offset: Offset(offset) }
    }

    fn from(offset: i64) -> FetchFacts {
        FetchFacts {
            fetch_offset: Offset(offset),
            unusable: None,
            stored_stop: None,
            is_late: false,
        }
    }

    #[test]
    fn each_response_gets_one_verdict() {
        use {FetchVerdict::*, StopCause::*};
        let (last, next) = (batch(8..10, 2, 7), batch(10..12, 2, 0));
        let log = MirroredLog { unconfirmed: Some(last), is_compacted: false, ..log(10) };
        let old = |at| FetchFacts { unusable: Some(Unusable::Unsupported(OldFormat)), ..from(at) };
        let damaged = FetchFacts { unusable: Some(Unusable::Invalid("CRC".into())), ..from(9) };
        let stopped = |cause| FetchFacts { stored_stop: Some(stop(cause, 4)), ..from(9) };
        let plan = CopyPlan { is_matched: true, first_new: 1, ..CopyPlan::default() };
        let append = Append { plan, unverified_below: None };
        for (facts, range, batches, expected) in [
            (from(9), 0..20, vec![last, next], append.clone()),
            (old(9), 0..20, vec![last, next], append),
            (old(9), 0..20, vec![last], Unsupported(stop(OldFormat, 10))),
            (old(15), 15..20, vec![], Unsupported(stop(OldFormat, 15))),
            (damaged, 0..20, vec![last], Invalid("CRC".into())),
            (from(15), 14..20, vec![batch(15..20, 5, 0)], FetchAgain),
            (from(9), 0..20, vec![], FetchAgain),
            (from(9), 0..9, vec![], LookUpOffsets),
            (from(9), 0..20, vec![next], Diverged(stop(Truncated, 8))),
            (stopped(Truncated), 10..20, vec![next], Diverged(stop(Truncated, 4))),
            (stopped(Truncated), 0..20, vec![last, next], Resume),
            (stopped(OldFormat), 0..20, vec![last], FetchNext),
        ] {
            let case = format!("{facts:?} {range:?} {batches:?}");
            assert_eq!(log.decide(&response(range, &batches), facts), expected, "{case}");
        }
    }

    #[test]
    fn a_doubtful_log_is_unverified_up_to_the_end_of_the_append() {
        let unconfirmed = MirroredLog { unconfirmed: Some(batch(8..10, 2, 7)), ..log(10) };
        for (log, range, batches, is_late, expected) in [
            (log(10), 0..30, vec![batch(20..22, 2, 0)], false, None),
            (log(10), 0..30, vec![batch(20..22, 2, 0)], true, Some(22)),
            (log(10), 0..30, vec![], false, Some(30)),
            (unconfirmed, 0..10, vec![], false, Some(10)),
        ] {
            let facts = FetchFacts { is_late, ..from(log.fetch_offset(Offset::ZERO).0) };
            let verdict = log.decide(&response(range, &batches), facts);
            let FetchVerdict::Append { unverified_below, .. } = verdict else {
                panic!("{verdict:?}")
            };
            assert_eq!(unverified_below, expected.map(Offset), "{log:?} {batches:?}");
        }
    }

    #[test]
    fn only_the_batch_that_has_caused_a_stop_lifts_it() {
        use {FetchVerdict::*, StopCause::*};
        let (last, next) = (batch(8..10, 2, 7), batch(10..12, 2, 0));
        for (cause, range, batches, is_matched, expected) in [
            (Truncated, 0..12, vec![last], true, Resume),
            (Truncated, 10..12, vec![next], false, Diverged(stop(Truncated, 10))),
            (BatchTooLarge, 0..12, vec![last], true, FetchNext),
            (BatchTooLarge, 0..12, vec![last, next], true, Resume),
            (OldFormat, 12..12, vec![], false, Resume),
        ] {
            let plan = CopyPlan { is_matched, ..CopyPlan::default() };
            let found = log(10).review_stop(stop(cause, 10), &response(range, &batches), &plan);
            assert_eq!(found, expected, "{cause:?} {batches:?}");
        }
    }

    #[test]
    fn an_empty_response_that_may_be_due_to_a_size_limit_proves_nothing() {
        let (log_start_offset, high_watermark) = (Offset(0), Offset(20));
        let empty =
            SourceResponse { log_start_offset, high_watermark, batches: &[], is_exhaustive: false };
        assert_eq!(log(10).judge(&empty), CopyVerdict::Continues(CopyPlan::default()));
        let unconfirmed = MirroredLog { unconfirmed: Some(batch(8..10, 2, 7)), ..log(10) };
        assert_eq!(unconfirmed.judge(&empty), CopyVerdict::Inconclusive);
    }
}
