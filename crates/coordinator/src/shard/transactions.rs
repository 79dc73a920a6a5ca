//! Plans and replays TxnOffsetCommit and the markers that end its transactions.
//!
//! The shard is the only writer of its partition, so it makes the checks that a partition leader
//! makes for a Produce request.

use std::cmp::Ordering;

use tidelog_types::transaction_messages::{
    CoordinatorPosition, EndTxnMarker, MarkerRequest, OpenTransaction, ProducerIdAndEpoch,
    TransactionResult, TransactionVersion,
};
use tidelog_types::{ErrorCode, LeaderEpoch, Offset, ProducerId};

use super::transactional_producers::key_bytes;
use super::{GroupEntry, GroupShard, Planned};
use crate::group::classic::check_group_id;
use crate::group::pending_offsets::pending_bytes;
use crate::memory_estimate::OPEN_TRANSACTION_BYTES;
use crate::record::GroupRecord;
use crate::request::{
    CommitTxnOffsets, GroupResponse, Now, RequestId, Verification, VerificationGuard,
};
use crate::state_change_events::{Event, ShardChange, Volatile};

impl GroupShard {
    /// Returns the events to replay after a reload in the same leader epoch. They restore the
    /// verifications, without which a late copy of a marker would end the next transaction.
    #[must_use]
    pub fn events_for_reload(&self) -> Vec<Event> {
        self.producers.verifications().map(|(producer_id, at)| verified(producer_id, at)).collect()
    }

    /// Sets the offset below which the loaded records precede an unclean election.
    pub fn set_unclean_election_offset(&mut self, offset: Offset) {
        self.producers.unclean_election_offset = offset;
    }

    pub(super) fn plan_txn_commit(
        &self,
        id: RequestId,
        request: &CommitTxnOffsets,
        now: Now,
        position: CoordinatorPosition,
    ) -> Planned {
        let CommitTxnOffsets { commit, producer, verification } = request;
        let reject =
            |code| self.respond(id, GroupResponse::CommitOffsets(vec![code; commit.offsets.len()]));
        if let Err(code) = check_group_id(&commit.group_id) {
            return reject(code);
        }
        let fence = self.producers.fence(producer.id);
        if let Err(fenced) = fence.check_epoch(producer.epoch) {
            return reject(fenced.error_code());
        }
        if self.producers.is_interrupted(*producer) {
            return reject(ErrorCode::InvalidProducerEpoch);
        }
        let is_verified = match verification {
            Some(verification) => self.is_current(verification, *producer, position),
            None => fence.is_open && fence.epoch == producer.epoch,
        };
        if !is_verified {
            let guard = VerificationGuard(position);
            return self.respond(id, GroupResponse::VerificationRequired(guard));
        }
        if let Err(code) =
            GroupEntry::check_txn_commit(self.groups.get(&*commit.group_id), commit, now)
        {
            return reject(code);
        }
        let group_id = self.intern_group_id(&commit.group_id);
        let (records, codes) = self.commit_records(&group_id, commit, now);
        let mut planned = self.respond(id, GroupResponse::CommitOffsets(codes));
        if !records.is_empty() {
            planned.growth.bytes =
                OPEN_TRANSACTION_BYTES + records.iter().map(growth).sum::<usize>();
            planned.events = self.txn_events(request, records, position.offset);
        }
        self.with_new_group(planned, &group_id)
    }

    pub(super) fn plan_marker(
        &self,
        id: RequestId,
        request: &MarkerRequest,
        position: CoordinatorPosition,
    ) -> Planned {
        let fence = self.producers.fence(request.producer.id);
        let checked = check_leader_epoch(request.leader_epoch, position.coordinator_epoch)
            .and_then(|()| fence.check_marker(request).map_err(|fenced| fenced.error_code()));
        let coordinator_epoch = request.prepared_at.coordinator_epoch;
        let open = self.producers.open_transaction(request.producer.id);
        let result = request.result_for(open, self.producers.unclean_election_offset);
        let marker = EndTxnMarker { result, coordinator_epoch };
        let event = Event::Marker { producer: request.producer, marker, offset: position.offset };
        let commits = checked.is_ok() && result == TransactionResult::Commit;
        let lowered = if commits { self.lowered_on_commit(request.producer.id) } else { vec![] };
        self.respond_with_marker(id, checked.map(|()| event)).with_records(lowered)
    }

    pub(super) fn plan_abort_hanging(
        &self,
        id: RequestId,
        hanging: OpenTransaction,
        position: CoordinatorPosition,
    ) -> Planned {
        let is_open = self.producers.open_transaction(hanging.producer.id) == Some(hanging);
        let abort = is_open.then(|| self.abort_marker(hanging.producer, position.offset));
        self.respond_with_marker(id, abort.ok_or(ErrorCode::InvalidTxnState))
    }

    /// Applies a record of a transactional batch. Only offsets wait for the marker; a coordinator
    /// writes nothing else in a transaction.
    pub(super) fn replay_txn_record(
        &mut self,
        producer: ProducerIdAndEpoch,
        record: &GroupRecord,
        offset: Offset,
    ) {
        let GroupRecord::OffsetCommit { group_id, topic, partition, value: Some(value) } = record
        else {
            return self.load(record);
        };
        let key = (group_id.clone(), topic.clone(), *partition);
        self.producers.replay_record(producer, key, offset);
        self.with_group(group_id, |entry| {
            entry.offsets.pending.add(producer.id, topic, *partition, value);
        });
    }

    pub(super) fn replay_marker(
        &mut self,
        producer: ProducerIdAndEpoch,
        marker: EndTxnMarker,
        offset: Offset,
    ) {
        let keys = self.producers.replay_marker(producer, marker.coordinator_epoch, offset);
        for (group_id, topic, partition) in &keys {
            self.with_group(group_id, |entry| {
                entry.offsets.end_transaction(producer.id, marker.result, topic, *partition);
            });
        }
    }

    /// Returns whether the verified transaction can't have ended since its guard was issued.
    fn is_current(
        &self,
        verification: &Verification,
        producer: ProducerIdAndEpoch,
        position: CoordinatorPosition,
    ) -> bool {
        let VerificationGuard(guard) = verification.guard;
        // In version 2 the previous transaction's marker usually arrives during the verification.
        // This transaction's own marker raises the producer's epoch instead.
        let is_ended = verification.version == TransactionVersion::V1
            && self.producers.has_marker_since(producer.id, guard.offset);
        guard.coordinator_epoch == position.coordinator_epoch
            && !is_ended
            && !self.producers.has_forgotten_since(guard.offset)
            && self.producers.fence(producer.id).check_verification(verification.at).is_ok()
    }

    /// Returns the events that write a verified commit's records, starting at `offset`.
    fn txn_events(
        &self,
        CommitTxnOffsets { producer, verification, .. }: &CommitTxnOffsets,
        records: Vec<GroupRecord>,
        mut offset: Offset,
    ) -> Vec<Event> {
        let mut events = Vec::with_capacity(records.len() + 2);
        // The coordinator has verified a later epoch, so it will never end an earlier epoch's
        // transaction. The next marker must not commit that transaction's offsets.
        let open = self.producers.open_transaction(producer.id);
        if let Some(abandoned) = open.filter(|open| open.producer.epoch < producer.epoch) {
            events.push(self.abort_marker(abandoned.producer, offset));
            offset = offset.plus(1);
        }
        for record in records {
            events.push(Event::TxnRecord { producer: *producer, record, offset });
            offset = offset.plus(1);
        }
        events.extend(verification.map(|verification| verified(producer.id, verification.at)));
        events
    }

    /// Builds an abort marker that no coordinator requested. It fences no producer or coordinator.
    fn abort_marker(&self, producer: ProducerIdAndEpoch, offset: Offset) -> Event {
        let coordinator_epoch = self.producers.fence(producer.id).coordinator_epoch;
        let marker = EndTxnMarker { result: TransactionResult::Abort, coordinator_epoch };
        Event::Marker { producer, marker, offset }
    }

    fn respond_with_marker(&self, id: RequestId, marker: Result<Event, ErrorCode>) -> Planned {
        let code = marker.as_ref().err().copied().unwrap_or(ErrorCode::None);
        let mut planned = self.respond(id, GroupResponse::Marker(code));
        planned.events.extend(marker);
        planned
    }
}

fn verified(producer_id: ProducerId, at: CoordinatorPosition) -> Event {
    Event::Volatile(Volatile(ShardChange::Verified { producer_id, at }))
}

fn check_leader_epoch(requested: LeaderEpoch, current: LeaderEpoch) -> Result<(), ErrorCode> {
    match requested.cmp(&current) {
        Ordering::Less => Err(ErrorCode::FencedLeaderEpoch),
        Ordering::Equal => Ok(()),
        Ordering::Greater => Err(ErrorCode::UnknownLeaderEpoch),
    }
}

/// Returns an upper bound on the memory that a transactional record adds.
fn growth(record: &GroupRecord) -> usize {
    match record {
        GroupRecord::OffsetCommit { group_id, topic, value: Some(value), .. } => {
            key_bytes(group_id, topic) + pending_bytes(topic, value)
        }
        _ => 0,
    }
}
