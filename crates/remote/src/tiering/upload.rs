//! One round of a leader's uploads: chunks, then pages and a manifest, then the commit.
//!
//! The leader reads offsets, not files, because segments differ between replicas.
//!
//! | [`UploadState`] | what is durable if the leader dies in it |
//! |---|---|
//! | `CheckingClaim` to `LoadingSnapshot` | nothing new |
//! | `BeginningChunk` to `RecheckingClaim` | objects that no manifest in the metadata reaches |
//! | `Committing` | all objects, and possibly the new remote log |
//!
//! The next leader never continues a round. It begins its own at the committed remote end, and the
//! sweep deletes the objects that were not committed. The controller rejects a deposed leader's
//! commit, because it names the leader epoch and the previous manifest. No replica deletes a record
//! before the commit.

use std::{fmt::Debug, ops::Range};

use bytes::Bytes;
use tidelog_types::{
    LeaderEpoch, Offset,
    remote_log::{ObjectId, RemoteLog, RemoteRecords, SweepEpoch},
};

use super::{ObjectIds, TierStatus, TieringError, adoption::ManifestSearch, summarize};
use crate::{Extent, Manifest, Sizes};

/// The most chunks of one round. They are written concurrently, as far as memory allows.
const CHUNKS_MAX: usize = 8;

/// What a round knows when it begins.
#[derive(Debug, Clone, Copy)]
pub struct UploadFacts {
    /// The leader's state.
    pub status: TierStatus,
    /// The sizes of the objects.
    pub sizes: Sizes,
    /// The size of the batches at which the node's memory ends a chunk.
    pub chunk_bytes_max: u64,
    /// Whether the list of losses may have the offset at the remote end. The remote log was then
    /// emptied, and its records are uploaded for the second time.
    pub is_repeated: bool,
    /// `retention.ms`
    pub retention_ms: i64,
    /// Whether the topic has `retention.groups`.
    pub names_groups: bool,
    /// The first offset that arrived late, and for how many more milliseconds such records stay.
    pub grace: Option<(Offset, i64)>,
}

/// What the shell has to do next. `E` is its error for a failed read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UploadState<E> {
    /// Checks that the store has the cluster's claim.
    CheckingClaim,
    /// Reads the committed manifest.
    ReadingManifest(ObjectId),
    /// Lists the partition's manifests, because the metadata may be older than the log.
    ListingManifests,
    /// Reads one of those manifests.
    ReadingCandidate(ObjectId),
    /// Logs that the round commits a manifest from the store, which ends at this offset.
    ReportingAdoption(Offset),
    /// Decodes the producer state and the leader epochs that the round continues.
    LoadingSnapshot {
        /// The encoded snapshot, unless the remote log is empty.
        snapshot: Option<Bytes>,
        /// Whether to drop the producers. They may have written in a gap, so their sequences are
        /// unknown.
        forgets_producers: bool,
    },
    /// Reserves memory, and begins a chunk.
    BeginningChunk {
        /// The chunk's first offset.
        start: Offset,
        /// The memory that the chunk may need.
        memory_bytes: u64,
    },
    /// Reads the first local batches of these offsets.
    ReadingBlock(Range<Offset>),
    /// Adds those batches to the chunk and to the snapshot.
    AddingBlock,
    /// Finishes the chunk under this id, and begins to write it.
    WritingChunk(ObjectId),
    /// Waits until all chunks are durable.
    AwaitingChunks,
    /// Writes a page.
    WritingPage {
        /// The page's id.
        id: ObjectId,
        /// Its contents.
        object: Bytes,
    },
    /// Writes a manifest, with the round's snapshot.
    WritingManifest {
        /// The manifest's id.
        id: ObjectId,
        /// The start of the remote log.
        start: Offset,
        /// The manifest, which still has the previous snapshot.
        manifest: Manifest,
    },
    /// Checks the claim again. A directory that was unmounted during the round has taken the
    /// objects in the store's place.
    RecheckingClaim,
    /// Commits this remote log, which ends the round.
    Committing(RemoteLog),
    /// The round has ended without a commit.
    Failed(UploadFailure<E>),
}

/// The result of the shell's action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UploadEvent<E> {
    /// An action without a result has succeeded.
    Done,
    /// The committed manifest was read.
    ManifestRead(Manifest),
    /// The store lacks the committed manifest.
    ManifestMissing(E),
    /// The read of the committed manifest has failed in another way.
    ManifestUnreadable(E),
    /// The folder has these manifests, oldest epoch first.
    ManifestsListed(Vec<ObjectId>),
    /// A listed manifest was read.
    CandidateRead {
        /// The manifest.
        manifest: Manifest,
        /// The leader epoch of its last offset in the leader's log.
        own_epoch: LeaderEpoch,
    },
    /// A listed manifest is missing or damaged.
    CandidateDamaged,
    /// The leader has read batches, and still leads.
    BlockRead {
        /// The offsets from the first batch's base offset to the end of the last batch.
        offsets: Range<Offset>,
        /// The leader epoch of the last batch.
        last_epoch: LeaderEpoch,
    },
    /// The leader has no more decided batches.
    NoBlock,
    /// The chunk has the block.
    BlockAdded {
        /// The size of the chunk's batches so far.
        batch_bytes: u64,
        /// The cluster's sweep epoch at this time.
        epoch: SweepEpoch,
    },
    /// The write of a chunk is in flight.
    ChunkSent {
        /// The chunk.
        chunk: Extent,
        /// The time, in milliseconds since 1970.
        now_ms: i64,
        /// The cluster's sweep epoch at this time.
        epoch: SweepEpoch,
    },
    /// The store still has the claim with which the round began.
    ClaimRechecked {
        /// The cluster's sweep epoch at this time.
        epoch: SweepEpoch,
        /// Whether the cluster has moved to another prefix meanwhile.
        has_forked: bool,
    },
}

/// The reason why a round commits nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UploadFailure<E> {
    /// There was nothing to upload after all.
    Outdated,
    /// The committed manifest can't be read, and no other one takes its place.
    Manifest(E),
    /// These offsets are in neither tier, and no record follows them yet.
    Gap(Range<Offset>),
    /// An operator has to act.
    Refused(TieringError),
}

/// One round of uploads.
#[derive(Debug)]
pub struct UploadRound<E> {
    state: UploadState<E>,
    facts: UploadFacts,
    ids: ObjectIds,
    search: ManifestSearch,
    /// Why the committed manifest could not be read.
    manifest_error: Option<E>,
    /// The manifest that the round extends.
    manifest: Manifest,
    is_adopted: bool,
    /// The start of the new remote log.
    start: Offset,
    /// The offsets between the manifest's end and the local start. Usually there are none.
    gap: Range<Offset>,
    /// The offset after the last batch that the round has read.
    read_end: Offset,
    /// The size of the batches in the unfinished chunk, and the size at which it is full.
    chunk_bytes: u64,
    chunk_bytes_max: u64,
    sent_chunks: usize,
    sent_bytes: u64,
    durable_chunks: usize,
    /// The records of the new remote log, once their manifest is durable.
    written: Option<RemoteRecords>,
    summary: RemoteRecords,
}

impl<E: Debug> UploadRound<E> {
    /// Begins a round in the sweep epoch of `ids`.
    #[must_use]
    pub fn new(facts: UploadFacts, ids: ObjectIds) -> UploadRound<E> {
        assert!(facts.status.is_leader(), "a follower would upload: {facts:?}");
        let start = facts.status.log.start;
        UploadRound {
            state: UploadState::CheckingClaim,
            facts,
            ids,
            search: ManifestSearch::default(),
            manifest_error: None,
            manifest: Manifest::default(),
            is_adopted: false,
            start,
            gap: start..start,
            read_end: start,
            chunk_bytes: 0,
            chunk_bytes_max: 0,
            sent_chunks: 0,
            sent_bytes: 0,
            durable_chunks: 0,
            written: None,
            summary: RemoteRecords::default(),
        }
    }

    /// Returns what the shell has to do next.
    #[must_use]
    pub fn state(&self) -> &UploadState<E> {
        &self.state
    }

    /// Takes the result of the present state's action.
    pub fn on_event(&mut self, event: UploadEvent<E>) {
        use {UploadEvent::*, UploadState::*};
        self.state = match (&self.state, event) {
            (CheckingClaim, Done) => match self.facts.status.log.manifest() {
                Some(id) => ReadingManifest(id),
                None => self.search_if_gap(),
            },
            (ReadingManifest(_), ManifestRead(manifest)) => {
                self.manifest = manifest;
                self.search_if_gap()
            }
            (ReadingManifest(_), ManifestMissing(error)) => {
                self.manifest_error = Some(error);
                ListingManifests
            }
            (ReadingManifest(_), ManifestUnreadable(error)) => {
                self.manifest_error = Some(error);
                self.search_if_gap()
            }
            (ListingManifests, ManifestsListed(listed)) => {
                self.search = ManifestSearch::new(&self.facts.status, listed);
                self.continue_search()
            }
            (ReadingCandidate(_), CandidateRead { manifest, own_epoch }) => {
                self.search.on_candidate(&self.facts.status, manifest, own_epoch);
                self.continue_search()
            }
            (ReadingCandidate(_), CandidateDamaged) => self.continue_search(),
            (ReportingAdoption(_), Done) => self.load_snapshot(),
            (LoadingSnapshot { .. }, Done) if self.is_adopted => self.write_index(),
            (LoadingSnapshot { .. }, Done) => self.begin_chunk(),
            (BeginningChunk { .. }, Done) => self.read_block(),
            (ReadingBlock(_), BlockRead { offsets, last_epoch }) => {
                self.on_block_read(offsets, last_epoch)
            }
            (ReadingBlock(_), NoBlock) if self.chunk_bytes > 0 => WritingChunk(self.ids.take()),
            (ReadingBlock(_), NoBlock) => self.end_chunks(),
            (AddingBlock, BlockAdded { batch_bytes, epoch }) => {
                self.on_block_added(batch_bytes, epoch)
            }
            (WritingChunk(_), ChunkSent { chunk, now_ms, epoch }) => {
                self.on_chunk_sent(chunk, now_ms, epoch)
            }
            (AwaitingChunks, Done) => {
                self.durable_chunks = self.sent_chunks;
                self.write_index()
            }
            (WritingPage { .. }, Done) => self.write_page_or_manifest(),
            (&WritingManifest { id, .. }, Done) => self.on_manifest_written(id),
            (RecheckingClaim, ClaimRechecked { epoch, has_forked }) => {
                self.commit(epoch, has_forked)
            }
            (state, event) => panic!("an upload in {state:?} got {event:?}"),
        };
        self.check_invariants();
    }

    /// Replicas delete what a committed manifest covers. So the round may commit only a manifest
    /// that is durable, and may write only one whose chunks are.
    fn check_invariants(&self) {
        if let UploadState::WritingManifest { .. } = self.state {
            assert_eq!(self.durable_chunks, self.sent_chunks, "a manifest lists unwritten chunks");
        }
        if let UploadState::Committing(next) = self.state {
            let present = self.facts.status.log;
            assert!(next.start >= present.start, "{next:?} would start below {present:?}");
            assert_eq!(next.records, self.written, "the commit names an unwritten manifest");
            assert!(
                next.records.is_some() || present.records.is_none(),
                "an upload would empty {present:?}"
            );
        }
    }

    /// Only a leader with stale metadata, or with a loss, has deleted records above the remote end.
    fn search_if_gap(&mut self) -> UploadState<E> {
        if self.facts.status.has_gap() {
            UploadState::ListingManifests
        } else {
            self.continue_committed_manifest()
        }
    }

    fn continue_search(&mut self) -> UploadState<E> {
        if let Some(id) = self.search.next_candidate() {
            return UploadState::ReadingCandidate(id);
        }
        match self.search.take_best() {
            Some(manifest) => {
                self.manifest = manifest;
                self.is_adopted = true;
                UploadState::ReportingAdoption(self.manifest.end())
            }
            None => self.continue_committed_manifest(),
        }
    }

    fn continue_committed_manifest(&mut self) -> UploadState<E> {
        let status = self.facts.status;
        if self.facts.is_repeated && status.has_gap() {
            // Another replica may have the last copy of these records.
            return refused(TieringError::LeaderLacksRecords(status.log.end()..status.local_start));
        }
        if let Some(error) = self.manifest_error.take() {
            return UploadState::Failed(UploadFailure::Manifest(error));
        }
        if status.log.records.is_none() && status.has_gap() {
            // Retention has deleted these records before the topic became tiered.
            return UploadState::Committing(status.log.starting_at(status.local_start));
        }
        self.load_snapshot()
    }

    fn load_snapshot(&mut self) -> UploadState<E> {
        let mut snapshot = None;
        if let Some(first) = self.manifest.extents.first() {
            self.start = self.start.max(first.start);
            snapshot = Some(self.manifest.snapshot.clone());
        }
        let end = self.manifest.end().max(self.start);
        self.manifest.truncate_from_start(self.start);
        self.read_end = end.max(self.facts.status.local_start);
        self.gap = end..self.read_end;
        let forgets_producers = !self.is_adopted && !self.gap.is_empty();
        UploadState::LoadingSnapshot { snapshot, forgets_producers }
    }

    fn begin_chunk(&mut self) -> UploadState<E> {
        let block_bytes = self.facts.sizes.block_bytes as u64;
        let expected_bytes = self.facts.status.pending_bytes(self.read_end) + block_bytes;
        self.chunk_bytes = 0;
        self.chunk_bytes_max = expected_bytes.min(self.facts.chunk_bytes_max);
        // The last block may exceed the limit.
        let memory_bytes = self.chunk_bytes_max + block_bytes;
        UploadState::BeginningChunk { start: self.read_end, memory_bytes }
    }

    /// Only decided records are uploaded, so a new replica needs no transactions from a manifest.
    fn read_block(&self) -> UploadState<E> {
        UploadState::ReadingBlock(self.read_end..self.facts.status.stable_end)
    }

    fn on_block_read(&mut self, offsets: Range<Offset>, last_epoch: LeaderEpoch) -> UploadState<E> {
        if offsets.start < self.manifest.end() {
            return refused(TieringError::LocalLogDiffers(self.read_end..offsets.end));
        }
        self.read_end = offsets.end;
        self.manifest.last_epoch = last_epoch;
        UploadState::AddingBlock
    }

    /// Once its sweep epoch is over, the round must commit what it has.
    fn on_block_added(&mut self, batch_bytes: u64, epoch: SweepEpoch) -> UploadState<E> {
        self.chunk_bytes = batch_bytes;
        if batch_bytes < self.chunk_bytes_max && epoch == self.ids.epoch() {
            self.read_block()
        } else {
            UploadState::WritingChunk(self.ids.take())
        }
    }

    fn on_chunk_sent(
        &mut self,
        mut chunk: Extent,
        now_ms: i64,
        epoch: SweepEpoch,
    ) -> UploadState<E> {
        let UploadFacts { status, sizes, retention_ms, names_groups, .. } = self.facts;
        assert_eq!(chunk.end, self.read_end, "a chunk lacks batches that were read for it");
        if names_groups && retention_ms >= 0 {
            // The chunk expires no earlier than now, so that a backfill waits for the groups too.
            chunk.newest_ms = chunk.newest_ms.max(now_ms.saturating_sub(retention_ms));
        }
        if let Some((from, remaining_ms)) = self.facts.grace
            && chunk.end > from
        {
            // A chunk has only one time, so it gets one that expires at the end of the grace.
            let expires_ms = now_ms.saturating_add(remaining_ms);
            chunk.newest_ms = chunk.newest_ms.max(expires_ms.saturating_sub(retention_ms));
        }
        self.sent_chunks += 1;
        self.sent_bytes += chunk.bytes;
        self.manifest.append(chunk);
        let has_more = self.read_end < status.stable_end
            && status.wants_chunk_at(self.read_end, sizes.chunk_bytes as u64);
        if has_more && self.sent_chunks < CHUNKS_MAX && epoch == self.ids.epoch() {
            self.begin_chunk()
        } else {
            self.end_chunks()
        }
    }

    fn end_chunks(&self) -> UploadState<E> {
        if self.sent_chunks > 0 {
            UploadState::AwaitingChunks
        } else if self.gap.is_empty() {
            UploadState::Failed(UploadFailure::Outdated)
        } else {
            UploadState::Failed(UploadFailure::Gap(self.gap.clone()))
        }
    }

    fn write_index(&mut self) -> UploadState<E> {
        match self.new_summary() {
            Some(summary) => {
                self.summary = summary;
                self.write_page_or_manifest()
            }
            None => UploadState::Failed(UploadFailure::Outdated),
        }
    }

    /// Returns the size and the first chunk of the new remote log.
    fn new_summary(&self) -> Option<RemoteRecords> {
        if let Some(records) = self.facts.status.log.records
            && !self.is_adopted
        {
            return Some(RemoteRecords { bytes: records.bytes + self.sent_bytes, ..records });
        }
        let mut summary = summarize(RemoteRecords::default(), &self.manifest.extents)?;
        if self.manifest.extents[0].is_page() {
            summary.first_chunk_end = self.start; // this makes retention look into the page
        }
        Some(summary)
    }

    fn write_page_or_manifest(&mut self) -> UploadState<E> {
        let id = self.ids.take();
        match self.manifest.take_page(self.facts.sizes.page_chunks, id) {
            Some(object) => UploadState::WritingPage { id, object },
            None => {
                let manifest = self.manifest.clone();
                UploadState::WritingManifest { id, start: self.start, manifest }
            }
        }
    }

    fn on_manifest_written(&mut self, id: ObjectId) -> UploadState<E> {
        self.written = Some(RemoteRecords {
            end: self.manifest.end(),
            last_epoch: self.manifest.last_epoch,
            manifest: id,
            ..self.summary
        });
        UploadState::RecheckingClaim
    }

    /// The controller would reject a manifest from two epochs ago, or from before a fork. Only the
    /// first needs an operator.
    fn commit(&self, epoch: SweepEpoch, has_forked: bool) -> UploadState<E> {
        if !has_forked && epoch.0 > self.ids.epoch().0 + 1 {
            return refused(TieringError::UploadTooSlow);
        }
        UploadState::Committing(RemoteLog { start: self.start, records: self.written })
    }
}

fn refused<E>(error: TieringError) -> UploadState<E> {
    UploadState::Failed(UploadFailure::Refused(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(state: UploadState<()>) -> UploadRound<()> {
        let facts = UploadFacts {
            status: TierStatus { leader_epoch: Some(LeaderEpoch(1)), ..TierStatus::default() },
            sizes: Sizes::default(),
            chunk_bytes_max: 1,
            is_repeated: false,
            retention_ms: -1,
            names_groups: false,
            grace: None,
        };
        UploadRound { state, ..UploadRound::new(facts, ObjectIds::new(SweepEpoch(0), 0)) }
    }

    #[test]
    #[should_panic(expected = "a manifest lists unwritten chunks")]
    fn no_manifest_is_written_before_its_chunks_are_durable() {
        let manifest = Manifest::default();
        let id = ObjectId::default();
        let state = UploadState::WritingManifest { id, start: Offset::ZERO, manifest };
        UploadRound { sent_chunks: 1, ..round(state) }.check_invariants();
    }

    #[test]
    #[should_panic(expected = "the commit names an unwritten manifest")]
    fn no_manifest_is_committed_before_it_is_durable() {
        let next = RemoteLog { start: Offset::ZERO, records: Some(RemoteRecords::default()) };
        round(UploadState::Committing(next)).check_invariants();
    }
}
