//! Drives uploads and local deletions with random writes, crashes and sweep epochs.

use std::collections::BTreeMap;

use proptest::{collection::vec, prelude::*};
use tidelog_remote::{
    Extent, Manifest,
    manifest::decode_page,
    tiering::{
        ObjectIds, TierStatus,
        local_log::{LocalDeletion, LocalLog},
        upload::{UploadEvent::*, UploadRound, UploadState::*},
    },
};
use tidelog_types::{
    LeaderEpoch, Offset,
    remote_log::{ObjectId, RemoteLog, SweepEpoch},
};

use super::{leader, upload::facts};
use crate::examples::chunk;

#[derive(Debug, Clone, Copy)]
enum Step {
    Produce(i64),
    /// The leader performs the next actions of its round.
    Upload(usize),
    Crash,
    NextEpoch,
    DeleteLocally,
}

/// A leader, its metadata and the store. Each record has 10 bytes.
#[derive(Default)]
struct World {
    local_start: i64,
    log_end: i64,
    committed: RemoteLog,
    epoch: SweepEpoch,
    rounds: u64,
    round: Option<UploadRound<()>>,
    /// The offsets of the unfinished chunk.
    building: std::ops::Range<i64>,
    in_flight: Vec<ObjectId>,
    objects: BTreeMap<ObjectId, Vec<u8>>,
}

impl World {
    fn begin_round(&mut self) -> UploadRound<()> {
        let status = leader(0..0, self.local_start..self.log_end);
        let mut facts = facts(TierStatus { log: self.committed, ..status });
        facts.sizes.page_chunks = 3;
        self.rounds += 1;
        UploadRound::new(facts, ObjectIds::new(self.epoch, self.rounds * 1000))
    }

    fn put(&mut self, id: ObjectId, object: &[u8]) {
        assert_eq!(self.objects.insert(id, object.to_vec()), None, "{id} was overwritten");
    }

    fn manifest(&self, id: ObjectId) -> Manifest {
        Manifest::decode(id, &self.objects[&id]).expect("a manifest must decode")
    }

    fn perform_action(&mut self) {
        let mut round = self.round.take().unwrap_or_else(|| self.begin_round());
        let mut event = Done;
        match round.state().clone() {
            CheckingClaim | LoadingSnapshot { .. } => {}
            ReadingManifest(id) => event = ManifestRead(self.manifest(id)),
            BeginningChunk { start, .. } => self.building = start.0..start.0,
            ReadingBlock(wanted) if wanted.is_empty() => event = NoBlock,
            ReadingBlock(wanted) => {
                self.building.end = wanted.end.0.min(wanted.start.0 + 4);
                let offsets = wanted.start..Offset(self.building.end);
                event = BlockRead { offsets, last_epoch: LeaderEpoch(2) };
            }
            AddingBlock => {
                event = BlockAdded { batch_bytes: self.chunk_bytes(), epoch: self.epoch }
            }
            WritingChunk(id) => {
                self.in_flight.push(id);
                let chunk = Extent { id, ..chunk(self.building.clone(), self.chunk_bytes(), 1) };
                event = ChunkSent { chunk, now_ms: 1, epoch: self.epoch };
            }
            AwaitingChunks => {
                for id in std::mem::take(&mut self.in_flight) {
                    self.put(id, &[]);
                }
            }
            WritingPage { id, object } => self.put(id, &object),
            WritingManifest { id, manifest, .. } => self.put(id, &manifest.encode(id)),
            RecheckingClaim => event = ClaimRechecked { epoch: self.epoch, has_forked: false },
            Committing(next) => {
                self.committed = next;
                return;
            }
            Failed(_) => return,
            state => panic!("a leader without a gap is in {state:?}"),
        }
        round.on_event(event);
        self.round = Some(round);
    }

    fn chunk_bytes(&self) -> u64 {
        (self.building.end - self.building.start).unsigned_abs() * 10
    }

    fn delete_locally(&mut self) {
        let local = LocalLog {
            start: Offset(self.local_start),
            high_watermark: Offset(self.log_end),
            committed: self.committed,
            uploaded_end: self.committed.end(),
            deletable_below: Offset(self.log_end),
            damage: &[],
            pinned_from: None,
        };
        if let LocalDeletion::Deleting(end) = local.on_manifest_read(self.committed) {
            self.local_start = end.0;
        }
    }

    /// Returns the offset up to which the committed manifest lists durable chunks without a gap.
    fn stored_end(&self) -> i64 {
        let Some(id) = self.committed.manifest() else { return 0 };
        let mut end = 0;
        for extent in self.manifest(id).extents {
            let chunks = if extent.is_page() {
                decode_page(&extent, &self.objects[&extent.id]).expect("a page must decode")
            } else {
                vec![extent]
            };
            for chunk in chunks {
                assert!(chunk.start.0 == end && self.objects.contains_key(&chunk.id), "{chunk:?}");
                end = chunk.end.0;
            }
        }
        end
    }
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (1..40_i64).prop_map(Step::Produce),
        8 => (1..25_usize).prop_map(Step::Upload),
        1 => Just(Step::Crash),
        1 => Just(Step::NextEpoch),
        2 => Just(Step::DeleteLocally),
    ]
}

proptest! {
    #[test]
    fn a_committed_manifest_covers_whatever_leaves_the_disk(steps in vec(any_step(), 1..60)) {
        let mut world = World::default();
        for step in steps {
            match step {
                Step::Produce(records) => world.log_end += records,
                Step::Upload(actions) => (0..actions).for_each(|_| world.perform_action()),
                Step::Crash => {
                    world.round = None;
                    world.in_flight.clear();
                }
                Step::NextEpoch => world.epoch.0 += 1,
                Step::DeleteLocally => world.delete_locally(),
            }
            let stored_end = world.stored_end();
            prop_assert_eq!(stored_end, world.committed.end().0);
            prop_assert_eq!(world.committed.bytes(), stored_end.unsigned_abs() * 10);
            prop_assert!(world.local_start <= stored_end);
        }
        for _ in 0..world.log_end * 10 + 100 {
            world.perform_action();
        }
        prop_assert_eq!(world.stored_end(), world.log_end);
    }
}
