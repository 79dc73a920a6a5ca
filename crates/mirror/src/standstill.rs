//! Decides whether a topic is ready for a planned promotion: idle at the source, and copied.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
    time::Duration,
};

use tidelog_metadata::MetadataImage;
use tidelog_types::{TopicId, backup::RestoredOffset};

use crate::{
    obstacle::Obstacle,
    snapshot::{Progress, Snapshot},
};

/// How long a topic must be unchanged at the source before a planned promotion.
pub const STANDSTILL: Duration = Duration::from_secs(5);

/// Whether a planned promotion may take a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    /// The topic is idle at the source, and all its records are stable here.
    Ready,
    /// The promotion must wait.
    Waits(Obstacle),
}

/// The time since which each topic is unchanged at the source. A new controller counts from its
/// first snapshot.
#[derive(Debug, Default)]
pub struct Standstill {
    topics: BTreeMap<TopicId, Unchanged>,
}

#[derive(Debug, Clone, Copy)]
struct Unchanged {
    fingerprint: u64,
    since: Duration,
}

impl Standstill {
    /// Compares a snapshot with the previous one. Returns the readiness of its topics, by name.
    pub fn on_snapshot(
        &mut self,
        snapshot: &Snapshot,
        progress: &Progress,
        image: &MetadataImage,
        now: Duration,
    ) -> BTreeMap<Arc<str>, Readiness> {
        let before = std::mem::take(&mut self.topics);
        for (id, fingerprint) in fingerprints(snapshot) {
            let unchanged = match before.get(&id) {
                Some(known) if known.fingerprint == fingerprint => *known,
                Some(_) | None => Unchanged { fingerprint, since: now },
            };
            self.topics.insert(id, unchanged);
        }

        let mut unreached = BTreeMap::from_iter(snapshot.unreached(image, progress));
        let mut topics = BTreeMap::new();
        for (id, unchanged) in &self.topics {
            let Some(topic) = image.topics().get_by_id(*id) else { continue };
            let readiness = if now < unchanged.since + STANDSTILL {
                Readiness::Waits(Obstacle::InUse(topic.shared_name()))
            } else if let Some(lag) = unreached.remove(id) {
                Readiness::Waits(lag)
            } else {
                Readiness::Ready
            };
            topics.insert(topic.shared_name(), readiness);
        }
        // An obstacle at the source outranks the two above.
        for (name, obstacle) in &snapshot.obstacles {
            topics.insert(Arc::clone(name), Readiness::Waits(obstacle.clone()));
        }
        topics
    }
}

/// Returns a number for each topic that changes with its logs or its groups' offsets.
fn fingerprints(snapshot: &Snapshot) -> BTreeMap<TopicId, u64> {
    let mut hashers: BTreeMap<_, DefaultHasher> = BTreeMap::new();
    for (id, log) in &snapshot.partitions {
        let hasher = hashers.entry(id.topic_id).or_default();
        log.end.hash(hasher);
        log.leader_epoch.hash(hasher);
    }
    for group in &snapshot.groups {
        for RestoredOffset { id, offset, metadata } in &group.offsets {
            let hasher = hashers.entry(id.topic_id).or_default();
            group.group_id.hash(hasher);
            id.partition.hash(hasher);
            offset.hash(hasher);
            metadata.hash(hasher);
        }
    }
    hashers.into_iter().map(|(id, hasher)| (id, hasher.finish())).collect()
}

#[cfg(test)]
mod tests {
    use tidelog_types::{LeaderEpoch, Offset};

    use super::*;
    use crate::{
        fixtures::{Cluster, IN, name, progress, source},
        obstacle::Lag,
    };

    /// Returns the readiness of `in`, if its second snapshot comes at `now` and has this change.
    fn readiness(change: fn(&mut Snapshot), copied_end: i64, now: Duration) -> Readiness {
        let cluster = Cluster::new();
        let mut snapshot = cluster.snapshot(&source());
        let progress = progress(copied_end, 200);
        let start = Duration::from_secs(60);
        let mut standstill = Standstill::default();
        standstill.on_snapshot(&snapshot, &progress, &cluster.image, start);
        change(&mut snapshot);
        standstill.on_snapshot(&snapshot, &progress, &cluster.image, start + now)["in"].clone()
    }

    #[test]
    fn a_topic_is_ready_once_it_is_copied_and_has_been_unchanged_for_five_seconds() {
        let in_use = Readiness::Waits(Obstacle::InUse("in".into()));
        assert_eq!(readiness(|_| {}, 100, Duration::from_millis(4999)), in_use);
        assert_eq!(readiness(|_| {}, 100, Duration::from_millis(5000)), Readiness::Ready);
        let lag = Lag::Records { log_end: Offset(99), source_end: Offset(100) };
        let behind = Readiness::Waits(Obstacle::Behind { partition: "in-0".into(), lag });
        assert_eq!(readiness(|_| {}, 99, Duration::from_secs(6)), behind);
    }

    #[test]
    fn a_write_an_election_or_a_commit_restarts_the_wait_and_retention_does_not() {
        let changes: [fn(&mut Snapshot); 5] = [
            |snapshot| snapshot.partitions.get_mut(&IN).unwrap().end = Offset(99),
            |snapshot| snapshot.partitions.get_mut(&IN).unwrap().leader_epoch = LeaderEpoch(0),
            |snapshot| snapshot.groups[0].offsets[0].offset = Offset(51),
            |snapshot| snapshot.groups[0].offsets[0].metadata = "other".into(),
            |snapshot| snapshot.groups[0].group_id = "other".into(),
        ];
        for change in changes {
            let in_use = Readiness::Waits(Obstacle::InUse("in".into()));
            assert_eq!(readiness(change, 100, STANDSTILL), in_use);
        }
        let trim = |snapshot: &mut Snapshot| {
            snapshot.partitions.get_mut(&IN).unwrap().start = Offset(20);
        };
        assert_eq!(readiness(trim, 100, STANDSTILL), Readiness::Ready);
    }

    #[test]
    fn an_obstacle_at_the_source_is_named_first() {
        let open = |snapshot: &mut Snapshot| {
            snapshot.obstacles.insert("in".into(), Obstacle::OpenTransaction(name("in", 0)));
        };
        let expected = Readiness::Waits(Obstacle::OpenTransaction(name("in", 0)));
        assert_eq!(readiness(open, 99, Duration::ZERO), expected);
    }
}
