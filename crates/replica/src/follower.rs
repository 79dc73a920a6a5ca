//! What a follower does about its leader's news.

use tidelog_types::{ErrorCode, LeaderEpoch, Offset, replication::News};

use crate::leader_epoch_cache::{EpochEnd, LeaderEpochCache};

/// A follower in one leader epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Follower {
    pub(crate) leader_epoch: LeaderEpoch,
    /// As the leader said last; the follower's own is no higher than what it has on disk.
    pub(crate) leaders_high_watermark: Offset,
    /// The same of where its log starts.
    pub(crate) leaders_log_start: Offset,
    /// The same of the offset below which every assigned replica has all records.
    pub(crate) min_replica_offset: Offset,
    /// The leader has found the whole log to be a part of its own. Before that, what is on disk
    /// here may be something else than what the leader has there.
    pub(crate) is_matched: bool,
    /// The high watermark that fetches here were told of last.
    pub(crate) told: Offset,
    /// The leader may lack acknowledged records, so the log may be truncated below its high
    /// watermark. Ends when the log matches.
    pub(crate) accepts_loss: bool,
}

/// What is to be done with a follower's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The news is of another leader epoch.
    Ignore,
    /// Append the batches, if any.
    Copy,
    /// Take back everything from the batch that holds this offset on.
    Cut(Offset),
    /// Take back everything, and go on at this offset.
    BeginAnew(Offset),
    /// Reset the log and copy all of it again: it may hold keys whose tombstones are gone.
    Discard,
    /// Ask again from the same position.
    AskAgain,
    /// The leader sends nothing for now.
    Refused(ErrorCode),
    /// The leader lacks acknowledged records. Truncate nothing, and report it to the controller.
    Conflict {
        /// The first offset that the leader wants truncated.
        from: Offset,
        /// This follower's high watermark.
        high_watermark: Offset,
    },
}

impl Step {
    /// The first offset that this step removes from a log because the leader's log differs.
    #[must_use]
    pub fn truncates_from(
        self,
        log_start_offset: Offset,
        log_end_offset: Offset,
    ) -> Option<Offset> {
        match self {
            Step::Cut(to) => Some(to),
            // A start above the log's end means that the leader has deleted these records.
            Step::BeginAnew(at) => (at <= log_end_offset).then_some(log_start_offset),
            Step::Ignore | Step::Copy | Step::AskAgain | Step::Refused(_) => None,
            // A discarded log is a part of the leader's, and ends below its high watermark.
            Step::Conflict { .. } | Step::Discard => None,
        }
    }
}

impl Follower {
    /// Follows from now on, with the high watermark that was last known.
    #[must_use]
    pub fn new(leader_epoch: LeaderEpoch, high_watermark: Offset) -> Follower {
        Follower {
            leader_epoch,
            leaders_high_watermark: high_watermark,
            leaders_log_start: Offset::ZERO,
            min_replica_offset: Offset::ZERO,
            is_matched: false,
            told: high_watermark,
            accepts_loss: false,
        }
    }
}

/// A follower's log, as far as it matters to where it is cut.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OwnLog<'a> {
    pub(crate) log_start_offset: Offset,
    pub(crate) log_end_offset: Offset,
    pub(crate) leader_epochs: &'a LeaderEpochCache,
}

impl OwnLog<'_> {
    pub(crate) fn step(&self, news: &News) -> Step {
        match *news {
            News::Records { .. } => Step::Copy,
            News::Refused(code) => Step::Refused(code),
            News::Diverging { .. } if *news == News::DISCARD_LOG => Step::Discard,
            News::Diverging { epoch, end_offset } => self.on_diverging(epoch, end_offset),
            News::OutOfRange { log_start_offset, log_end_offset } => {
                self.on_out_of_range(log_start_offset, log_end_offset)
            }
        }
    }

    /// The leader's greatest epoch that is not above the last one here ends at `end_offset`. Where
    /// this log doesn't have that epoch, it is cut to its own greatest one below, and the leader is
    /// asked again: after unclean elections it may take several rounds (KIP-279).
    fn on_diverging(&self, epoch: LeaderEpoch, end_offset: Offset) -> Step {
        let own = self.leader_epochs.end_offset_for(epoch, self.log_end_offset);
        let end = if own == EpochEnd::UNDEFINED { end_offset } else { own.end_offset };
        let to = end.min(end_offset);
        if to >= self.log_end_offset {
            return Step::AskAgain;
        }
        self.cut(to, Offset::ZERO)
    }

    fn on_out_of_range(&self, leaders_start: Offset, leaders_end: Offset) -> Step {
        if self.log_end_offset < leaders_start {
            return Step::BeginAnew(leaders_start);
        }
        if self.log_end_offset > leaders_end {
            return self.cut(leaders_end, leaders_start);
        }
        Step::AskAgain // it has moved since
    }

    /// Where nothing of the log is left, it begins anew at the leader's start. Whoever went on at
    /// the cut would lack what the leader has below.
    fn cut(&self, to: Offset, leaders_start: Offset) -> Step {
        match to < self.log_start_offset {
            true => Step::BeginAnew(leaders_start),
            false => Step::Cut(to),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log from 10 to 60 of the epochs 2, 4 and 7.
    fn step(news: News) -> Step {
        let mut leader_epochs = LeaderEpochCache::default();
        for (epoch, start) in [(2, 10), (4, 30), (7, 50)] {
            leader_epochs.assign(LeaderEpoch(epoch), Offset(start));
        }
        let own = OwnLog {
            log_start_offset: Offset(10),
            log_end_offset: Offset(60),
            leader_epochs: &leader_epochs,
        };
        own.step(&news)
    }

    #[test]
    fn a_log_is_cut_to_what_it_may_share_with_its_leader() {
        for (epoch, end, expected) in [
            (7, 55, Step::Cut(Offset(55))),
            (5, 58, Step::Cut(Offset(50))), // not known here: to the end of epoch 4
            (4, 45, Step::Cut(Offset(45))),
            (3, 20, Step::Cut(Offset(20))),
            (1, 40, Step::Cut(Offset(10))),
            (1, 5, Step::BeginAnew(Offset(0))),
            (-1, -1, Step::Discard),
            (7, 60, Step::AskAgain),
        ] {
            let news = News::Diverging { epoch: LeaderEpoch(epoch), end_offset: Offset(end) };
            assert_eq!(step(news), expected, "{epoch} {end}");
        }
    }

    #[test]
    fn a_log_out_of_its_leaders_range_is_cut_or_begun_anew() {
        for (start, end, expected) in [
            (61, 90, Step::BeginAnew(Offset(61))),
            (0, 40, Step::Cut(Offset(40))),
            (3, 9, Step::BeginAnew(Offset(3))),
            (60, 90, Step::AskAgain),
        ] {
            let news =
                News::OutOfRange { log_start_offset: Offset(start), log_end_offset: Offset(end) };
            assert_eq!(step(news), expected, "{start} {end}");
        }
    }
}
