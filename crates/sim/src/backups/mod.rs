//! Backups: the checks of restore points, and of what a restore brings back.
//!
//! `contents.rs` reads a point from the store, `point_checks.rs` compares it with what the clients
//! have written, and `replica_reads.rs` compares restored replicas with it. `restore_checks.rs`
//! watches a restore in progress. This file checks which points and packs exist.

pub mod contents;
pub mod point_checks;
pub mod replica_reads;
pub mod restore_checks;

use std::{collections::BTreeMap, rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use rand::{
    Rng as _, SeedableRng as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, IteratorRandom as _},
};
use tidelog_metadata::{MetadataImage, is_internal_topic};
use tidelog_remote::{keys, restore_point::RestorePoint};
use tidelog_types::backup::{BackupChain, PointName, RestoreSource};

use self::{
    contents::{PointContents, PointReader},
    point_checks::Acknowledgements,
};
use crate::{
    invariants::ClusterModel,
    scenario_config::{RESTORED_TOPIC, Scenario},
    situation_coverage::{Situation, reach},
    tiering::store::Store,
    transactions::clients::TransactionClients,
    violation::{Check, ensure},
};

/// The first seed that may have backups by default. The tests depend on lower ones.
const FIRST_SEED: u64 = 900;

/// A restore, and what it must bring back.
pub type PlannedRestore = (RestoreSource, Rc<PointContents>);

/// The checker's model of the restore points.
pub struct BackupModel {
    store: Arc<Store>,
    random: StdRng,
    /// How long a new point must stay. An outage may count as an epoch, and clocks may drift.
    kept_for: Duration,
    reader: PointReader,
    pub acknowledgements: Acknowledgements,
    chain: BackupChain,
    /// The committed points that are still in the store, oldest first.
    points: Vec<CommittedPoint>,
    /// The store's number of deletions at the last check.
    deletions: u64,
    /// How often the controller has found that a complete point has everything.
    pub completions: u64,
    /// The point for the restore of the cluster, with its score.
    disaster: Option<(f64, Disaster)>,
}

/// What is left of a cluster that is lost just after it has committed a point.
pub struct Disaster {
    pub restore: PlannedRestore,
    pub objects: BTreeMap<String, Bytes>,
}

struct CommittedPoint {
    prefix: String,
    name: PointName,
    committed_at: Duration,
    /// The keys of the packs and of the remote logs' objects that it reaches.
    reached: Vec<String>,
    contents: Rc<PointContents>,
}

/// Returns whether a seed has backups even without `--backups`.
pub fn is_backup_seed(seed: u64) -> bool {
    seed >= FIRST_SEED && seed % 10 == 4
}

impl BackupModel {
    /// Returns the model, if the scenario has backups.
    pub fn new(scenario: &Scenario, model: &ClusterModel) -> Option<BackupModel> {
        let tiering = scenario.backup_interval.and(model.tiering.as_ref())?;
        Some(BackupModel {
            store: Arc::clone(tiering.store()),
            random: StdRng::seed_from_u64(scenario.seed ^ 0xd15a),
            kept_for: tiering.plan.backup_retention * 2 / 3,
            reader: PointReader::default(),
            acknowledgements: Acknowledgements::default(),
            chain: BackupChain::default(),
            points: Vec::new(),
            deletions: 0,
            completions: 0,
            disaster: None,
        })
    }

    /// Checks a new point, and what the sweep has deleted. Call it after the model's own checks.
    pub fn check(&mut self, model: &mut ClusterModel, clients: Option<&TransactionClients>) {
        let (metadata, deletions) = (Arc::clone(model.metadata()), self.store.deletion_count());
        let before = std::mem::replace(&mut self.chain, metadata.backup().chain());
        let new = self.chain.latest.filter(|name| Some(*name) != before.latest);
        if let Some(name) = new {
            self.add_point(name, &metadata, model, clients);
        }
        if std::mem::replace(&mut self.deletions, deletions) != deletions || new.is_some() {
            self.check_existence(model.time.now);
        }
        // An idle cluster confirms its last point instead of storing another.
        if let Some(time_ms) = self.chain.current_ms.filter(|ms| Some(*ms) != before.current_ms)
            && let Some(contents) = self.last_complete()
        {
            self.acknowledgements.check(&contents, time_ms, &metadata);
            self.completions += 1;
        }
    }

    /// Returns the contents of the last complete point.
    pub fn last_complete(&self) -> Option<Rc<PointContents>> {
        let point = self.points.iter().rfind(|point| Some(point.name) == self.chain.complete);
        point.map(|point| Rc::clone(&point.contents))
    }

    /// Chooses a topic of any complete point. One that was deleted since comes first.
    pub fn plan_topic_restore(&mut self, metadata: &MetadataImage) -> Option<PlannedRestore> {
        let complete = self.points.iter().filter(|it| it.name.is_complete && self.exists(it));
        let topics = complete.flat_map(|point| {
            let topics = point.contents.point.topics.iter();
            let topics = topics.filter(|(_, it)| !it.is_unrestored(point.name));
            topics.filter(|(_, it)| !is_internal_topic(&it.name)).map(move |(id, _)| (point, *id))
        });
        let topics = Vec::from_iter(topics);
        let deleted = topics.iter().filter(|(_, id)| metadata.topics().get_by_id(*id).is_none());
        let (point, id) = deleted.choose(&mut self.random).or(topics.choose(&mut self.random))?;
        let (source, contents) = point.to_restore();
        Some((RestoreSource { topic: Some((*id, RESTORED_TOPIC.to_owned())), ..source }, contents))
    }

    /// Returns a complete point, and the store as it was when the point was committed.
    pub fn take_disaster(&mut self) -> Option<Disaster> {
        self.disaster.take().map(|(_, disaster)| disaster)
    }

    /// Returns the keys of all points and packs under any prefix.
    pub fn stored_keys(&self) -> Vec<String> {
        self.store.snapshot().into_keys().filter(|key| is_backup_key(key)).collect()
    }

    /// Checks that the sweep has deleted those of these keys that the newest point doesn't need.
    ///
    /// # Errors
    /// Names one that still exists.
    pub fn are_swept(&self, keys: &[String]) -> Result<(), String> {
        let newest = self.points.last().ok_or("there is no point")?;
        let mut own = keys.iter().filter(|key| key.starts_with(&newest.prefix));
        let left =
            own.find(|key| self.store.object(key).is_some() && !newest.reached.contains(key));
        left.map_or(Ok(()), |key| Err(format!("{key} still exists after {}", newest.name)))
    }

    fn add_point(
        &mut self,
        name: PointName,
        metadata: &MetadataImage,
        model: &mut ClusterModel,
        clients: Option<&TransactionClients>,
    ) {
        let state = metadata.remote().store().expect("a cluster with a point must have a prefix");
        let objects = &mut model.tiering.as_mut().expect("backups need a store").objects;
        let (prefix, previous) = (state.prefix.clone(), self.points.last());
        let bytes = contents::read_object(&self.store, &keys::restore_point(&prefix, name));
        let point = RestorePoint::decode(name.id, &bytes).expect("a committed point must decode");
        let mut reached = Vec::from_iter(point.packs().iter().map(|id| keys::pack(&prefix, *id)));
        for (id, partition) in point.partitions() {
            let remote = partition.copy.remote.unwrap_or_default();
            reached.extend(objects.keys_of(metadata, &prefix, id, remote));
        }
        let previous = previous.map(|point| &*point.contents);
        let contents = Rc::new(self.reader.read((name, point), previous, metadata, objects));
        point_checks::check_against_model(&contents, previous, model, clients);
        self.acknowledgements.check(&contents, name.time_ms, metadata);
        let score = contents.interest(previous) * self.random.random::<f64>();
        let point =
            CommittedPoint { prefix, name, committed_at: model.time.now, reached, contents };
        if !name.is_complete {
            reach(Situation::PartialPoint);
        } else if self.disaster.as_ref().is_none_or(|(best, _)| *best < score) {
            let disaster = Disaster { restore: point.to_restore(), objects: self.store.snapshot() };
            self.disaster = Some((score, disaster));
        }
        self.points.push(point);
    }

    /// A restore relies on this: as long as a point exists, so does all that it reaches.
    fn check_existence(&mut self, now: Duration) {
        let prefix = self.points.last().map(|point| point.prefix.clone());
        let is_gone = |it: &mut CommittedPoint| self.store.object(&it.key()).is_none();
        for point in self.points.extract_if(.., is_gone) {
            let is_needed = [self.chain.latest, self.chain.complete].contains(&Some(point.name));
            // After a fork, the other cluster decides about the old prefix.
            let is_own = self.chain.latest.is_some() && Some(&point.prefix) == prefix.as_ref();
            let age = now - point.committed_at;
            ensure!(
                Check::PointObjects,
                !is_needed && (age >= self.kept_for || !is_own),
                "{} is deleted after {age:?}, and the metadata has {:?}",
                point.key(),
                self.chain
            );
        }
        for point in &self.points {
            let missing = point.reached.iter().find(|key| self.store.object(key).is_none());
            ensure!(Check::PointObjects, missing.is_none(), "{} lacks {missing:?}", point.key());
        }
    }

    fn exists(&self, point: &CommittedPoint) -> bool {
        self.store.object(&point.key()).is_some()
    }
}

impl CommittedPoint {
    fn key(&self) -> String {
        keys::restore_point(&self.prefix, self.name)
    }

    fn to_restore(&self) -> PlannedRestore {
        let source = RestoreSource { prefix: self.prefix.clone(), point: self.name, topic: None };
        (source, Rc::clone(&self.contents))
    }
}

/// Returns whether this is the key of a restore point or of a pack.
pub fn is_backup_key(key: &str) -> bool {
    let name = key.rsplit('/').next().unwrap_or(key);
    keys::parse_pack(name).is_some() || PointName::parse(name).is_some()
}
