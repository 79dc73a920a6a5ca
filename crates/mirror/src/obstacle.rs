//! The reasons why a round or a topic's promotion must wait.

use std::{fmt, sync::Arc};

use tidelog_types::{Offset, mirror::CopyProgress};

use crate::source::{SourceError, SourceLog};

/// What a round, or the planned promotion of a topic, waits for.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The listing has an error for the topic.
    #[error("topic {0}: {1}")]
    TopicUnreadable(Arc<str>, SourceError),
    /// The source has not sent the partition's offsets.
    #[error("{0}: {1}")]
    PartitionUnreadable(PartitionName, SourceError),
    /// The source has not sent its groups.
    #[error("{0}")]
    GroupsUnreadable(SourceError),
    /// The topic's id or number of partitions has changed while the offsets were read.
    #[error("the topic {0} has just changed at the source")]
    TopicChanged(Arc<str>),
    /// The source no longer lists a copied topic.
    #[error("{}; {}", .0.cause(), .0.remedy())]
    TopicMissing(MissingTopic),
    /// The partition is stopped or has no copy, and the source has records that are missing here.
    #[error(
        "{0} is not being copied, and the source has records in it that this cluster lacks, which \
         any group's application may have produced"
    )]
    UncopiedRecords(PartitionName),
    /// The partition is stopped or has no copy, but no record is missing here.
    #[error("{0} is not being copied")]
    NotCopied(PartitionName),
    /// The source may have acknowledged records above its high watermark.
    #[error("at the source, {0} is below its minimum ISR")]
    BelowMinIsr(PartitionName),
    /// A transaction is open in the source's partition.
    #[error("at the source, {0} has an open transaction")]
    OpenTransaction(PartitionName),
    /// An open transaction has offsets of this group.
    #[error("at the source, the group {0} has an open transaction")]
    GroupInTransaction(String),
    /// A group's members read the topic at the source.
    #[error("the group {group} still reads {topic} at the source; stop its consumers there")]
    GroupReads {
        /// The group id.
        group: String,
        /// The topic's name.
        topic: Arc<str>,
    },
    /// A Streams group runs at the source, which doesn't show its topics.
    #[error(
        "the Streams group {group} runs at the source, and may read {topic}; stop it there, or let \
         the mirror's user describe its topics"
    )]
    GroupMayRead {
        /// The group id.
        group: String,
        /// The topic's name.
        topic: Arc<str>,
    },
    /// The topic has not been unchanged for [`crate::standstill::STANDSTILL`].
    #[error(
        "at the source, the records or group offsets of {0} have changed in the last 5 s; stop its \
         producers and consumers there"
    )]
    InUse(Arc<str>),
    /// The copy of a partition has not reached the source's end offset.
    #[error("{partition} {lag}")]
    Behind {
        /// The partition's name.
        partition: String,
        /// What its copy lacks.
        lag: Lag,
    },
    /// No snapshot is valid, so the round needs the next cycle's.
    #[error("the source's offsets are being read again")]
    NoSnapshot,
}

/// A partition at the source.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartitionName {
    /// The topic's name.
    pub topic: Arc<str>,
    /// The partition's index.
    pub partition: i32,
}

/// A copied topic that the source doesn't list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingTopic {
    /// The mirror's name.
    pub mirror: String,
    /// The topic's name.
    pub topic: Arc<str>,
    /// Whether the source may still have it. Otherwise it has confirmed the deletion.
    pub is_hidden: bool,
}

/// What a partition's copy lacks of the source's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Lag {
    /// No leader has reported its progress.
    #[error("has no leader that responds in this cluster")]
    NoLeader,
    /// Records are missing.
    #[error("is copied up to offset {log_end} of {source_end}")]
    Records {
        /// The log end offset here.
        log_end: Offset,
        /// The source's end offset.
        source_end: Offset,
    },
    /// The source has a new leader, which may have other records at the same offsets.
    #[error("is not yet compared with its current leader at the source")]
    Unconfirmed,
    /// The records are here, but the last stable offset is only this one.
    #[error("has an open transaction or unreplicated records from offset {0}")]
    Unstable(Offset),
}

impl Obstacle {
    /// Returns whether the source may have records that no leader is copying. Any group may have
    /// produced those, so such an obstacle holds back the offsets of all groups.
    #[must_use]
    pub fn may_hide_output(&self) -> bool {
        match self {
            Obstacle::TopicUnreadable(..)
            | Obstacle::PartitionUnreadable(..)
            | Obstacle::GroupsUnreadable(_)
            | Obstacle::TopicChanged(_)
            | Obstacle::UncopiedRecords(_) => true,
            Obstacle::TopicMissing(missing) => missing.is_hidden,
            Obstacle::NotCopied(_)
            | Obstacle::BelowMinIsr(_)
            | Obstacle::OpenTransaction(_)
            | Obstacle::GroupInTransaction(_)
            | Obstacle::GroupReads { .. }
            | Obstacle::GroupMayRead { .. }
            | Obstacle::InUse(_)
            | Obstacle::Behind { .. }
            | Obstacle::NoSnapshot => false,
        }
    }
}

impl Lag {
    /// Returns `None` if the copy is stable up to the source's end offset.
    #[must_use]
    pub fn of(copy: Option<&CopyProgress>, source: &SourceLog) -> Option<Lag> {
        let Some(copy) = copy else { return Some(Lag::NoLeader) };
        if copy.log_end_offset < source.end {
            return Some(Lag::Records { log_end: copy.log_end_offset, source_end: source.end });
        }
        if copy.confirmed_epoch < source.leader_epoch {
            return Some(Lag::Unconfirmed);
        }
        if copy.last_stable_offset < source.end {
            return Some(Lag::Unstable(copy.last_stable_offset));
        }
        None
    }
}

impl MissingTopic {
    /// Says what is wrong.
    #[must_use]
    pub fn cause(&self) -> String {
        let topic = &self.topic;
        if self.is_hidden {
            return format!(
                "topic {topic}: the source has no such topic, or the mirror's user may not \
                 describe it"
            );
        }
        format!("topic {topic} was deleted at the source")
    }

    /// Says what the operator can do.
    #[must_use]
    pub fn remedy(&self) -> String {
        if self.is_hidden {
            return "grant the right, or delete or promote the topic in this cluster".to_owned();
        }
        // The flag takes a regular expression, in which a dot would match other topics.
        let pattern = self.topic.replace('.', "[.]");
        format!(
            "delete it in this cluster too, or keep this copy with `tidelog mirror promote {} \
             --force --topics='{pattern}'`",
            self.mirror
        )
    }
}

impl fmt::Display for PartitionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic, self.partition)
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::LeaderEpoch;

    use super::*;
    use crate::fixtures::{EPOCH, IN, copied, error, log, name};

    #[test]
    fn a_copy_has_reached_the_source_once_it_is_confirmed_and_stable_up_to_its_end() {
        let source = log(10..100);
        let records = Lag::Records { log_end: Offset(99), source_end: Offset(100) };
        let earlier = LeaderEpoch(EPOCH.0 - 1);
        let later = LeaderEpoch(EPOCH.0 + 1);
        for (log_end, stable, confirmed_epoch, expected) in [
            (99, 99, EPOCH, Some(records)),
            (100, 100, earlier, Some(Lag::Unconfirmed)),
            (100, 99, EPOCH, Some(Lag::Unstable(Offset(99)))),
            (100, 100, EPOCH, None),
            (101, 101, later, None),
        ] {
            let last_stable_offset = Offset(stable);
            let copy = CopyProgress { last_stable_offset, confirmed_epoch, ..copied(IN, log_end) };
            assert_eq!(Lag::of(Some(&copy), &source), expected, "{copy:?}");
        }
        assert_eq!(Lag::of(None, &source), Some(Lag::NoLeader));
    }

    #[test]
    fn each_obstacle_has_its_sentence_and_only_missing_records_hold_all_groups_back() {
        use Obstacle::*;
        let missing = |is_hidden| {
            TopicMissing(MissingTopic { mirror: "m".into(), topic: "a.b".into(), is_hidden })
        };
        let behind = |lag| Behind { partition: "t-0".into(), lag };
        let holding_all = [
            (TopicUnreadable("t".into(), error("denied")), "topic t: denied"),
            (PartitionUnreadable(name("t", 0), error("no leader")), "t-0: no leader"),
            (GroupsUnreadable(error("timed out")), "timed out"),
            (TopicChanged("t".into()), "the topic t has just changed at the source"),
            (
                missing(true),
                "topic a.b: the source has no such topic, or the mirror's user may not describe \
                 it; grant the right, or delete or promote the topic in this cluster",
            ),
            (
                UncopiedRecords(name("t", 0)),
                "t-0 is not being copied, and the source has records in it that this cluster \
                 lacks, which any group's application may have produced",
            ),
        ];
        let others = [
            (
                missing(false),
                "topic a.b was deleted at the source; delete it in this cluster too, or keep this \
                 copy with `tidelog mirror promote m --force --topics='a[.]b'`",
            ),
            (NotCopied(name("t", 0)), "t-0 is not being copied"),
            (BelowMinIsr(name("t", 0)), "at the source, t-0 is below its minimum ISR"),
            (OpenTransaction(name("t", 0)), "at the source, t-0 has an open transaction"),
            (GroupInTransaction("g".into()), "at the source, the group g has an open transaction"),
            (
                GroupReads { group: "g".into(), topic: "t".into() },
                "the group g still reads t at the source; stop its consumers there",
            ),
            (
                GroupMayRead { group: "g".into(), topic: "t".into() },
                "the Streams group g runs at the source, and may read t; stop it there, or let the \
                 mirror's user describe its topics",
            ),
            (
                InUse("t".into()),
                "at the source, the records or group offsets of t have changed in the last 5 s; \
                 stop its producers and consumers there",
            ),
            (behind(Lag::NoLeader), "t-0 has no leader that responds in this cluster"),
            (
                behind(Lag::Records { log_end: Offset(1), source_end: Offset(2) }),
                "t-0 is copied up to offset 1 of 2",
            ),
            (
                behind(Lag::Unconfirmed),
                "t-0 is not yet compared with its current leader at the source",
            ),
            (
                behind(Lag::Unstable(Offset(1))),
                "t-0 has an open transaction or unreplicated records from offset 1",
            ),
            (NoSnapshot, "the source's offsets are being read again"),
        ];
        for (cases, holds_all) in [(&holding_all[..], true), (&others[..], false)] {
            for (obstacle, text) in cases {
                assert_eq!(obstacle.to_string(), *text);
                assert_eq!(obstacle.may_hide_output(), holds_all, "{obstacle:?}");
            }
        }
    }
}
