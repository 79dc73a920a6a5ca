//! Tests the steps of a leader's upload, and the adoption of a later manifest.

use std::ops::Range;

use bytes::Bytes;
use tidelog_remote::{
    Extent, Manifest, Sizes,
    manifest::encode_page,
    tiering::{
        ObjectIds, TierStatus, TieringError,
        upload::{UploadEvent::*, UploadFacts, UploadFailure, UploadRound, UploadState::*},
    },
};
use tidelog_types::{
    LeaderEpoch, Offset,
    remote_log::{ObjectId, RemoteLog, RemoteRecords, SweepEpoch},
};

use super::{NOW_MS, follower, leader, offsets, remote};
use crate::examples::{chunk, id};

type Round = UploadRound<&'static str>;
type Event = tidelog_remote::tiering::upload::UploadEvent<&'static str>;
type State = tidelog_remote::tiering::upload::UploadState<&'static str>;

const EPOCH: SweepEpoch = SweepEpoch(3);
const SNAPSHOT: Bytes = Bytes::from_static(b"state");

/// A chunk is full at 10 records, and a block at 5.
pub fn facts(status: TierStatus) -> UploadFacts {
    UploadFacts {
        status,
        sizes: Sizes { chunk_bytes: 100, block_bytes: 50, page_chunks: 20 },
        chunk_bytes_max: 100,
        is_repeated: false,
        retention_ms: -1,
        names_groups: false,
        grace: None,
    }
}

/// Returns a manifest with chunks of 10 records.
fn manifest(range: Range<i64>) -> Manifest {
    let extents = range.step_by(10).map(|start| chunk(start..start + 10, 100, 100)).collect();
    Manifest { extents, last_epoch: LeaderEpoch(1), snapshot: SNAPSHOT }
}

fn after(facts: UploadFacts, events: impl IntoIterator<Item = Event>) -> Round {
    let mut round = Round::new(facts, ObjectIds::new(EPOCH, 500));
    assert_eq!(*round.state(), CheckingClaim);
    round.on_event(Done);
    events.into_iter().for_each(|event| round.on_event(event));
    round
}

/// Returns a round that continues the offsets 0 to 19, and is about to read its first block.
fn reading(facts: UploadFacts) -> Round {
    after(facts, [ManifestRead(manifest(0..20)), Done, Done])
}

#[track_caller]
fn step(round: &mut Round, event: Event, expected: State) {
    round.on_event(event);
    assert_eq!(*round.state(), expected);
}

fn block(range: Range<i64>) -> Event {
    BlockRead { offsets: offsets(range), last_epoch: LeaderEpoch(2) }
}

fn added(batch_bytes: u64) -> Event {
    BlockAdded { batch_bytes, epoch: EPOCH }
}

fn sent(range: Range<i64>, epoch: SweepEpoch) -> Event {
    ChunkSent { chunk: chunk(range, 100, 200), now_ms: NOW_MS, epoch }
}

/// Reads and sends a full chunk of 10 records.
fn send_chunk(round: &mut Round, start: i64, epoch: SweepEpoch) {
    for event in [block(start..start + 10), added(100), sent(start..start + 10, epoch)] {
        round.on_event(event);
    }
}

/// Lets all writes succeed, and returns the last state.
fn finish(round: &mut Round, epoch: u32, has_forked: bool) -> State {
    while *round.state() != RecheckingClaim {
        round.on_event(Done);
    }
    round.on_event(ClaimRechecked { epoch: SweepEpoch(epoch), has_forked });
    round.state().clone()
}

fn refused(error: TieringError) -> State {
    Failed(UploadFailure::Refused(error))
}

fn committing(log: RemoteLog, last_epoch: i32, manifest: u64) -> State {
    let last_epoch = LeaderEpoch(last_epoch);
    let manifest = id(manifest);
    let records = log.records.map(|records| RemoteRecords { last_epoch, manifest, ..records });
    Committing(RemoteLog { records, ..log })
}

#[test]
fn the_leader_writes_chunks_of_decided_records_then_a_manifest_and_then_commits() {
    let status = TierStatus { stable_end: Offset(33), ..leader(0..20, 10..40) };
    let round = &mut after(facts(status), []);
    assert_eq!(*round.state(), ReadingManifest(id(900)));
    let loading = LoadingSnapshot { snapshot: Some(SNAPSHOT), forgets_producers: false };
    step(round, ManifestRead(manifest(0..20)), loading);
    step(round, Done, BeginningChunk { start: Offset(20), memory_bytes: 150 });
    step(round, Done, ReadingBlock(offsets(20..33)));
    step(round, block(20..25), AddingBlock);
    step(round, added(99), ReadingBlock(offsets(25..33)));
    step(round, block(25..30), AddingBlock);
    step(round, added(100), WritingChunk(id(500)));
    step(round, sent(20..30, EPOCH), AwaitingChunks);
    let mut manifest = Manifest { last_epoch: LeaderEpoch(2), ..manifest(0..20) };
    manifest.append(chunk(20..30, 100, 200));
    step(round, Done, WritingManifest { id: id(501), start: Offset(0), manifest });
    step(round, Done, RecheckingClaim);
    step(
        round,
        ClaimRechecked { epoch: EPOCH, has_forked: false },
        committing(remote(0..30), 2, 501),
    );
}

#[test]
fn a_small_chunk_reserves_little_memory_and_ends_with_the_decided_records() {
    let round = &mut after(facts(leader(0..0, 0..3)), []);
    assert_eq!(*round.state(), LoadingSnapshot { snapshot: None, forgets_producers: false });
    step(round, Done, BeginningChunk { start: Offset(0), memory_bytes: 130 });
    for event in [Done, block(0..3), added(30)] {
        round.on_event(event);
    }
    step(round, NoBlock, WritingChunk(id(500)));
    round.on_event(ChunkSent { chunk: chunk(0..3, 30, 100), now_ms: NOW_MS, epoch: EPOCH });
    let records = remote(0..3).records;
    let records = records.map(|records| RemoteRecords { first_chunk_end: Offset(3), ..records });
    assert_eq!(
        finish(round, 3, false),
        committing(RemoteLog { start: Offset(0), records }, 2, 501)
    );
}

#[test]
fn a_round_has_at_most_eight_chunks() {
    let round = &mut reading(facts(leader(0..20, 0..200)));
    for start in (20..90).step_by(10) {
        send_chunk(round, start, EPOCH);
        assert_eq!(*round.state(), BeginningChunk { start: Offset(start + 10), memory_bytes: 150 });
        round.on_event(Done);
    }
    send_chunk(round, 90, EPOCH);
    assert_eq!(finish(round, 3, false), committing(remote(0..100), 2, 508));
}

#[test]
fn a_round_commits_what_it_has_when_the_records_or_its_sweep_epoch_end() {
    let expired = TierStatus { deletable_below: Offset(99), ..leader(0..20, 0..30) };
    for (status, epoch) in [(expired, EPOCH), (leader(0..20, 0..200), SweepEpoch(4))] {
        let round = &mut reading(facts(status));
        send_chunk(round, 20, epoch);
        assert_eq!(*round.state(), AwaitingChunks);
    }
    let round = &mut reading(facts(leader(0..20, 0..200)));
    send_chunk(round, 20, EPOCH);
    round.on_event(Done);
    step(round, NoBlock, AwaitingChunks);

    let round = &mut reading(facts(leader(0..20, 0..200)));
    round.on_event(block(20..21));
    step(round, BlockAdded { batch_bytes: 10, epoch: SweepEpoch(4) }, WritingChunk(id(500)));
}

#[test]
fn an_upload_that_outlasts_the_next_sweep_epoch_is_not_committed() {
    for (epoch, has_forked, expected) in [
        (4, false, committing(remote(0..30), 2, 501)),
        (5, false, refused(TieringError::UploadTooSlow)),
        (5, true, committing(remote(0..30), 2, 501)), // the controller rejects it
    ] {
        let round = &mut reading(facts(leader(0..20, 0..30)));
        send_chunk(round, 20, EPOCH);
        assert_eq!(finish(round, epoch, has_forked), expected);
    }
}

#[test]
fn the_next_upload_drops_deleted_chunks_from_the_manifest_and_writes_full_pages_first() {
    let mut facts = facts(leader(10..20, 10..30));
    facts.sizes.page_chunks = 2;
    let round = &mut reading(facts);
    send_chunk(round, 20, EPOCH);
    let (page, object) = encode_page(&[chunk(10..20, 100, 100), chunk(20..30, 100, 200)], id(501));
    step(round, Done, WritingPage { id: id(501), object });
    let manifest = Manifest { extents: vec![page], last_epoch: LeaderEpoch(2), snapshot: SNAPSHOT };
    step(round, Done, WritingManifest { id: id(502), start: Offset(10), manifest });
}

#[test]
fn a_backfill_expires_no_earlier_than_its_upload_in_a_topic_that_names_groups() {
    for (names_groups, retention_ms, expected) in
        [(true, 300, 700), (true, 0, 1000), (true, 900, 200), (true, -1, 200), (false, 300, 200)]
    {
        let facts = UploadFacts { names_groups, retention_ms, ..facts(leader(0..20, 0..30)) };
        let round = &mut reading(facts);
        send_chunk(round, 20, EPOCH);
        round.on_event(Done);
        let WritingManifest { manifest, .. } = round.state() else { panic!("{round:?}") };
        assert_eq!(manifest.extents[2], Extent { newest_ms: expected, ..chunk(20..30, 100, 200) });
    }
}

#[test]
fn a_chunk_with_late_records_expires_no_earlier_than_their_grace_ends() {
    for (from, retention_ms, expected) in [(29, 300, 750), (30, 300, 200), (0, 900, 200)] {
        let grace = Some((Offset(from), 50));
        let facts = UploadFacts { grace, retention_ms, ..facts(leader(0..20, 0..30)) };
        let round = &mut reading(facts);
        send_chunk(round, 20, EPOCH);
        round.on_event(Done);
        let WritingManifest { manifest, .. } = round.state() else { panic!("{round:?}") };
        assert_eq!(manifest.extents[2], Extent { newest_ms: expected, ..chunk(20..30, 100, 200) });
    }
}

#[test]
fn batches_that_overlap_the_remote_log_are_not_uploaded() {
    let differs = refused(TieringError::LocalLogDiffers(offsets(20..25)));
    step(&mut reading(facts(leader(0..20, 0..30))), block(19..25), differs);
    step(&mut reading(facts(leader(0..20, 0..30))), NoBlock, Failed(UploadFailure::Outdated));
}

#[test]
fn an_unreadable_manifest_stops_the_upload_and_only_a_missing_one_begins_a_search() {
    let facts = facts(leader(0..20, 20..30));
    let failed = Failed(UploadFailure::Manifest("cause"));
    assert_eq!(*after(facts, [ManifestUnreadable("cause")]).state(), failed);
    let round = &mut after(facts, [ManifestMissing("cause")]);
    assert_eq!(*round.state(), ListingManifests);
    step(round, ManifestsListed(Vec::new()), failed);
}

#[test]
fn an_upload_continues_after_a_gap_without_the_earlier_producers() {
    let events = [ManifestRead(manifest(0..20)), ManifestsListed(vec![id(900)])];
    let round = &mut after(facts(leader(0..20, 25..25)), events);
    let loading = LoadingSnapshot { snapshot: Some(SNAPSHOT), forgets_producers: true };
    assert_eq!(*round.state(), loading);
    step(round, Done, BeginningChunk { start: Offset(25), memory_bytes: 100 });
    round.on_event(Done);
    step(round, NoBlock, Failed(UploadFailure::Gap(offsets(20..25))));
}

#[test]
fn a_leader_takes_missing_records_for_expired_only_if_no_loss_is_recorded_there() {
    for (is_repeated, expected) in [
        (false, Committing(remote(5..5))),
        (true, refused(TieringError::LeaderLacksRecords(offsets(0..5)))),
    ] {
        let facts = UploadFacts { is_repeated, ..facts(leader(0..0, 5..30)) };
        assert_eq!(*after(facts, [ManifestsListed(Vec::new())]).state(), expected);
    }
    let complete = UploadFacts { is_repeated: true, ..facts(leader(5..5, 5..30)) };
    let loading = LoadingSnapshot { snapshot: None, forgets_producers: false };
    assert_eq!(*after(complete, []).state(), loading);
}

/// Returns a round whose metadata ends at offset 20, and whose log has the offsets 40 to 59.
fn searching(listed: &[ObjectId]) -> Round {
    let events = [ManifestRead(manifest(0..20)), ManifestsListed(listed.to_vec())];
    after(UploadFacts { is_repeated: true, ..facts(leader(0..20, 40..60)) }, events)
}

fn candidate(range: Range<i64>, own_epoch: i32) -> Event {
    CandidateRead { manifest: manifest(range), own_epoch: LeaderEpoch(own_epoch) }
}

#[test]
fn a_leader_adopts_only_a_longer_manifest_of_its_own_records() {
    let unknown = LeaderEpoch::NONE.0;
    for (end, own_epoch, is_adopted) in [
        (20, 1, false),
        (30, 1, true),
        (30, 2, false),
        (40, unknown, true),
        (50, unknown, false),
        (60, 1, true),
        (70, 1, false),
    ] {
        let lacks = refused(TieringError::LeaderLacksRecords(offsets(20..40)));
        let expected = if is_adopted { ReportingAdoption(Offset(end)) } else { lacks };
        step(&mut searching(&[id(1)]), candidate(0..end, own_epoch), expected);
    }
}

#[test]
fn the_search_skips_earlier_epochs_and_ends_at_a_manifest_that_reaches_the_local_start() {
    let [old, previous] = [1, 2].map(|epoch| ObjectId { epoch: SweepEpoch(epoch), random: 1 });
    let round = &mut searching(&[old, previous, id(900), id(901), id(902), id(903), id(904)]);
    assert_eq!(*round.state(), ReadingCandidate(previous));
    step(round, CandidateDamaged, ReadingCandidate(id(901)));
    step(round, candidate(0..30, 1), ReadingCandidate(id(902)));
    step(round, candidate(0..20, 1), ReadingCandidate(id(903)));
    step(round, candidate(10..40, 1), ReportingAdoption(Offset(40)));
    step(round, Done, LoadingSnapshot { snapshot: Some(SNAPSHOT), forgets_producers: false });
    step(
        round,
        Done,
        WritingManifest { id: id(500), start: Offset(10), manifest: manifest(10..40) },
    );
    assert_eq!(finish(round, 3, false), committing(remote(10..40), 1, 500));
}

#[test]
fn an_adopted_manifest_keeps_its_producers_and_makes_retention_look_into_its_first_page() {
    let mut paged = manifest(0..30);
    paged.take_page(2, id(50));
    let round = &mut searching(&[id(1)]);
    round.on_event(CandidateRead { manifest: paged, own_epoch: LeaderEpoch(1) });
    step(round, Done, LoadingSnapshot { snapshot: Some(SNAPSHOT), forgets_producers: false });
    let records = remote(0..30).records;
    let records = records.map(|records| RemoteRecords { first_chunk_end: Offset(0), ..records });
    assert_eq!(
        finish(round, 3, false),
        committing(RemoteLog { start: Offset(0), records }, 1, 500)
    );
}

#[test]
#[should_panic(expected = "a follower would upload")]
fn a_follower_never_uploads() {
    after(facts(follower(0..20, 0..30)), []);
}
