//! Finds the records that only the source has after a promotion, from its offsets.

use std::{fmt, ops::Range, sync::Arc};

use tidelog_metadata::MetadataImage;
use tidelog_types::{
    Offset, TopicIdPartition,
    recorded_loss::{LossChange, LossKey, LossKind, LossReport},
};

use crate::{
    late_aborts::LateAborts,
    lookup::{TopicCopy, copy_of},
    obstacle::{Obstacle, PartitionName},
    source::{SourceLog, SourceState},
};

/// What one cycle has found in the promoted topics.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LateWrites {
    /// What the deletion of the source's topics could lose now.
    pub findings: Vec<Finding>,
    /// The changes of the recorded losses. They include records that the source has deleted.
    pub losses: Vec<LossChange>,
}

/// A reason to keep a topic at the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    /// The partition has no cut-over offset yet.
    StillPromoting(PartitionName),
    /// The source has these offsets beyond the cut-over offset, or in a partition without a copy.
    Records(PartitionName, Range<Offset>),
    /// The source has created the topic again, and has records in it.
    RecordsInNewTopic(PartitionName),
    /// A transaction may yet commit at the source.
    OpenTransaction(PartitionName),
    /// The offsets of this topic at the source are unknown.
    Unreadable(Arc<str>, Obstacle),
}

/// One search for late writes.
struct LateWriteSearch<'a> {
    image: &'a MetadataImage,
    mirror: &'a str,
    source: &'a SourceState,
    aborts: &'a LateAborts,
    found: LateWrites,
}

/// A partition of a promoted topic at the source.
struct WatchedLog {
    name: PartitionName,
    log: SourceLog,
    key: LossKey,
    /// Whether the source's topic has another id than the one that was copied.
    is_recreated: bool,
}

impl LateWrites {
    /// Compares the source's end offsets with the cut-over offsets.
    #[must_use]
    pub fn find(
        image: &MetadataImage,
        mirror: &str,
        source: &SourceState,
        aborts: &LateAborts,
    ) -> LateWrites {
        let mut search =
            LateWriteSearch { image, mirror, source, aborts, found: LateWrites::default() };
        for name in source.listing.topics.keys() {
            if let Some(copy) = copy_of(image, mirror, name)
                && copy.state.promoted_ms.is_some()
                && let Err(obstacle) = search.add_topic(name, copy)
            {
                search.found.findings.push(Finding::Unreadable(Arc::clone(name), obstacle));
            }
        }
        search.found
    }
}

impl LateWriteSearch<'_> {
    /// Fails if a partition's offsets are unknown, after it has added the other partitions.
    fn add_topic(&mut self, topic: &Arc<str>, copy: TopicCopy<'_>) -> Result<(), Obstacle> {
        let listed = self.source.listing.topic(topic);
        let listed = listed.map_err(|error| Obstacle::TopicUnreadable(Arc::clone(topic), error))?;
        let is_recreated = listed.id != copy.state.source_id;
        // A new topic reuses the offsets, which an earlier acknowledgement must not cover.
        let subject = if is_recreated {
            format!("{}, source topic {}", self.mirror, listed.id)
        } else {
            self.mirror.to_owned()
        };
        let mut result = Ok(());
        for (partition, log) in self.source.logs_of(topic) {
            let name = PartitionName { topic: Arc::clone(topic), partition };
            let log = match log {
                Ok(log) => *log,
                Err(error) => {
                    result = Err(Obstacle::PartitionUnreadable(name, error.clone()));
                    continue;
                }
            };
            let id = TopicIdPartition { topic_id: copy.id, partition };
            let key = loss_key(LossKind::LateWrites, &subject, topic, id);
            let watched = WatchedLog { name, log, key, is_recreated };
            if is_recreated || partition >= copy.state.partitions {
                // This cluster has no copy of any of its records.
                self.add_kept(&watched, log.start);
                self.add_lost(&watched, log.start);
            } else {
                self.add_copied(&watched, id);
            }
        }
        result
    }

    fn add_copied(&mut self, watched: &WatchedLog, id: TopicIdPartition) {
        let Some(cut_over) = self.image.mirrors().partition(id).cut_over else {
            self.found.findings.push(Finding::StillPromoting(watched.name.clone()));
            return;
        };
        self.add_kept(watched, self.aborts.skip(id, cut_over.offset.max(watched.log.start)));
        let first_late = self.aborts.skip(id, cut_over.offset);
        // A transaction has counted as a loss while it was open.
        if first_late > cut_over.offset {
            let offsets = Some(cut_over.offset..first_late);
            self.found.losses.push(LossChange::Repaired { key: watched.key.clone(), offsets });
        }
        self.add_lost(watched, first_late);
    }

    /// Adds what the source still has from this offset on.
    fn add_kept(&mut self, watched: &WatchedLog, from: Offset) {
        if from < watched.log.end {
            self.found.findings.push(watched.records_from(from));
        } else if watched.log.has_open_transaction {
            self.found.findings.push(Finding::OpenTransaction(watched.name.clone()));
        }
    }

    /// Records the offsets from this one on as a loss, even if the source has deleted them.
    fn add_lost(&mut self, watched: &WatchedLog, from: Offset) {
        if from < watched.log.end {
            let offsets = from..watched.log.end;
            self.found.losses.push(LossChange::Found(LossReport {
                key: watched.key.clone(),
                offsets: vec![offsets],
                count: 0,
                detail: watched.records_from(from).to_string(),
            }));
        }
    }
}

impl WatchedLog {
    fn records_from(&self, from: Offset) -> Finding {
        if self.is_recreated {
            return Finding::RecordsInNewTopic(self.name.clone());
        }
        Finding::Records(self.name.clone(), from..self.log.end)
    }
}

/// Returns the key of a partition's recorded loss.
pub(crate) fn loss_key(
    kind: LossKind,
    subject: &str,
    topic: &str,
    id: TopicIdPartition,
) -> LossKey {
    let topic = topic.to_owned();
    let subject = subject.to_owned();
    LossKey { kind, topic, topic_id: id.topic_id, partition: Some(id.partition), subject }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Finding::StillPromoting(name) => {
                write!(f, "{name} is still being promoted; see `tidelog status`")
            }
            Finding::Records(name, Range { start, end }) => write!(
                f,
                "{name} has records from offset {start} on only at the source, where its end \
                 offset is {end}"
            ),
            Finding::RecordsInNewTopic(name) => write!(
                f,
                "{name} has records at the source, which has created the topic again; if its \
                 application has moved back to the source, don't produce them again"
            ),
            Finding::OpenTransaction(name) => {
                write!(f, "{name} has an open transaction at the source; wait until it ends")
            }
            Finding::Unreadable(_, obstacle) => write!(f, "{obstacle}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::Uuid;

    use super::*;
    use crate::fixtures::{Cluster, IN, MIRROR, aborted, error, log, name, set_log, source};

    /// Searches after `in` was cut over at offset 100, and the source has aborted up to this one.
    fn find(source: &SourceState, aborted_end: i64) -> LateWrites {
        let mut cluster = Cluster::new();
        cluster.cut_over(IN, 100);
        let mut aborts = LateAborts::default();
        aborts.on_source_state(&cluster.image, MIRROR, source);
        if aborted_end > 100 {
            aborts.on_batches(IN, &[aborted(1, 100..aborted_end)]);
        }
        LateWrites::find(&cluster.image, MIRROR, source, &aborts)
    }

    fn with_log(partition: i32, log: SourceLog) -> SourceState {
        let mut source = source();
        set_log(&mut source, "in", partition, Ok(log));
        source
    }

    fn key(partition: i32, subject: &str) -> LossKey {
        LossKey {
            kind: LossKind::LateWrites,
            topic: "in".into(),
            topic_id: IN.topic_id,
            partition: Some(partition),
            subject: subject.into(),
        }
    }

    fn records(partition: i32, offsets: Range<i64>) -> Finding {
        Finding::Records(name("in", partition), Offset(offsets.start)..Offset(offsets.end))
    }

    fn loss(partition: i32, offsets: Range<i64>) -> LossChange {
        let detail = records(partition, offsets.clone()).to_string();
        let offsets = Offset(offsets.start)..Offset(offsets.end);
        let key = key(partition, MIRROR);
        LossChange::Found(LossReport { key, offsets: vec![offsets], count: 0, detail })
    }

    #[test]
    fn offsets_beyond_the_cut_over_are_a_loss_even_if_the_source_has_deleted_them() {
        for (log, findings, losses) in [
            (log(10..100), vec![], vec![]),
            (log(10..101), vec![records(0, 100..101)], vec![loss(0, 100..101)]),
            (log(105..110), vec![records(0, 105..110)], vec![loss(0, 100..110)]),
            (log(110..110), vec![], vec![loss(0, 100..110)]),
        ] {
            assert_eq!(find(&with_log(0, log), 100), LateWrites { findings, losses }, "{log:?}");
        }
    }

    #[test]
    fn an_aborted_transaction_is_no_loss_and_an_open_one_keeps_the_source() {
        let offsets = Some(Offset(100)..Offset(104));
        let repaired = LossChange::Repaired { key: key(0, MIRROR), offsets };
        let findings = vec![records(0, 104..110)];
        let losses = vec![repaired, loss(0, 104..110)];
        assert_eq!(find(&with_log(0, log(10..110)), 104), LateWrites { findings, losses });

        let open = with_log(0, SourceLog { has_open_transaction: true, ..log(10..100) });
        let findings = vec![Finding::OpenTransaction(name("in", 0))];
        assert_eq!(find(&open, 100), LateWrites { findings, losses: vec![] });
    }

    #[test]
    fn all_records_of_an_added_partition_or_a_recreated_topic_are_a_loss() {
        let expected = LateWrites { findings: vec![records(1, 3..5)], losses: vec![loss(1, 3..5)] };
        assert_eq!(find(&with_log(1, log(3..5)), 100), expected);

        let mut source = source();
        let new_id = Uuid([99; 16]);
        source.listing.topics.get_mut("in").unwrap().as_mut().unwrap().id = new_id;
        let finding = Finding::RecordsInNewTopic(name("in", 0));
        let offsets = Offset(10)..Offset(100);
        let loss = LossChange::Found(LossReport {
            key: key(0, &format!("m, source topic {new_id}")),
            offsets: vec![offsets],
            count: 0,
            detail: finding.to_string(),
        });
        assert_eq!(find(&source, 100), LateWrites { findings: vec![finding], losses: vec![loss] });
    }

    #[test]
    fn an_unreadable_partition_hides_no_other_and_an_unfinished_promotion_is_named() {
        let mut source = with_log(1, log(3..5));
        set_log(&mut source, "in", 0, Err(error("down")));
        let unreadable = Obstacle::PartitionUnreadable(name("in", 0), error("down"));
        let expected = [records(1, 3..5), Finding::Unreadable("in".into(), unreadable)];
        assert_eq!(find(&source, 100).findings, expected);

        source.listing.topics.insert("in".into(), Err(error("denied")));
        let unlisted = Obstacle::TopicUnreadable("in".into(), error("denied"));
        assert_eq!(find(&source, 100).findings, [Finding::Unreadable("in".into(), unlisted)]);

        let mut cluster = Cluster::new();
        cluster.promote(IN);
        let source = with_log(0, log(10..110));
        let found = LateWrites::find(&cluster.image, MIRROR, &source, &LateAborts::default());
        let findings = vec![Finding::StillPromoting(name("in", 0))];
        assert_eq!(found, LateWrites { findings, losses: vec![] });
    }

    #[test]
    fn each_finding_has_its_sentence() {
        let unreadable = Obstacle::TopicUnreadable("in".into(), error("denied"));
        for (finding, text) in [
            (
                Finding::StillPromoting(name("in", 0)),
                "in-0 is still being promoted; see `tidelog status`",
            ),
            (
                records(0, 3..5),
                "in-0 has records from offset 3 on only at the source, where its end offset is 5",
            ),
            (
                Finding::RecordsInNewTopic(name("in", 0)),
                "in-0 has records at the source, which has created the topic again; if its \
                 application has moved back to the source, don't produce them again",
            ),
            (
                Finding::OpenTransaction(name("in", 0)),
                "in-0 has an open transaction at the source; wait until it ends",
            ),
            (Finding::Unreadable("in".into(), unreadable), "topic in: denied"),
        ] {
            assert_eq!(finding.to_string(), text);
        }
    }
}
