//! The active controller's attempt to take one restore point.
//!
//! | state | the controller | durable afterwards |
//! |---|---|---|
//! | `ReadingPrevious` | reads the chain's latest point, which the new one extends | |
//! | `ListingPoints`, `ReadingEarlier` | without that one, finds the deleted topics | |
//! | `Pausing` | has all leaders take their cuts, with [`super::pause`] | |
//! | `ConfirmingController` | commits the unchanged chain | |
//! | `Copying` | has the leaders upload, with [`super::partition_copy`] | their packs |
//! | `ListingPacks` | if due, checks that the inherited packs still exist | |
//! | `Assembling`, `ReportingLostPack` | combines the results, with [`super::assembly`] | |
//! | `Storing` | writes the point, unless the previous one equals it | the point |
//! | `Committing` | commits the chain, which names the point | the chain |
//!
//! No attempt is resumed. If an action fails or the controller dies, the next attempt begins at the
//! top, and extends the chain's latest point again. Packs that no point names are left to the
//! sweep. A point that was stored and never committed is valid, and can be restored.
//!
//! A leader that fails doesn't end the attempt. Its partitions keep their copies from the previous
//! point, and the new point is *partial*.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use bytes::Bytes;
use tidelog_types::{
    BrokerId,
    backup::{BackupChain, PointName},
    remote_log::{KeptPoint, ObjectId, SweepEpoch},
};

use super::assembly::{ClusterFacts, ClusterResults, NodeResults};
use crate::restore_point::{CopyFailure, RestorePoint};

/// One attempt to take a point.
#[derive(Debug)]
pub struct PointAttempt {
    facts: AttemptFacts,
    basis: PointBasis,
    state: AttemptState,
    /// The point that the store has confirmed in this attempt.
    stored: Option<PointName>,
}

/// What the controller knows when an attempt begins.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AttemptFacts {
    /// The chain in the metadata.
    pub chain: BackupChain,
    /// The epoch of new objects.
    pub epoch: SweepEpoch,
    /// The oldest sweep point that the metadata keeps.
    pub oldest_sweep_point: Option<KeptPoint>,
    /// Whether an operator, or the deletion of a topic, waits for this point.
    pub is_requested: bool,
    /// Whether a pack may have been removed, or marked as damaged, since the last point.
    pub must_check_packs: bool,
}

/// The earlier point on which a new one builds.
#[derive(Debug)]
enum PointBasis {
    /// The store has no intact point.
    Nothing,
    /// The chain's latest point, whose copies the leaders extend.
    Previous { name: PointName, point: RestorePoint },
    /// The newest intact point in the store. It only names deleted topics, and the leaders copy
    /// their whole logs.
    Earlier { name: PointName, point: RestorePoint },
}

/// The action that is in flight.
#[derive(Debug)]
enum AttemptState {
    NotStarted,
    ReadingPrevious {
        name: PointName,
    },
    ListingPoints,
    /// `older` has the points that are tried if this one is damaged, oldest first.
    ReadingEarlier {
        name: PointName,
        older: Vec<PointName>,
    },
    Pausing,
    ConfirmingController {
        pause: SharedPause,
    },
    Copying {
        pause: SharedPause,
    },
    ListingPacks {
        copies: CopiedLogs,
    },
    Assembling {
        copies: CopiedLogs,
        packs: Option<PackListing>,
    },
    ReportingLostPack {
        assembled: AssembledPoint,
    },
    Storing {
        taken: TakenPoint,
    },
    Committing {
        taken: TakenPoint,
    },
    Ended,
}

/// A pause that has ended on all of `nodes` after it had begun on all of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedPause {
    /// The id under which the nodes keep their cuts.
    pub attempt: u64,
    /// When it began, in milliseconds since 1970.
    pub time_ms: i64,
    /// The nodes that were to pause.
    pub leaders: BTreeSet<BrokerId>,
    /// Those that have paused.
    pub nodes: BTreeSet<BrokerId>,
}

/// The packs under the cluster's prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackListing {
    /// All that exist.
    pub stored: BTreeSet<ObjectId>,
    /// Those that a verification has marked as damaged.
    pub damaged: BTreeSet<ObjectId>,
}

#[derive(Debug)]
struct CopiedLogs {
    /// The id of the new point's object.
    id: ObjectId,
    time_ms: i64,
    results: ClusterResults,
}

/// A point that is not stored yet.
#[derive(Debug)]
struct AssembledPoint {
    taken: TakenPoint,
    point: Arc<RestorePoint>,
    /// `None` if the previous point equals it, and serves in its place.
    bytes: Option<Bytes>,
}

/// The result of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TakenPoint {
    /// The point.
    pub name: PointName,
    /// The kinds of failures that make it partial.
    pub failures: BTreeSet<CopyFailure>,
}

/// When the controller takes the next point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextPoint {
    /// After `backup.interval.ms`.
    AfterInterval,
    /// After the shortest delay, because an upload makes progress.
    AtOnce,
    /// After a delay that doubles each time.
    AfterBackoff,
}

/// What the controller must do next. The result is [`Event::Done`] unless another one is named.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Read the chain's latest point. The result is [`Event::PointRead`] or
    /// [`Event::PointDamaged`].
    ReadPrevious(PointName),
    /// List the stored points. The result is [`Event::PointsListed`].
    ListPoints,
    /// Read a listed point, with the same results as [`Action::ReadPrevious`].
    ReadEarlier(PointName),
    /// Have all leaders take their cuts. The result is [`Event::Paused`].
    PauseLeaders,
    /// Commit the unchanged chain. That proves that this node is still the controller, so that its
    /// metadata names all leaders of the time of the pause.
    ConfirmController,
    /// Have nodes upload their logs up to their cuts. The result is [`Event::Copied`].
    CopyLogs {
        /// The id under which they keep their cuts.
        attempt: u64,
        /// The nodes.
        nodes: BTreeSet<BrokerId>,
        /// The point whose copies they extend.
        previous: Option<PointName>,
    },
    /// List the packs. The result is [`Event::PacksListed`].
    ListPacks,
    /// Describe the metadata of [`Action::ConfirmController`]. The result is
    /// [`Event::ClusterDescribed`], whose processing time grows with the size of the point.
    DescribeCluster,
    /// Report that earlier points need a pack that is lost.
    ReportLostPack {
        /// One such pack.
        pack: ObjectId,
        /// Whether it exists, and a verification has marked it.
        is_damaged: bool,
    },
    /// Write the point to the store.
    StorePoint {
        /// Its name.
        name: PointName,
        /// Its contents.
        point: Arc<RestorePoint>,
        /// Its object.
        bytes: Bytes,
    },
    /// Replace the chain, if it still is that of [`AttemptFacts`].
    CommitChain(BackupChain),
    /// Report the point. The attempt has ended.
    Finish(TakenPoint),
}

/// The start of an attempt, or the result of an [`Action`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The attempt begins.
    Started,
    /// The action has succeeded.
    Done,
    /// The point was read.
    PointRead(RestorePoint),
    /// The point is missing or damaged.
    PointDamaged,
    /// The store has these points, oldest first.
    PointsListed(Vec<PointName>),
    /// The leaders have taken their cuts, and resumed.
    Paused(SharedPause),
    /// All nodes have responded, or timed out.
    Copied {
        /// The results of those that have succeeded.
        results: BTreeMap<BrokerId, NodeResults>,
        /// A random number for the name of the point.
        random: u64,
    },
    /// The store has these packs.
    PacksListed(PackListing),
    /// The cluster had this metadata.
    ClusterDescribed(ClusterFacts),
}

impl PointAttempt {
    /// Creates an attempt that waits for [`Event::Started`].
    #[must_use]
    pub fn new(facts: AttemptFacts) -> PointAttempt {
        let state = AttemptState::NotStarted;
        PointAttempt { facts, basis: PointBasis::Nothing, state, stored: None }
    }

    /// Takes the result of the last action, and returns the next one.
    pub fn on_event(&mut self, event: Event) -> Action {
        use AttemptState::*;
        let action = match (mem::replace(&mut self.state, Ended), event) {
            (NotStarted, Event::Started) => match self.facts.chain.latest {
                Some(name) => self.enter(ReadingPrevious { name }, Action::ReadPrevious(name)),
                None => self.enter(ListingPoints, Action::ListPoints),
            },
            (ReadingPrevious { name }, Event::PointRead(point)) => {
                self.pause(PointBasis::Previous { name, point })
            }
            (ReadingPrevious { .. }, Event::PointDamaged) => {
                self.enter(ListingPoints, Action::ListPoints)
            }
            (ListingPoints, Event::PointsListed(names)) => self.read_newest(names),
            (ReadingEarlier { name, .. }, Event::PointRead(point)) => {
                self.pause(PointBasis::Earlier { name, point })
            }
            (ReadingEarlier { older, .. }, Event::PointDamaged) => self.read_newest(older),

            (Pausing, Event::Paused(pause)) => {
                self.enter(ConfirmingController { pause }, Action::ConfirmController)
            }
            (ConfirmingController { pause }, Event::Done) => self.copy_logs(pause),
            (Copying { pause }, Event::Copied { results, random }) => {
                self.on_copied(pause, results, random)
            }
            (ListingPacks { copies }, Event::PacksListed(packs)) => {
                self.enter(Assembling { copies, packs: Some(packs) }, Action::DescribeCluster)
            }
            (Assembling { copies, packs }, Event::ClusterDescribed(cluster)) => {
                self.assemble(copies, packs, cluster)
            }
            (ReportingLostPack { assembled }, Event::Done) => self.store(assembled),
            (Storing { taken }, Event::Done) => {
                self.stored = Some(taken.name);
                let chain = self.facts.chain.with_point(taken.name);
                self.enter(Committing { taken }, Action::CommitChain(chain))
            }
            (Committing { taken }, Event::Done) => Action::Finish(taken),
            (state, event) => panic!("a restore point in {state:?} got {event:?}"),
        };
        self.check_invariants();
        action
    }

    /// Returns the point whose copies the leaders extend.
    #[must_use]
    pub fn previous(&self) -> Option<&RestorePoint> {
        match &self.basis {
            PointBasis::Previous { point, .. } => Some(point),
            PointBasis::Earlier { .. } | PointBasis::Nothing => None,
        }
    }

    /// Asserts that the chain gets only a point that this attempt has stored or read.
    pub fn check_invariants(&self) {
        if let AttemptState::Committing { taken } = &self.state {
            let name = Some(taken.name);
            let is_stored = name == self.stored || name == self.previous_name();
            assert!(is_stored, "the chain would name {}, which is not stored", taken.name);
        }
    }

    fn read_newest(&mut self, mut names: Vec<PointName>) -> Action {
        let Some(name) = names.pop() else { return self.pause(PointBasis::Nothing) };
        self.enter(AttemptState::ReadingEarlier { name, older: names }, Action::ReadEarlier(name))
    }

    fn pause(&mut self, basis: PointBasis) -> Action {
        self.basis = basis;
        self.enter(AttemptState::Pausing, Action::PauseLeaders)
    }

    fn copy_logs(&mut self, pause: SharedPause) -> Action {
        let action = Action::CopyLogs {
            attempt: pause.attempt,
            nodes: pause.nodes.clone(),
            previous: self.previous_name(),
        };
        self.enter(AttemptState::Copying { pause }, action)
    }

    fn on_copied(
        &mut self,
        pause: SharedPause,
        copied: BTreeMap<BrokerId, NodeResults>,
        random: u64,
    ) -> Action {
        let were_paused = copied.keys().all(|node| pause.nodes.contains(node));
        assert!(were_paused, "a point would have cuts from outside of {pause:?}");
        let copies = CopiedLogs {
            id: ObjectId { epoch: self.facts.epoch, random },
            time_ms: pause.time_ms,
            results: ClusterResults { leaders: pause.leaders, copied },
        };
        // Later points inherit packs without reading them, so a loss would go unnoticed.
        let must_list = match self.previous_name() {
            Some(previous) => self.facts.must_check_packs || previous.id.epoch != self.facts.epoch,
            None => false,
        };
        if must_list {
            self.enter(AttemptState::ListingPacks { copies }, Action::ListPacks)
        } else {
            self.enter(AttemptState::Assembling { copies, packs: None }, Action::DescribeCluster)
        }
    }

    fn assemble(
        &mut self,
        copies: CopiedLogs,
        packs: Option<PackListing>,
        cluster: ClusterFacts,
    ) -> Action {
        let CopiedLogs { id, time_ms, results } = copies;
        let no_point = RestorePoint::default();
        let previous = self.previous().unwrap_or(&no_point);
        let stored_packs = match &packs {
            Some(listing) => &listing.stored - &listing.damaged,
            None => previous.packs().into_iter().chain(results.packs()).collect(),
        };
        let mut point = RestorePoint {
            metadata: cluster.metadata,
            topics: results.into_topics(&cluster.topics, previous),
            deleted: Vec::new(),
        };
        self.note_deleted_topics(&mut point);
        let mut report = None;
        if let Some(listing) = packs
            && let Some(pack) = point.drop_lost_copies(&stored_packs)
        {
            let is_damaged = listing.damaged.contains(&pack);
            report = Some(Action::ReportLostPack { pack, is_damaged });
        }

        let failures = point.failures(|topic_id| cluster.topics[&topic_id].is_being_restored);
        let sequence = self.facts.chain.sequence + 1;
        let name = PointName { sequence, time_ms, id, is_complete: failures.is_empty() };
        assert_restorable(name, &point, &stored_packs);
        let bytes =
            if self.can_reuse_previous(name, &point) { None } else { Some(point.encode(id)) };
        let taken = TakenPoint { name, failures };
        let assembled = AssembledPoint { taken, point: Arc::new(point), bytes };
        match report {
            Some(report) => self.enter(AttemptState::ReportingLostPack { assembled }, report),
            None => self.store(assembled),
        }
    }

    fn note_deleted_topics(&self, new: &mut RestorePoint) {
        let (PointBasis::Previous { name, point } | PointBasis::Earlier { name, point }) =
            &self.basis
        else {
            return;
        };
        let mut expired_below = 0;
        if let Some(base) = self.facts.oldest_sweep_point
            && base.is_swept
            && let Some(oldest) = base.backups.oldest_needed()
        {
            expired_below = oldest.sequence;
        }
        new.note_deleted(point, *name, expired_below);
    }

    /// An idle cluster stores one point in each epoch, so that its sweep can advance.
    fn can_reuse_previous(&self, new_name: PointName, new: &RestorePoint) -> bool {
        let PointBasis::Previous { name, point } = &self.basis else { return false };
        !self.facts.is_requested
            && name.id.epoch == new_name.id.epoch
            && name.is_complete == new_name.is_complete
            && point == new
    }

    fn store(&mut self, assembled: AssembledPoint) -> Action {
        let AssembledPoint { mut taken, point, bytes } = assembled;
        if let Some(bytes) = bytes {
            let action = Action::StorePoint { name: taken.name, point, bytes };
            return self.enter(AttemptState::Storing { taken }, action);
        }
        let mut chain = self.facts.chain;
        if taken.name.is_complete {
            chain.current_ms = Some(taken.name.time_ms);
        }
        taken.name = self.previous_name().expect("only the previous point can be reused");
        self.enter(AttemptState::Committing { taken }, Action::CommitChain(chain))
    }

    fn previous_name(&self) -> Option<PointName> {
        match self.basis {
            PointBasis::Previous { name, .. } => Some(name),
            PointBasis::Earlier { .. } | PointBasis::Nothing => None,
        }
    }

    fn enter(&mut self, state: AttemptState, action: Action) -> Action {
        self.state = state;
        action
    }
}

impl TakenPoint {
    /// Returns whether a retry would not improve the point, so that a request can be answered.
    #[must_use]
    pub fn is_final(&self) -> bool {
        self.failures.iter().all(|failure| failure.needs_repair())
    }

    /// Returns when the next point is due.
    #[must_use]
    pub fn next_point(&self) -> NextPoint {
        if self.failures.is_empty() {
            NextPoint::AfterInterval
        } else if self.failures.contains(&CopyFailure::Behind) {
            NextPoint::AtOnce
        } else {
            NextPoint::AfterBackoff
        }
    }
}

/// Asserts that a point names only packs that were stored. A complete point lets the older ones
/// expire, so it may also lack nothing but topics that are being restored.
fn assert_restorable(name: PointName, point: &RestorePoint, stored_packs: &BTreeSet<ObjectId>) {
    for (id, backup) in point.partitions() {
        for pack in backup.packs() {
            assert!(stored_packs.contains(&pack), "{name} needs {pack}, which was not stored");
        }
        let is_lacking = backup.failure.is_some_and(|failure| failure != CopyFailure::Loading);
        assert!(!(name.is_complete && is_lacking), "{name} lacks {id}: {:?}", backup.failure);
    }
}

#[cfg(test)]
mod tests;
