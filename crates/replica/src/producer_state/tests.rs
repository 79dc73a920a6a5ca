//! Tests of the idempotent producer rules, individually and against a model that keeps the whole
//! log.

use proptest::prelude::*;
use tidelog_types::{
    BATCH_HEADER_LEN, ErrorCode,
    batch_header::{TRANSACTIONAL_BIT, patch_offset_and_epoch},
    transaction_messages::TransactionResult,
};

use super::*;

/// A batch of `count` records, which would be appended at `offset`.
pub(crate) fn batch(
    producer_id: i64,
    epoch: i16,
    base_sequence: i32,
    count: i32,
    offset: i64,
) -> BatchHeader {
    let mut bytes = BatchHeader::decode(&[0; BATCH_HEADER_LEN]).encode();
    patch_offset_and_epoch(&mut bytes, Offset(offset), tidelog_types::LeaderEpoch(0));
    BatchHeader {
        producer_id: ProducerId(producer_id),
        producer_epoch: ProducerEpoch(epoch),
        base_sequence,
        last_offset_delta: count - 1,
        max_timestamp: 1000 + offset,
        ..BatchHeader::decode(&bytes)
    }
}

fn replayed(batches: &[BatchHeader]) -> ProducerState {
    let mut state = ProducerState::default();
    batches.iter().for_each(|batch| state.replay(batch, None, 0));
    state
}

fn duplicate(base: i64, last: i64) -> Result<AppendVerdict, ErrorCode> {
    let timestamp = 1000 + base;
    Ok(AppendVerdict::Duplicate { base_offset: Offset(base), last_offset: Offset(last), timestamp })
}

#[test]
fn a_producer_is_active_until_it_expires() {
    let state = replayed(&[batch(9, 0, 0, 1, 100), batch(7, 3, 0, 10, 101)]);
    let active = |producer_id, epoch, last_sequence, last_timestamp| ActiveProducer {
        producer_id: ProducerId(producer_id),
        producer_epoch: ProducerEpoch(epoch),
        last_sequence,
        last_timestamp,
        coordinator_epoch: LeaderEpoch::NONE,
        transaction_start: None,
    };
    let all = [active(7, 3, 9, 1101), active(9, 0, 0, 1100)];
    for (now_ms, expected) in [(EXPIRATION_MS - 1, &all[..]), (EXPIRATION_MS, &[])] {
        assert_eq!(state.active(now_ms).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn each_idempotence_rule_gives_the_expected_result() {
    const MAX: i32 = i32::MAX;
    let append = Ok(AppendVerdict::Append);
    let out_of_order = Err(ErrorCode::OutOfOrderSequenceNumber);
    let old_epoch = Err(ErrorCode::InvalidProducerEpoch);
    let malformed = Err(ErrorCode::InvalidRecord);
    let one = &[batch(7, 3, 0, 10, 100)][..];
    let six: Vec<_> = (0..6).map(|n| batch(7, 3, n, 1, 100 + i64::from(n))).collect();
    let at_the_end = &[batch(7, 3, MAX - 1, 2, 100)][..];
    let across = &[batch(7, 3, MAX, 3, 100)][..];
    // Columns: batches in the log, the batch sent (producer, epoch, sequence, records), the
    // expected result.
    for (written, (id, epoch, sequence, count), expected) in [
        (one, (-1, -1, 0, 1), append),
        (one, (-1, -1, -1, 1), append),
        (one, (7, 3, 10, 5), append),
        (one, (7, 3, 0, 10), duplicate(100, 109)),
        (one, (7, 3, 0, 9), out_of_order),
        (one, (7, 3, 11, 1), out_of_order),
        (one, (7, 3, 9, 1), out_of_order),
        (one, (7, 2, 10, 1), old_epoch),
        (one, (7, 2, 0, 10), old_epoch),
        (one, (7, 4, 0, 1), append),
        (one, (7, 4, 10, 1), out_of_order),
        (one, (8, 0, 0, 1), append),
        (one, (8, 0, 55, 1), append),
        (one, (7, -1, 10, 1), malformed),
        (one, (7, 3, -1, 1), malformed),
        (&six, (7, 3, 1, 1), duplicate(101, 101)),
        (&six, (7, 3, 5, 1), duplicate(105, 105)),
        (&six, (7, 3, 0, 1), out_of_order),
        (at_the_end, (7, 3, 0, 1), append),
        (at_the_end, (7, 3, MAX, 1), out_of_order),
        (across, (7, 3, 2, 1), append),
        (across, (7, 3, MAX, 3), duplicate(100, 102)),
    ] {
        let sent = batch(id, epoch, sequence, count, 0);
        let actual = replayed(written).check(&sent, 0).map_err(|error| error.error_code());
        assert_eq!(actual, expected, "{id} {epoch} {sequence} {count}");
    }
}

/// The schema registry relies on this to append only at the offset for which it has planned.
#[test]
fn only_one_first_batch_of_a_producer_is_appended() {
    let id = (1 << 62) + 100;
    assert_eq!(replayed(&[]).check(&batch(id, 0, 0, 2, 0), 0), Ok(AppendVerdict::Append));
    let state = replayed(&[batch(id, 0, 0, 2, 100)]);
    for (count, now_ms) in [(1, 0), (2, 0), (3, 0), (1, EVICTABLE_AFTER_MS - 1)] {
        assert_ne!(state.check(&batch(id, 0, 0, count, 0), now_ms), Ok(AppendVerdict::Append));
    }
}

#[test]
fn a_newer_epoch_drops_the_batches_of_the_previous_epoch() {
    let state = replayed(&[batch(7, 3, 0, 1, 100), batch(7, 4, 0, 1, 101)]);
    assert_eq!(state.check(&batch(7, 4, 0, 1, 0), 0).ok(), duplicate(101, 101).ok());
    assert!(state.check(&batch(7, 3, 0, 1, 0), 0).is_err());
}

#[test]
fn a_producer_that_is_idle_for_a_day_expires() {
    let mut state = replayed(&[batch(7, 3, 0, 1, 100)]);
    let sent = batch(7, 2, 9, 1, 0);
    assert!(state.check(&sent, EXPIRATION_MS - 1).is_err());
    assert_eq!(state.expire(EXPIRATION_MS - 1), 0);
    assert_eq!(state.check(&sent, EXPIRATION_MS), Ok(AppendVerdict::Append));
    assert_eq!(state.expire(EXPIRATION_MS), 1);
    assert!(state.is_empty());
}

#[test]
fn only_an_idle_producer_may_skip_sequences_that_compaction_may_have_removed() {
    for (sequence, holes_below, now_ms, is_accepted) in [
        (9, 200, EVICTABLE_AFTER_MS, true),
        (9, 200, EVICTABLE_AFTER_MS - 1, false),
        (9, 100, EVICTABLE_AFTER_MS, false),
        (2, 200, EVICTABLE_AFTER_MS, false),
    ] {
        let (mut state, sent) = (replayed(&[batch(7, 0, 4, 1, 100)]), batch(7, 0, sequence, 1, 0));
        state.evict_if_outdated(&sent, Offset(holes_below), now_ms);
        let checked = state.check(&sent, now_ms);
        assert_eq!(checked.is_ok(), is_accepted, "{sequence} {holes_below} {now_ms}");
    }
}

#[test]
fn truncation_removes_batches_and_counts_emptied_producers() {
    let written = [batch(7, 0, 0, 1, 100), batch(8, 0, 0, 1, 101), batch(7, 0, 1, 1, 102)];
    let mut state = replayed(&written);
    assert_eq!(state.truncate_from_end(Offset(102)), 0);
    assert_eq!(state, replayed(&written[..2]));
    assert_eq!(state.truncate_from_end(Offset(101)), 1);
    assert_eq!(state, replayed(&written[..1]));
}

/// Generates an arbitrary (producer id, epoch, sequence, record count), valid or not.
fn arbitrary_batch() -> impl Strategy<Value = (i64, i16, i32, i32)> {
    (-1..3_i64, 0..3_i16, prop_oneof![0..9_i32, i32::MAX - 3..=i32::MAX], 1..4_i32)
}

/// The reference model: checks a batch against the whole log.
fn model_check(log: &[BatchHeader], sent: &BatchHeader) -> Result<AppendVerdict, ErrorCode> {
    let of_producer = log.iter().filter(|batch| batch.producer_id == sent.producer_id);
    let Some(last) = of_producer.clone().next_back() else { return Ok(AppendVerdict::Append) };
    let same = |batch: &&&BatchHeader| {
        batch.base_sequence == sent.base_sequence && batch.last_sequence() == sent.last_sequence()
    };
    let mut remembered =
        of_producer.rev().take_while(|batch| batch.producer_epoch == last.producer_epoch).take(5);
    if sent.producer_id.0 < 0 {
        return Ok(AppendVerdict::Append);
    }
    if sent.producer_epoch == last.producer_epoch
        && let Some(known) = remembered.find(|batch| same(&batch))
    {
        return duplicate(known.base_offset.0, known.last_offset().0);
    }
    let follows = i64::from(last.last_sequence()) + 1;
    let follows = (follows % (i64::from(i32::MAX) + 1)) as i32;
    match sent.producer_epoch.cmp(&last.producer_epoch) {
        std::cmp::Ordering::Less => Err(ErrorCode::InvalidProducerEpoch),
        std::cmp::Ordering::Greater if sent.base_sequence == 0 => Ok(AppendVerdict::Append),
        std::cmp::Ordering::Equal if sent.base_sequence == follows => Ok(AppendVerdict::Append),
        _ => Err(ErrorCode::OutOfOrderSequenceNumber),
    }
}

#[test]
fn a_batch_whose_original_may_be_lost_is_rejected() {
    let mut state = ProducerState::default();
    state.replay(&batch(1, 0, 0, 10, 0), None, 0); // the last batch before the damage
    state.replay(&batch(2, 0, 5, 5, 30), None, 0); // a batch after the damage
    state.mark_batches_lost(Offset(30), 0);
    let lost = Err(ErrorCode::OutOfOrderSequenceNumber);
    for (producer_id, epoch, base_sequence, expected) in [
        (1, 0, 10, lost),  // either the next batch or a retry of a lost one
        (1, 0, 0, Ok(())), // a duplicate of a tracked batch
        (1, 1, 0, Ok(())), // a new epoch
        (1, 1, 3, lost),
        (2, 0, 10, Ok(())), // this producer's last batch is after the damage
        (3, 0, 7, lost),    // an unknown producer that has written before
        (3, 0, 0, Ok(())),  // most likely a new producer
    ] {
        let sent = batch(producer_id, epoch, base_sequence, 10, 0);
        let verdict = state.check(&sent, EXPIRATION_MS - 1);
        let verdict = verdict.map(drop).map_err(|error| error.error_code());
        assert_eq!(verdict, expected, "{producer_id} {epoch} {base_sequence}");
    }
    assert!(state.is_incomplete(EXPIRATION_MS - 1) && !state.is_incomplete(EXPIRATION_MS));
    assert_eq!(state.check(&batch(3, 0, 7, 1, 0), EXPIRATION_MS), Ok(AppendVerdict::Append));
    state.replay(&batch(1, 1, 0, 10, 40), None, 1);
    assert_eq!(state.check(&batch(1, 1, 10, 10, 0), 1), Ok(AppendVerdict::Append));
}

proptest! {
    #[test]
    fn the_state_agrees_with_a_model_of_the_whole_log(
        history in prop::collection::vec((arbitrary_batch(), prop::bool::weighted(0.7)), 1..80),
    ) {
        let (mut state, mut log, mut end) = (ProducerState::default(), Vec::new(), 0_i64);
        for ((id, epoch, sequence, count), is_in_order) in history {
            let mut sent = batch(id, epoch, sequence, count, end);
            let last = log.iter().rev().find(|b: &&BatchHeader| b.producer_id.0 == id);
            if let (true, Some(last)) = (is_in_order, last) {
                sent.producer_epoch = last.producer_epoch; // most batches are in order
                sent.base_sequence = next_sequence(last.last_sequence());
            }
            let actual = state.check(&sent, 0).map_err(|error| error.error_code());
            prop_assert_eq!(actual, model_check(&log, &sent), "{:?}", sent);
            if actual == Ok(AppendVerdict::Append) {
                state.replay(&sent, None, 0);
                log.push(sent);
                end = sent.next_offset().0;
            }
        }
        prop_assert_eq!(state, replayed(&log));
    }
}

#[test]
fn only_a_retry_or_the_next_batch_of_a_known_producer_leaves_no_sequence_gap() {
    let state = replayed(&[batch(7, 1, 0, 2, 100)]);
    for (id, epoch, sequence, expected) in
        [(7, 1, 0, true), (7, 1, 2, true), (7, 1, 4, false), (7, 2, 2, false), (0, 1, 0, false)]
    {
        let sent = batch(id, epoch, sequence, 2, 102);
        assert_eq!((state.has_no_sequence_gap(&sent), state.is_new(&sent)), (expected, id != 7));
    }
    assert_eq!(Vec::from_iter(state.last_offsets()), [Offset(101)], "compaction keeps the batch");
}

#[test]
fn a_transaction_never_repeats_a_sequence_from_before_the_last_marker() {
    const MAX: i32 = i32::MAX;
    let transactional = |header| BatchHeader { attributes: TRANSACTIONAL_BIT, ..header };
    let marker =
        EndTxnMarker { result: TransactionResult::Abort, coordinator_epoch: LeaderEpoch(0) };
    let mut ended = replayed(&[transactional(batch(7, 3, MAX, 3, 100))]);
    ended.replay(&transactional(batch(7, 3, -1, 1, 103)), Some(marker), 0);
    let mut continued = ended.clone();
    continued.replay(&transactional(batch(7, 3, 2, 1, 104)), None, 0);
    let (append, reused) = (Ok(AppendVerdict::Append), Err(ErrorCode::UnknownProducerId));
    for (state, (epoch, sequence, count), expected, has_no_gap) in [
        (&ended, (3, MAX, 3), reused, false),
        (&ended, (3, MAX, 9), reused, false),
        (&ended, (3, MAX - 50, 1), reused, false),
        (&ended, (3, 1, 1), reused, false),
        (&ended, (3, 2, 1), append, false),
        (&ended, (3, 3, 1), Err(ErrorCode::OutOfOrderSequenceNumber), false),
        (&ended, (4, 0, 1), append, false),
        (&ended, (2, MAX, 3), Err(ErrorCode::InvalidProducerEpoch), false),
        (&continued, (3, MAX, 3), reused, false),
        (&continued, (3, 2, 1), duplicate(104, 104), true),
        (&continued, (3, 3, 1), append, true),
    ] {
        let sent = transactional(batch(7, epoch, sequence, count, 0));
        let verdict = state.check(&sent, 0).map_err(|error| error.error_code());
        assert_eq!((verdict, state.has_no_sequence_gap(&sent)), (expected, has_no_gap), "{sent:?}");
    }
}

#[test]
fn a_snapshots_batch_with_an_impossible_field_is_rejected() {
    let valid = BatchMetadata { last_offset_delta: 1, ..BatchMetadata::default() };
    let entry = |batch| ProducerEntry::from_parts(ProducerEpoch(0), 0, &[batch]);
    assert!(entry(valid).is_some());
    for batch in [
        BatchMetadata { base_sequence: -1, ..valid },
        BatchMetadata { last_offset_delta: -1, ..valid },
        BatchMetadata { base_offset: Offset(-1), ..valid },
        BatchMetadata { base_offset: Offset(i64::MAX), ..valid },
    ] {
        assert!(entry(batch).is_none(), "{batch:?}");
    }
}
