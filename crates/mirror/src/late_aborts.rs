//! Tracks how far the source has only aborted transactions beyond the cut-over offsets.
//!
//! Aborted transactions raise the end offset, but are no loss. What is not read counts as one.
//! Nothing is stored: a new controller reads again from each cut-over offset.

use std::{collections::BTreeMap, ops::Range};

use tidelog_metadata::MetadataImage;
use tidelog_types::{
    LeaderEpoch, Offset, TopicIdPartition, transaction_messages::TransactionResult,
};

use crate::{
    read_batch::ReadBatch,
    source::{SourceLog, SourcePartition, SourceState},
};

/// The controller's progress in each promoted partition.
#[derive(Debug, Default)]
pub struct LateAborts {
    scans: BTreeMap<TopicIdPartition, AbortScan>,
}

#[derive(Debug)]
struct AbortScan {
    /// The offsets that have only aborted records and their markers.
    aborted: Range<Offset>,
    /// Whether the next offset has, or may have had, something else.
    is_finished: bool,
    /// The source's leader epoch at the last cycle.
    leader_epoch: LeaderEpoch,
}

/// A partition with offsets that are not read yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreadLog {
    /// The partition in this cluster.
    pub id: TopicIdPartition,
    /// The partition at the source.
    pub source: SourcePartition,
    /// The source's end offset.
    pub end: Offset,
}

impl LateAborts {
    /// Takes the source's offsets in a new cycle, and returns the partitions to read.
    pub fn on_source_state(
        &mut self,
        image: &MetadataImage,
        mirror: &str,
        state: &SourceState,
    ) -> Vec<UnreadLog> {
        self.scans.retain(|id, _| image.mirrors().topic(id.topic_id).is_some());
        let mut unread = Vec::new();
        for (topic_id, mirrored) in image.mirrors().topics_of(mirror) {
            let Some(topic) = image.topics().get_by_id(topic_id) else { continue };
            let name = topic.shared_name();
            for (partition, log) in state.logs_of(&name) {
                let id = TopicIdPartition { topic_id, partition };
                let Ok(log) = log else { continue };
                let Some(cut_over) = image.mirrors().partition(id).cut_over else { continue };
                let Ok(source) = state.listing.partition(&name, mirrored.source_id, partition)
                else {
                    continue;
                };
                self.on_source_log(id, cut_over.offset.max(log.start), log);
                let log = UnreadLog { id, source, end: log.end };
                if self.next_to_read(&log).is_some() {
                    unread.push(log);
                }
            }
        }
        unread
    }

    /// Returns the offset to fetch from, unless the scan has found its end.
    #[must_use]
    pub fn next_to_read(&self, log: &UnreadLog) -> Option<Offset> {
        let scan = self.scans.get(&log.id)?;
        let has_more = !scan.is_finished && scan.aborted.end < log.end;
        has_more.then_some(scan.aborted.end)
    }

    /// Takes the source's batches from [`LateAborts::next_to_read`] on.
    pub fn on_batches(&mut self, id: TopicIdPartition, batches: &[ReadBatch]) {
        let Some(scan) = self.scans.get_mut(&id) else { return };
        for batch in batches {
            let header = batch.entry.batch_header();
            // Compaction may have removed committed records in a gap, or before a commit marker.
            let follows_gap = header.base_offset > scan.aborted.end;
            let is_commit_marker = batch.marker() == Some(TransactionResult::Commit);
            if batch.is_committed || follows_gap || is_commit_marker {
                scan.is_finished = true;
                return;
            }
            scan.aborted.end = scan.aborted.end.max(header.next_offset());
        }
    }

    /// Returns the first offset from `from` on that is not known to be aborted.
    #[must_use]
    pub fn skip(&self, id: TopicIdPartition, from: Offset) -> Offset {
        match self.scans.get(&id) {
            Some(scan) if scan.aborted.contains(&from) => scan.aborted.end,
            Some(_) | None => from,
        }
    }

    /// `first` is the first offset beyond the cut-over offset that the source still has.
    fn on_source_log(&mut self, id: TopicIdPartition, first: Offset, log: &SourceLog) {
        let aborted = match self.scans.get(&id) {
            Some(scan) if (scan.aborted.start..=scan.aborted.end).contains(&first) => {
                if scan.leader_epoch == log.leader_epoch {
                    return;
                }
                // An unclean election may have replaced the batches that the source still has.
                scan.aborted.start..first
            }
            // No scan has begun, or the source has deleted offsets that were not read.
            Some(_) | None => first..first,
        };
        let scan = AbortScan { aborted, is_finished: false, leader_epoch: log.leader_epoch };
        self.scans.insert(id, scan);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{Cluster, IN, MIRROR, aborted, log, marker, plain, set_log, source};

    /// Returns where each partition is read, if the source has this log and the cut-over is 100.
    fn next_cycle(aborts: &mut LateAborts, log: SourceLog) -> Vec<Offset> {
        let mut cluster = Cluster::new();
        cluster.cut_over(IN, 100);
        let mut source = source();
        set_log(&mut source, "in", 0, Ok(log));
        let unread = aborts.on_source_state(&cluster.image, MIRROR, &source);
        unread.iter().map(|log| aborts.next_to_read(log).unwrap()).collect()
    }

    fn aborted_up_to_105() -> LateAborts {
        let mut aborts = LateAborts::default();
        assert_eq!(next_cycle(&mut aborts, log(10..100)), []);
        assert_eq!(next_cycle(&mut aborts, log(10..120)), [Offset(100)]);
        aborts.on_batches(IN, &[aborted(1, 100..104), marker(1, 104, TransactionResult::Abort)]);
        aborts
    }

    #[test]
    fn only_the_aborted_offsets_are_skipped() {
        let aborts = aborted_up_to_105();
        let skipped = [99, 100, 104, 106].map(|from| aborts.skip(IN, Offset(from)).0);
        assert_eq!(skipped, [99, 105, 105, 106]);
    }

    #[test]
    fn a_committed_record_a_commit_marker_or_a_gap_ends_the_scan() {
        for (next, expected_end, continues) in [
            (aborted(1, 105..107), 107, true),
            (plain(1, 105..107), 105, false),
            (marker(1, 105, TransactionResult::Commit), 105, false),
            (aborted(1, 106..107), 105, false),
        ] {
            let mut aborts = aborted_up_to_105();
            aborts.on_batches(IN, &[next]);
            assert_eq!(aborts.skip(IN, Offset(100)), Offset(expected_end));
            let expected = Vec::from_iter(continues.then_some(Offset(expected_end)));
            assert_eq!(next_cycle(&mut aborts, log(10..120)), expected);
        }
    }

    #[test]
    fn an_election_or_the_deletion_of_unread_offsets_restarts_the_scan() {
        let elected = SourceLog { leader_epoch: LeaderEpoch(9), ..log(102..120) };
        for (log, next, skipped) in
            [(log(105..120), 105, 105), (log(106..120), 106, 100), (elected, 102, 102)]
        {
            let mut aborts = aborted_up_to_105();
            assert_eq!(next_cycle(&mut aborts, log), [Offset(next)]);
            assert_eq!(aborts.skip(IN, Offset(100)), Offset(skipped));
        }
    }
}
