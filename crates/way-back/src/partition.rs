//! What the copier knows about one partition, and how it compares the partition's two logs.

use std::{cell::RefCell, ops::Range, rc::Rc, time::Duration};

use tidelog_mirror::{
    obstacle::PartitionName,
    way_back::{
        appender::{Appender, Failure, Task},
        rounds::CommittedOffset,
    },
};
use tidelog_protocol::extensions::mirror::{MirrorProblem, MirrorProblemKind};
use tidelog_types::Offset;

use crate::{
    brokers::{Connection, Result, Trouble},
    log_slice::{Difference, DifferenceKind, History, first_difference},
    logs::{Log, Lookup},
};

/// In the group's offset metadata, says that compaction has removed records before they were
/// copied. A tombstone may have been among them.
pub(crate) const COMPACTED: &str = "compacted";
/// In the same place, stands for [`Partition::is_unverified`].
pub(crate) const UNVERIFIED: &str = "unverified";
/// How long a failure that may pass by itself lasts before it is a problem.
const PASSING_TROUBLE_MAX: Duration = Duration::from_secs(30);

pub(crate) type SharedPartition = Rc<RefCell<Partition>>;

pub(crate) struct Partition {
    pub name: PartitionName,
    /// The topic's ids in this cluster and in Kafka. A change replaces the whole state.
    pub topic_ids: (uuid::Uuid, Option<uuid::Uuid>),
    pub cut_over: Offset,
    pub appender: Appender,
    /// Halved whenever Kafka refuses a batch as too large.
    pub batch_bytes_max: usize,
    pub was_compacted: bool,
    /// Whether the logs have not been equal yet, or not since they differed.
    pub is_unverified: bool,
    pub has_stopped: bool,
    /// When Kafka's log last ended at the position.
    pub checked_at: Option<Duration>,
    pub trouble: TroubleSlot,
    /// The last commit of the copier's group.
    pub committed: Option<CommittedOffset>,
}

/// The current failure of one activity.
#[derive(Debug, Default)]
pub(crate) struct TroubleSlot(Option<(Trouble, Duration)>);

/// A partition in both clusters.
#[derive(Debug, Clone)]
pub(crate) struct LogPair {
    pub own: Log,
    pub kafka: Log,
}

pub(crate) enum Comparison {
    Equal { up_to: Offset, has_removed_records: bool },
    Different(Difference),
}

impl Partition {
    /// Returns what the copier's group should have committed.
    pub fn progress(&self) -> CommittedOffset {
        let words = [(self.was_compacted, COMPACTED), (self.is_unverified, UNVERIFIED)];
        let words =
            Vec::from_iter(words.iter().filter(|(is_set, _)| *is_set).map(|(_, word)| *word));
        CommittedOffset { offset: self.appender.position(), metadata: words.join(" ") }
    }

    pub fn history(&self) -> History {
        History { cut_over: self.cut_over, is_unverified: self.is_unverified }
    }

    pub fn on_failed(&mut self, trouble: Trouble, failure: Failure, now: Duration) {
        self.appender.on_failed(failure, now);
        if !self.has_stopped {
            self.trouble.set(trouble, now);
        }
    }

    /// Takes an error that a broker has responded with, or one of a request that changes nothing.
    pub fn on_error(&mut self, trouble: Trouble, now: Duration) {
        let failure = if trouble.remedy.is_some() { Failure::Refused } else { Failure::Retriable };
        self.on_failed(trouble, failure, now);
    }

    pub fn on_difference(&mut self, difference: Difference, mirror: &str, now: Duration) {
        self.appender.on_difference(difference.offset, now);
        self.is_unverified = true;
        self.has_stopped = true;
        self.trouble.set(difference.in_partition(&self.name, mirror), now);
    }

    /// Ends a stop once the logs no longer differ.
    pub fn resume_if_equal(&mut self, now: Duration) {
        if self.is_unverified && self.appender.task(now) == Task::Copy {
            self.is_unverified = false;
            self.has_stopped = false;
            self.trouble.clear();
        }
    }

    pub fn problem(&self, now: Duration) -> Option<MirrorProblem> {
        let mut problem = self.trouble.problem(Some(&self.name.topic), now)?;
        if self.has_stopped {
            problem.kind = MirrorProblemKind::Stopped;
        }
        Some(problem)
    }
}

impl TroubleSlot {
    pub fn set(&mut self, trouble: Trouble, now: Duration) {
        let since = self.0.as_ref().map_or(now, |(_, since)| *since);
        self.0 = Some((trouble, since));
    }

    pub fn clear(&mut self) {
        self.0 = None;
    }

    pub fn current(&self) -> Option<&Trouble> {
        self.0.as_ref().map(|(trouble, _)| trouble)
    }

    pub fn problem(&self, topic: Option<&str>, now: Duration) -> Option<MirrorProblem> {
        let (trouble, since) = self.0.as_ref()?;
        let is_problem = trouble.remedy.is_some() || now >= *since + PASSING_TROUBLE_MAX;
        is_problem.then(|| trouble.to_problem(topic))
    }
}

impl Trouble {
    pub fn to_problem(&self, topic: Option<&str>) -> MirrorProblem {
        let remedy =
            self.remedy.as_deref().unwrap_or("check that cluster; the copier keeps trying");
        MirrorProblem::new(MirrorProblemKind::Failing, topic, self.cause.clone())
            .with_remedy(remedy)
    }
}

impl LogPair {
    /// Compares as many of these offsets, which Kafka has, as one fetch returns.
    pub async fn compare(
        &self,
        tidelog: &Connection,
        kafka: &Connection,
        offsets: Range<Offset>,
        history: History,
    ) -> Result<Comparison> {
        let name = &self.own.name;
        let (own, copy) = tokio::join!(
            tidelog.read(&self.own, offsets.start),
            kafka.read(&self.kafka, offsets.start)
        );
        let (own, copy) = (own?, copy?);
        let up_to = offsets.end.min(own.offsets().end).min(copy.offsets().end);
        if up_to == offsets.start {
            let own_end = tidelog.offset(Lookup::HighWatermark, &self.own).await?;
            if own_end > up_to {
                let cause = format!("offset {up_to} of {name} can't be read in both clusters yet");
                return Err(Trouble::passing(cause));
            }
            let kind = DifferenceKind::BeyondEnd;
            return Ok(Comparison::Different(Difference { offset: own_end, kind }));
        }
        let has_removed_records = own.has_removed_records() && up_to > history.cut_over;
        match first_difference(own, copy, up_to, history) {
            Ok(None) => Ok(Comparison::Equal { up_to, has_removed_records }),
            Ok(Some(difference)) => Ok(Comparison::Different(difference)),
            Err((side, damage)) => Err(damage.in_partition(side, name)),
        }
    }
}
