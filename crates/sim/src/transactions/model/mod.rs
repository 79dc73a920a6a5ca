//! The checks that compare the clients, the coordinators' log and the partitions with each other.
//!
//! The model sees only batches below a high watermark. In each step it reads `__transaction_state`
//! first. A replica has a batch or a marker only after the record that allows it was committed, so
//! the model then has that record.

pub mod client_history;
mod coordinator_log;
pub mod group_offsets;
pub mod log_tail;
pub mod replica_checks;
pub mod transaction_index;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tidelog_coordinator::{
    GroupRecord,
    transaction::{TransactionRecord, request::TopicPartition},
};
use tidelog_metadata::MetadataImage;
use tidelog_types::{
    BatchHeader, Entry, ProducerEpoch, ProducerId, TopicIdPartition,
    transaction_messages::{
        EndTxnMarker, ProducerIdAndEpoch, TransactionResult, TransactionVersion,
    },
};

use self::{
    client_history::ClientHistory,
    coordinator_log::{CoordinatedNumber, CoordinatorLog},
    group_offsets::{GroupOffsets, OffsetRecord},
    log_tail::{LogTail, records},
    transaction_index::producer_of,
};
use super::{CopierId, GROUP, STATE_TOPIC, TransactionNumber};
use crate::{
    consumer_group::OFFSETS_TOPIC,
    disk_damage::Damage,
    node::Node,
    records::BatchId,
    scenario_config::TOPIC,
    situation_coverage::{Situation, reach},
    violation::{Check, ensure},
};

/// How long a transaction may outlast its timeout in a cluster without faults.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(10);

/// The checker's model of all transactions.
#[derive(Default)]
pub struct TransactionModel {
    pub clients: ClientHistory,
    pub offsets: GroupOffsets,
    coordinators: CoordinatorLog,
    tails: BTreeMap<TopicIdPartition, LogTail>,
    /// The transaction of each batch that a copier sent, by its producer and base sequence.
    sent: BTreeMap<(TopicIdPartition, ProducerIdAndEpoch, i32), (TransactionNumber, BatchId)>,
    open: BTreeMap<(TopicIdPartition, ProducerId), OpenWrites>,
    /// The highest epoch among each producer's batches and markers.
    epochs: BTreeMap<(TopicIdPartition, ProducerId), ProducerEpoch>,
    /// The number of records that each copier has committed to each output.
    copied: BTreeMap<(TopicIdPartition, CopierId), i32>,
    /// Set once a disk fault has kept the model from reading a committed batch in time. From then
    /// on it can't tell in which order different logs were written.
    has_missed_batches: bool,
}

/// A producer's batches in one partition that have no marker yet.
#[derive(Debug)]
struct OpenWrites {
    epoch: ProducerEpoch,
    coordinated: Option<CoordinatedNumber>,
    /// The client's transaction for each write, and its batch unless it is an offset.
    writes: Vec<(TransactionNumber, Option<BatchId>)>,
}

impl TransactionModel {
    /// Records that a copier sent a batch.
    pub fn send(
        &mut self,
        id: TopicIdPartition,
        header: &BatchHeader,
        number: TransactionNumber,
        batch: BatchId,
    ) {
        self.sent.insert((id, producer_of(header), header.base_sequence), (number, batch));
    }

    /// Checks a successful response to EndTxn.
    pub fn on_end_txn_response(&mut self, number: TransactionNumber, result: TransactionResult) {
        let transaction = self.clients.get(number);
        if let Some(coordinated) = transaction.coordinated.filter(|_| self.is_complete()) {
            let coordinated = self.coordinators.get(coordinated);
            ensure!(
                Check::DurableOutcome,
                coordinated.decision.is_some(),
                "EndTxn succeeded for {transaction:?}, without a committed Prepare record: \
                 {coordinated:?}"
            );
        }
        self.clients.check_result(number, result, format_args!("the response to EndTxn"));
    }

    /// Reads what was committed to the two internal topics. Call it before the other partitions
    /// are observed.
    pub fn read_internal_topics(
        &mut self,
        nodes: &mut [Node],
        metadata: &MetadataImage,
        damage: &Damage,
        now: Duration,
    ) {
        for name in [STATE_TOPIC, OFFSETS_TOPIC] {
            let Some(topic) = metadata.topics().get(name) else { continue };
            for (partition, _) in topic.partitions() {
                let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
                let tail = self.tails.entry(id).or_default();
                let batches = tail.read(id, nodes, damage);
                self.has_missed_batches |= tail.is_behind();
                for batch in &batches {
                    match name {
                        STATE_TOPIC => self.on_state_batch(batch, now),
                        _ => self.on_offsets_batch(id, batch, metadata),
                    }
                }
            }
        }
    }

    /// Checks a transactional batch or marker that was committed to a topic of clients.
    pub fn on_committed(
        &mut self,
        id: TopicIdPartition,
        header: &BatchHeader,
        marker: Option<EndTxnMarker>,
        metadata: &MetadataImage,
    ) {
        match marker {
            Some(marker) => self.on_marker(id, producer_of(header), marker),
            None => {
                let (number, batch) = self.sent[&(id, producer_of(header), header.base_sequence)];
                self.on_write(id, producer_of(header), (number, Some(batch)), metadata);
            }
        }
    }

    /// Checks a batch that a `read_committed` consumer gets against what its producer requested.
    pub fn check_read_as_committed(&self, id: TopicIdPartition, header: &BatchHeader) {
        let (number, _) = self.sent[&(id, producer_of(header), header.base_sequence)];
        self.clients.check_committed(number, format_args!("offset {} of {id}", header.base_offset));
    }

    /// Checks that `committed` has the batches of every confirmed commit from `first` on.
    pub fn check_commits_kept(
        &self,
        id: TopicIdPartition,
        committed: &[&Entry],
        first: TransactionNumber,
    ) {
        let headers = committed.iter().map(|batch| batch.batch_header());
        let found: BTreeSet<_> =
            headers.map(|it| (id, producer_of(&it), it.base_sequence)).collect();
        for (key, (number, batch)) in self.sent.iter().filter(|(key, _)| key.0 == id) {
            ensure!(
                Check::Durability,
                *number < first || !self.clients.has_committed(*number) || found.contains(key),
                "{id} lacks {batch:?} of {:?}, which began after the last unclean election",
                self.clients.get(*number)
            );
        }
    }

    /// Records that the model couldn't read a committed batch of a topic of clients.
    pub fn on_missed_batch(&mut self) {
        self.has_missed_batches = true;
    }

    /// Checks that the transactions with a new Complete record have all their markers committed.
    /// Call it after all partitions were observed.
    pub fn check_completed(&mut self, metadata: &MetadataImage) {
        self.open.retain(|(id, _), _| metadata.topics().partition(*id).is_some());
        for number in self.coordinators.take_completed() {
            let open = self.open.iter().find(|(_, open)| open.coordinated == Some(number));
            ensure!(
                Check::DurableMarkers,
                open.is_none() || !self.is_complete(),
                "{:?} is complete, and a marker isn't committed: {open:?}",
                self.coordinators.get(number)
            );
        }
    }

    /// Checks that no transaction outlasts its timeout by much, after faults ended at `healed_at`.
    pub fn check_timeouts(&self, healed_at: Duration, now: Duration) {
        for transaction in self.coordinators.unfinished() {
            ensure!(
                Check::TransactionTimeout,
                now <= transaction.deadline(healed_at) + COMPLETION_TIMEOUT,
                "{transaction:?} is still open, and the last fault ended at {healed_at:?}"
            );
        }
    }

    /// Whether every transaction has ended, for the coordinators and in all partitions.
    ///
    /// # Errors
    /// Names an open transaction.
    pub fn have_all_ended(&self) -> Result<(), String> {
        let unfinished = self.coordinators.unfinished().map(|it| format!("{it:?} is unfinished"));
        let open = self.open.iter().map(|it| format!("{it:?} has no marker"));
        unfinished.chain(open).next().map_or(Ok(()), Err)
    }

    /// Checks that a copier's output has as many records as the committed offset of its input says.
    /// All transactions must have ended.
    pub fn check_offset_matches(&self, copier: CopierId, input: i32, output: TopicIdPartition) {
        let offset = self.offsets.committed(input).unwrap_or_default();
        let copied = self.copied.get(&(output, copier)).copied().unwrap_or(0);
        ensure!(
            Check::ExactlyOnce,
            offset.0 == i64::from(copied) || self.clients.is_excused(copier) || !self.is_complete(),
            "{output} has {copied} records of {copier:?}, and its committed offset is {offset}"
        );
    }

    /// Whether this producer has a transaction without a committed Prepare record.
    pub fn is_ongoing(&self, producer: ProducerIdAndEpoch) -> bool {
        self.coordinators.is_ongoing(producer)
    }

    /// Whether the model has read every committed batch in time.
    pub fn is_complete(&self) -> bool {
        !self.has_missed_batches
    }

    fn on_state_batch(&mut self, batch: &Entry, now: Duration) {
        for record in records(batch) {
            let key = record.key.expect("a coordinator's record must have a key");
            let record = TransactionRecord::decode(&key, record.value.as_ref());
            let record = record.expect("a coordinator's record must decode");
            self.coordinators.on_record(record, batch.batch_header().leader_epoch, now);
        }
    }

    fn on_offsets_batch(&mut self, id: TopicIdPartition, batch: &Entry, metadata: &MetadataImage) {
        let header = batch.batch_header();
        if let Some(marker) = EndTxnMarker::in_batch(batch) {
            self.on_marker(id, producer_of(&header), marker);
            return self.offsets.on_marker(header.producer_id, marker.result);
        }
        for record in records(batch) {
            let (logged_at, key) = (record.info.offset, record.key);
            let key = key.expect("a coordinator's record must have a key");
            let record = GroupRecord::decode(&key, record.value.as_ref());
            let record = record.expect("a coordinator's record must decode");
            let GroupRecord::OffsetCommit { group_id, topic, partition: input, value } = record
            else {
                continue;
            };
            if *group_id != *GROUP || *topic != *TOPIC {
                continue;
            }
            ensure!(Check::Retention, value.is_some(), "the offset of input {input} has expired");
            let value = value.expect("an offset commit record must have a value");
            let producer = header.is_transactional().then_some(header.producer_id);
            if producer.is_some() {
                let number = value
                    .metadata
                    .parse()
                    .expect("an offset's metadata must be a transaction number");
                self.on_write(
                    id,
                    producer_of(&header),
                    (TransactionNumber(number), None),
                    metadata,
                );
            }
            self.offsets
                .on_record(OffsetRecord { logged_at, input, value: value.offset }, producer);
        }
    }

    fn on_write(
        &mut self,
        id: TopicIdPartition,
        producer: ProducerIdAndEpoch,
        (number, batch): (TransactionNumber, Option<BatchId>),
        metadata: &MetadataImage,
    ) {
        let coordinated = self.coordinators.covering(producer, &partition_name(id, metadata));
        ensure!(
            Check::Verification,
            coordinated.is_some() || !self.is_complete(),
            "{id} has a batch of {producer:?}, and no unfinished transaction includes it"
        );
        let newest = self.raise_epoch(id, producer);
        ensure!(Check::Fencing, producer.epoch == newest, "{id} has {producer:?} after {newest:?}");
        coordinated.into_iter().for_each(|coordinated| self.clients.link(number, coordinated));
        let first = || OpenWrites { epoch: producer.epoch, coordinated, writes: Vec::new() };
        self.open.entry((id, producer.id)).or_insert_with(first).writes.push((number, batch));
    }

    fn on_marker(
        &mut self,
        id: TopicIdPartition,
        producer: ProducerIdAndEpoch,
        EndTxnMarker { result, coordinator_epoch }: EndTxnMarker,
    ) {
        self.raise_epoch(id, producer);
        let Some(open) = self.open.remove(&(id, producer.id)) else {
            ensure!(
                Check::PreparedMarkers,
                self.coordinators.has_prepared(producer, result) || !self.is_complete(),
                "{id} has a marker with {result:?} for {producer:?}, and no Prepare record has it"
            );
            return reach(Situation::MarkerWithoutBatch);
        };
        if let Some(coordinated) = open.coordinated.filter(|_| self.is_complete()) {
            let transaction = self.coordinators.get(coordinated);
            ensure!(
                Check::PreparedMarkers,
                transaction.decision.is_some_and(|(prepared, _)| prepared == producer),
                "{id} has a marker for {producer:?} before its Prepare record: {transaction:?}"
            );
            ensure!(
                Check::OneOutcome,
                transaction.decision == Some((producer, result)),
                "{id} has a marker with {result:?} for {transaction:?}"
            );
            if transaction.began_in < coordinator_epoch {
                reach(Situation::CoordinatorChanged);
            }
        }
        for (number, batch) in open.writes {
            self.clients.check_result(number, result, format_args!("a marker in {id}"));
            if let (TransactionResult::Commit, Some(batch)) = (result, batch) {
                self.check_copied(id, self.clients.get(number).copier, batch);
            }
            let version = self.clients.get(number).version;
            ensure!(
                Check::Fencing,
                version == TransactionVersion::V1 || producer.epoch > open.epoch,
                "{id}: the marker of {producer:?} leaves its transaction's epoch valid"
            );
            reach(match (version, result) {
                (TransactionVersion::V1, TransactionResult::Commit) => Situation::CommittedInV1,
                (TransactionVersion::V2, TransactionResult::Commit) => Situation::CommittedInV2,
                (_, TransactionResult::Abort) => Situation::TransactionAborted,
            });
        }
    }

    fn check_copied(&mut self, id: TopicIdPartition, copier: CopierId, batch: BatchId) {
        let next = self.copied.insert((id, copier), batch.record + batch.count).unwrap_or(0);
        ensure!(
            Check::ExactlyOnce,
            next == batch.record || self.clients.is_excused(copier),
            "{id}: {copier:?} has copied {next} records, and commits {batch:?}"
        );
    }

    /// Returns the producer's highest epoch in this partition, `producer.epoch` included.
    fn raise_epoch(&mut self, id: TopicIdPartition, producer: ProducerIdAndEpoch) -> ProducerEpoch {
        let newest = self.epochs.entry((id, producer.id)).or_insert(producer.epoch);
        *newest = producer.epoch.max(*newest);
        *newest
    }
}

/// Checks that no leader has aborted a transaction by itself. Only lost records can leave a
/// transaction without a coordinator, so this holds only without unclean elections.
pub fn check_no_hanging_aborts(nodes: &[Node]) {
    for node in nodes {
        let aborts = node.running.as_ref().map_or(0, |running| running.hanging_aborts.get());
        ensure!(Check::HangingAborts, aborts == 0, "node {} aborted a live transaction", node.id);
    }
}

/// Returns a partition as `__transaction_state` names it. Its topic must exist.
pub fn partition_name(id: TopicIdPartition, metadata: &MetadataImage) -> TopicPartition {
    let topic = metadata.topics().get_by_id(id.topic_id).expect("the topic must exist");
    TopicPartition { topic: topic.name().into(), partition: id.partition }
}
