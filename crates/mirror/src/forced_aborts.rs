//! Finds out how the source has ended the transactions that a forced promotion has aborted here.
//!
//! The abort markers take offsets below the cut-over offset, at which the source has other batches.
//! So equal end offsets can hide a commit, or records.
//!
//! A leader first finds those markers in its own log, backwards from the cut-over offset. Then it
//! reads the source from the first of their offsets, until each transaction has ended there. Only
//! the loss that it reports is stored, so a new leader begins again with its own log.

use std::{collections::BTreeMap, fmt, ops::Range};

use tidelog_types::{
    Offset, ProducerId, TopicIdPartition,
    recorded_loss::{LossChange, LossKind, LossReport},
    transaction_messages::TransactionResult,
};

use crate::{late_writes::loss_key, read_batch::ReadBatch};

/// One partition's aborts, and what the source has in their place.
#[derive(Debug)]
pub struct ForcedAborts {
    /// The offsets of the markers. The copy ends where they begin.
    markers: Range<Offset>,
    /// The first offset of each transaction whose marker at the source is not read yet.
    undecided: BTreeMap<ProducerId, Offset>,
    /// The next offset to read at the source.
    next: Offset,
    lost: Option<LostCommits>,
}

/// The span of the committed records that only the source has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostCommits(pub Range<Offset>);

impl ForcedAborts {
    /// Returns the state before any marker is found.
    #[must_use]
    pub fn new(cut_over: Offset) -> ForcedAborts {
        let markers = cut_over..cut_over;
        ForcedAborts { markers, undecided: BTreeMap::new(), next: cut_over, lost: None }
    }

    /// Takes the promotion's marker just below [`ForcedAborts::copied_end`].
    ///
    /// # Panics
    /// If the leader has begun to read the source.
    pub fn on_own_marker(&mut self, producer_id: ProducerId, first_offset: Offset) {
        assert_eq!(self.next, self.markers.start, "the source was read before all markers");
        self.undecided.insert(producer_id, first_offset);
        self.markers.start = self.markers.start.plus(-1);
        self.next = self.markers.start;
    }

    /// Takes the source's log start offset.
    pub fn on_source_start(&mut self, start: Offset) {
        // After a gap, a producer's next marker may be that of a later transaction.
        if start > self.next {
            self.undecided.clear();
            self.next = start;
        }
    }

    /// Takes the source's batches from [`ForcedAborts::next_to_read`] on.
    pub fn on_source_batches(&mut self, batches: &[ReadBatch]) {
        for batch in batches {
            let header = batch.entry.batch_header();
            self.next = header.next_offset();
            if let Some(result) = batch.marker() {
                if let Some(first_offset) = self.undecided.remove(&header.producer_id)
                    && result == TransactionResult::Commit
                {
                    self.add_lost(first_offset..self.markers.start);
                }
            } else if batch.is_committed && header.records_count > 0 {
                // Those from the cut-over offset on are late writes, which the controller finds.
                self.add_lost(header.base_offset..self.next.min(self.markers.end));
            }
        }
    }

    /// Takes the source's offsets, once [`ForcedAborts::next_to_read`] has returned `None`.
    pub fn on_source_read(&mut self, last_stable_offset: Offset, high_watermark: Offset) {
        // No transaction is open there, and compaction removes a marker only after its records.
        if last_stable_offset >= high_watermark {
            self.undecided.clear();
        }
    }

    /// Returns the offset to fetch from, unless all is decided or read up to this stable offset.
    #[must_use]
    pub fn next_to_read(&self, last_stable_offset: Offset) -> Option<Offset> {
        let has_more = !self.is_decided() && self.next < last_stable_offset;
        has_more.then_some(self.next)
    }

    /// Returns the offset at which the source's batches end in this cluster.
    #[must_use]
    pub fn copied_end(&self) -> Offset {
        self.markers.start
    }

    /// Returns whether the source may yet commit a transaction that was aborted here.
    #[must_use]
    pub fn has_open_transaction(&self) -> bool {
        !self.undecided.is_empty()
    }

    /// Returns whether the source can show nothing more.
    #[must_use]
    pub fn is_decided(&self) -> bool {
        !self.has_open_transaction() && self.next >= self.markers.end
    }

    /// Returns the committed records that were found so far.
    #[must_use]
    pub fn lost(&self) -> Option<&LostCommits> {
        self.lost.as_ref()
    }

    fn add_lost(&mut self, offsets: Range<Offset>) {
        if offsets.is_empty() {
            return;
        }
        let span = match self.lost.take() {
            Some(LostCommits(known)) => known.start.min(offsets.start)..known.end.max(offsets.end),
            None => offsets,
        };
        self.lost = Some(LostCommits(span));
    }
}

impl LostCommits {
    /// Returns the loss to record.
    #[must_use]
    pub fn to_loss(&self, mirror: &str, topic: &str, id: TopicIdPartition) -> LossChange {
        LossChange::Found(LossReport {
            key: loss_key(LossKind::CommitAborted, mirror, topic, id),
            detail: format!("{topic}-{}: {self}", id.partition),
            offsets: vec![self.0.clone()],
            count: 0,
        })
    }
}

impl fmt::Display for LostCommits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the forced promotion has aborted the open transactions, and the source has committed \
             records among the offsets {} to {} that this cluster lacks",
            self.0.start,
            self.0.end.plus(-1)
        )
    }
}

#[cfg(test)]
mod tests {
    use TransactionResult::{Abort, Commit};

    use super::*;
    use crate::fixtures::{IN, aborted, empty, marker, plain};

    const FAR: Offset = Offset(1000);

    /// The markers at the offsets 10 and 11 have aborted transactions from the offsets 4 and 7.
    fn two_aborts() -> ForcedAborts {
        let mut aborts = ForcedAborts::new(Offset(12));
        aborts.on_own_marker(ProducerId(2), Offset(7));
        aborts.on_own_marker(ProducerId(1), Offset(4));
        aborts
    }

    #[test]
    fn a_promotion_without_markers_needs_no_read() {
        let aborts = ForcedAborts::new(Offset(12));
        assert_eq!((aborts.copied_end(), aborts.next_to_read(FAR)), (Offset(12), None));
    }

    #[test]
    fn the_source_is_read_from_the_first_marker_up_to_its_last_stable_offset() {
        let aborts = two_aborts();
        assert_eq!(aborts.copied_end(), Offset(10));
        assert_eq!(aborts.next_to_read(Offset(11)), Some(Offset(10)));
        assert_eq!(aborts.next_to_read(Offset(10)), None);
    }

    #[test]
    fn a_commit_of_an_aborted_transaction_and_records_at_the_markers_offsets_are_lost() {
        for (batches, lost, is_decided) in [
            (vec![marker(1, 10, Abort), marker(2, 11, Abort)], None, true),
            (vec![marker(1, 10, Abort), marker(2, 11, Commit)], Some(7..10), true),
            (vec![marker(1, 10, Commit), marker(2, 11, Commit)], Some(4..10), true),
            (vec![marker(1, 10, Abort), marker(1, 11, Commit)], None, false),
            (vec![plain(3, 10..15)], Some(10..12), false),
            (vec![plain(3, 10..11), marker(2, 11, Commit)], Some(7..11), false),
            (vec![aborted(3, 10..11), empty(11..12), plain(3, 12..15)], None, false),
        ] {
            let mut aborts = two_aborts();
            aborts.on_source_batches(&batches);
            let lost = lost.map(|lost| LostCommits(Offset(lost.start)..Offset(lost.end)));
            assert_eq!((aborts.lost(), aborts.is_decided()), (lost.as_ref(), is_decided));
        }
    }

    #[test]
    fn a_transaction_stays_undecided_unless_its_marker_may_be_gone() {
        for (start, stable, is_open, next) in [
            (10, 19, true, Some(10)),
            (11, 19, false, Some(11)),
            (12, 19, false, None),
            (10, 20, false, Some(10)),
        ] {
            let mut aborts = two_aborts();
            aborts.on_source_start(Offset(start));
            aborts.on_source_read(Offset(stable), Offset(20));
            assert_eq!(aborts.has_open_transaction(), is_open);
            assert_eq!(aborts.next_to_read(FAR), next.map(Offset));
        }
    }

    #[test]
    fn the_loss_names_its_first_and_last_offset() {
        let offsets = Offset(4)..Offset(10);
        let detail = "in-0: the forced promotion has aborted the open transactions, and the source \
            has committed records among the offsets 4 to 9 that this cluster lacks";
        let expected = LossChange::Found(LossReport {
            key: loss_key(LossKind::CommitAborted, "m", "in", IN),
            offsets: vec![offsets.clone()],
            count: 0,
            detail: detail.to_owned(),
        });
        assert_eq!(LostCommits(offsets).to_loss("m", "in", IN), expected);
    }
}
