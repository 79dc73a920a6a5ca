//! Mirrors: a modelled source, an operator, and the checks of the copy and of its promotion.
//!
//! `source_cluster.rs` and `source_log.rs` are the source, and `copied_log.rs` compares each
//! partition with it. This file decides how a run ends, and checks the application's group.

mod copied_log;
mod early_consumer;
mod operator;
mod source_cluster;
mod source_log;
mod source_session;
mod stored_offsets;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidelog_base::lock;
use tidelog_coordinator::request::FetchedOffset;
use tidelog_metadata::MetadataImage;
use tidelog_types::{
    Acks, Offset, ProducerEpoch, ProducerId, TopicIdPartition, mirror::StopCause,
    transaction_messages::TransactionResult,
};

use self::{
    copied_log::CopiedLog,
    early_consumer::EarlyConsumer,
    operator::{MIRROR, Operator},
    source_cluster::{INPUT, PRODUCERS, SourceCluster},
    stored_offsets::StoredOffsets,
};
pub use self::{
    early_consumer::fetch_offsets,
    source_cluster::{GROUP, KEYED, OUTPUT, SourceEvent},
    source_log::DELETE_RETENTION_MS,
    source_session::SourceSession,
};
use crate::{
    backups::{
        contents::latest_values,
        replica_reads::{ExpectedLog, ReplicaReads},
    },
    consumer::leader_partition,
    consumer_group::OFFSETS_TOPIC,
    fault_plan::FAULT_PERIOD,
    invariants::ClusterModel,
    libc_overrides,
    node::Node,
    records::BatchId,
    situation_coverage::{Situation, reach},
    violation::{Check, ensure},
};

/// The time between two actions of the source's clients.
const SOURCE_INTERVAL: Duration = Duration::from_millis(8);

/// The source, the operator, and the checker's model of the copy.
pub struct MirrorModel {
    source: SourceSession,
    random: StdRng,
    operator: Operator,
    early_consumer: EarlyConsumer,
    stored_offsets: StoredOffsets,
    logs: BTreeMap<TopicIdPartition, CopiedLog>,
    next_source_step_at: Duration,
    /// The time from which the source's clients only end their transactions.
    quiet_at: Duration,
    /// The time at which the source dies for good, if the mirror exists by then.
    dies_at: Option<Duration>,
    is_promoted: bool,
    /// The number of rounds when only a deleted topic was left in the way of the promotion.
    settled_rounds: Option<u64>,
}

impl MirrorModel {
    /// Plans a move, a disaster, or a forced promotion while the source is in use.
    pub fn new(source: SourceSession, seed: u64, now: Duration) -> MirrorModel {
        let mut random = StdRng::seed_from_u64(seed ^ 0x3122);
        let operator = Operator::new(&mut random, now);
        let dies = operator.forces && random.random();
        MirrorModel {
            quiet_at: operator.quiet_at(),
            dies_at: dies.then(|| operator.promotes_at - FAULT_PERIOD / random.random_range(6..60)),
            source,
            random,
            operator,
            logs: BTreeMap::new(),
            next_source_step_at: now,
            is_promoted: false,
            early_consumer: EarlyConsumer::default(),
            stored_offsets: StoredOffsets::default(),
            settled_rounds: None,
        }
    }

    /// Replaces the seed's plan for the promotion. The source's clients stop at that time, or a
    /// second later if the promotion is forced.
    pub fn promote(&mut self, at: Duration, is_forced: bool) {
        (self.operator.promotes_at, self.operator.forces) = (at, is_forced);
        self.quiet_at = self.operator.quiet_at();
        self.dies_at = None;
    }

    /// Replaces the seed's events and failures at the source by these events.
    pub fn set_source_events(&self, events: &[SourceEvent]) {
        lock(&self.source.0).set_events(events);
    }

    pub fn compact_source(&self, now: Duration) {
        lock(&self.source.0).compact(now);
    }

    /// Deletes all records of a topic's first partition at the source.
    pub fn delete_source_records(&self, name: &str) {
        let mut source = lock(&self.source.0);
        let (topic_id, _) = source.topics[name];
        let log = source.log((topic_id, 0));
        log.trim(log.end);
    }

    /// Fails all fetches of one of the source's topics from now on.
    pub fn fail_fetches_of(&self, name: &'static str) {
        lock(&self.source.0).unreadable_topic = Some(name);
    }

    /// Returns whether the copy has a value for a key that the source has deleted since.
    pub fn lacks_a_tombstone(&self) -> bool {
        let source = lock(&self.source.0);
        self.logs.values().filter(|log| log.topic == KEYED).any(|log| {
            let history = source.logs[&log.source].history.iter();
            let decided = history.filter_map(|it| Some((it.versions[0].clone(), it.result?)));
            let theirs = latest_values(&Vec::from_iter(decided));
            let ours = latest_values(&log.contents(log.end).batches);
            ours.keys().any(|key| !theirs.contains_key(key))
        })
    }

    pub fn delete_source_topic(&self, name: &str) {
        lock(&self.source.0).topics.remove(name).expect("the source must have the topic");
    }

    /// Fails all calls to the source until this time. Its own clients go on.
    pub fn interrupt_source(&self, until: Duration) {
        lock(&self.source.0).down_until = until;
    }

    /// Checks the copy, and then steps the source and the clients. Returns whether the promotion
    /// has just begun.
    pub fn step(&mut self, nodes: &mut [Node], model: &ClusterModel) -> bool {
        let (image, now, source) = (model.metadata(), model.time.now, &mut *lock(&self.source.0));
        for (topic_id, topic) in image.mirrors().topics() {
            for id in topic.partition_ids(topic_id) {
                let log = self.logs.entry(id).or_insert_with(|| {
                    let name = image.topics().get_by_id(topic_id).map_or("", |topic| topic.name());
                    CopiedLog::new(id, name, (topic.source_id, id.partition))
                });
                log.check(nodes, model, source.log(log.source));
                check_stop(log, image, source);
            }
        }
        for (id, offset) in self.stored_offsets.read(nodes, model) {
            let log = &self.logs[&id];
            log.check_group_offset(offset, &source.logs[&log.source]);
        }
        let mirror = image.mirrors().get(MIRROR);
        let is_promoted = mirror.is_some_and(|mirror| mirror.is_promoted);
        if is_promoted && !self.operator.forces {
            check_all_copied(&self.logs, source);
        }
        if mirror.is_some() && self.dies_at.is_some_and(|at| now >= at) {
            reach(Situation::SourceDied);
            source.down_until = Duration::MAX;
        }
        while self.next_source_step_at <= now && source.down_until < Duration::MAX {
            source.step(now, now < self.quiet_at);
            self.next_source_step_at += SOURCE_INTERVAL;
        }
        if let Some(log) = first_input(&self.logs) {
            let coordinator =
                image.topics().get(OFFSETS_TOPIC).and_then(|it| it.partition(0)?.leader);
            let node = nodes.iter().position(|node| Some(node.id) == coordinator);
            self.early_consumer.step(node.map_or(&[], |it| &nodes[it..=it]), log, now);
        }
        self.operator.step(nodes, image, &mut self.random, now);
        std::mem::replace(&mut self.is_promoted, is_promoted) != is_promoted
    }

    /// Ends the failures of the source's calls. A dead source stays dead.
    pub fn heal(&self) {
        lock(&self.source.0).failure_percent = 0;
    }

    /// Waits for the promotion to finish. The operator forces a planned one only once the copy has
    /// settled, and if the source makes it impossible.
    ///
    /// # Errors
    /// Names what the copy or the promotion waits for.
    pub fn finish_promotion(&mut self, image: &MetadataImage, now: Duration) -> Result<(), String> {
        if self.is_promoted {
            let waiting = self.logs.values().find(|log| image.mirrors().is_read_only(log.id));
            return waiting.map_or(Ok(()), |log| Err(format!("{log} has no cut-over offset")));
        }
        let (source, mut is_impossible) = (lock(&self.source.0), false);
        let mut has_deleted_topic = false;
        for log in self.logs.values().filter(|_| !self.operator.forces && now > self.quiet_at) {
            let (theirs, stored) = (&source.logs[&log.source], image.mirrors().partition(log.id));
            if !source.topics.contains_key(log.topic.as_str()) {
                has_deleted_topic = true;
                continue;
            }
            log.has_settled(theirs, stored, !source.exists(log.source))?;
            is_impossible |= stored.stop.is_some() || log.has_missed_marker(theirs);
        }
        if let Some(difference) = &self.operator.difference {
            let mut logs = source.logs.values();
            let has_cause = logs.any(|it| it.has_removed_uncopied || it.lost_below > Offset::ZERO);
            ensure!(Check::CopiedRecords, has_cause, "a comparison has found that {difference}");
            is_impossible = true;
        }
        if has_deleted_topic && !is_impossible {
            let rounds = image.mirrors().get(MIRROR).map_or(0, |mirror| mirror.rounds);
            if rounds <= *self.settled_rounds.get_or_insert(rounds) + 1 {
                return Err("no round completes beside a deleted topic".to_owned());
            }
            reach(Situation::RoundWithoutDeletedTopic);
        }
        self.operator.forces |= is_impossible || has_deleted_topic;
        Err(format!("the promotion waits for: {:?}", self.operator.waits_for))
    }

    /// Lets a new producer write to each partition, under the id of a producer at the source.
    ///
    /// # Errors
    /// Names a partition that has not committed that write.
    pub fn write_first(&mut self, nodes: &[Node], now: Duration) -> Result<(), String> {
        let mut result = Ok(());
        for log in self.logs.values_mut().filter(|log| !log.has_first_write) {
            result = Err(format!("{log} has not stored the write"));
            let entry = log.first_write.get_or_insert_with(|| {
                let producer = ProducerId(self.random.random_range(1..=PRODUCERS as i64));
                let batch = BatchId { producer, record: 0, count: self.random.random_range(1..=4) };
                batch.entry(ProducerEpoch(0), 0, libc_overrides::date_ms(now))
            });
            for node in nodes {
                node.clock.install(now);
                let Some((partition, running)) =
                    leader_partition(node, log.id).zip(node.running.as_ref())
                else {
                    continue;
                };
                let Ok(Some(mut room)) = running.wal.wal().try_reserve(entry.memory_bytes()) else {
                    continue;
                };
                let appended = partition.append(entry.clone(), Acks::All, None, &mut room);
                let code = appended.err().map(|error| error.error_code());
                let is_rejected = code.is_some_and(|code| !code.is_retriable());
                ensure!(Check::FirstWrite, !is_rejected, "{} responds with {code:?}", log.id);
            }
        }
        result
    }

    /// Waits until the early consumer has fetched the offset after the first write, if it runs.
    ///
    /// # Errors
    /// Names the offset that it has.
    pub fn echo_epoch(&self) -> Result<(), String> {
        let Some((log, fetched)) = first_input(&self.logs).zip(self.early_consumer.fetched) else {
            return Ok(());
        };
        if fetched < log.end {
            return Err(format!("{log} ends at {}, and its consumer has {fetched}", log.end));
        }
        reach(Situation::EpochEchoedAfterPromotion);
        Ok(())
    }

    /// Reads all replicas as a `read_committed` consumer does.
    ///
    /// # Errors
    /// Names a replica that has yet to catch up.
    pub fn read_replicas(
        &self,
        reads: &mut ReplicaReads,
        nodes: &mut [Node],
        model: &ClusterModel,
    ) -> Result<(), String> {
        self.logs.values().try_for_each(|copy| {
            let (id, log, check) = (copy.id, &copy.contents(copy.end), Check::CopiedRecords);
            let expected = ExpectedLog { id, log, is_limited_by_size: false, check };
            reads.step(&expected, &model.state(id).replicas, nodes, model)
        })
    }

    /// Checks the promoted logs, and the offsets that the application's group has here.
    pub fn check_promotion(&self, image: &MetadataImage, offsets: &[FetchedOffset]) {
        let source = lock(&self.source.0);
        let offset_in = |log: &CopiedLog| {
            let is_it =
                |it: &&FetchedOffset| *it.topic == *log.topic && it.partition == log.id.partition;
            offsets.iter().find(is_it).and_then(|it| it.offset)
        };
        let copy_of = |id| self.logs.values().find(|log| log.source == id);
        // After its group was deleted, the application processes input again. One output suffices.
        let mut has_output = BTreeSet::new();
        for [(input, read), (output, written)] in source.processed.iter().copied() {
            let Some(log) = copy_of(input) else { continue };
            let (inputs, outputs) = (&source.logs[&input], &source.logs[&output]);
            let (batch, result) = (&inputs.history[read], &outputs.history[written]);
            let is_skipped = log.result_of(read, inputs).is_some()
                && offset_in(log) > Some(batch.header.base_offset);
            // The group's offset at the source may still have referred to lost input.
            let is_excused = log.may_lack(batch, inputs)
                || (batch.header.base_offset < inputs.lost_below
                    && inputs.history[..read].iter().any(|it| it.is_lost))
                || result.is_lost
                || !source.exists(output)
                || result.header.base_offset < outputs.skipped_below;
            let found = copy_of(output).filter(|copy| {
                copy.result_of(written, outputs) == result.result || copy.may_lack(result, outputs)
            });
            if result.result != Some(TransactionResult::Commit) {
                continue;
            }
            if is_excused || found.is_some() {
                has_output.insert((input, read));
            }
            ensure!(
                Check::SkippedInput,
                !is_skipped || has_output.contains(&(input, read)),
                "{log}: the group skips {:?}, and its output {:?} is missing",
                batch.header,
                result.header
            );
        }
        if self.operator.forces {
            return reach(Situation::PromotionForced);
        }
        reach(Situation::PromotionPlanned);
        for (id, theirs) in source.logs.iter().filter(|(id, _)| source.exists(**id)) {
            ensure!(Check::PlannedPromotion, copy_of(*id).is_some(), "{id:?} was not copied");
            let Some(log) = copy_of(*id) else { continue };
            let cut_over = image.mirrors().partition(log.id).cut_over;
            log.check_planned_promotion(theirs, cut_over.map_or(Offset::ZERO, |it| it.offset));
            let expected = source.offsets.get(id).map(|offset| theirs.start.max(*offset));
            let found = offset_in(log);
            ensure!(
                Check::PlannedPromotion,
                found == expected,
                "{log}: the group has the offset {found:?}, and had {expected:?} at the source"
            );
        }
    }
}

fn first_input(logs: &BTreeMap<TopicIdPartition, CopiedLog>) -> Option<&CopiedLog> {
    logs.values().find(|log| log.topic == INPUT && log.id.partition == 0)
}

/// Checks that a planned promotion has committed each of the source's logs up to its end.
fn check_all_copied(logs: &BTreeMap<TopicIdPartition, CopiedLog>, source: &SourceCluster) {
    for (id, theirs) in source.logs.iter().filter(|(id, _)| source.exists(**id)) {
        let copy = logs.values().find(|log| log.source == *id);
        let committed = copy.map(|log| log.high_watermark);
        ensure!(
            Check::PlannedPromotion,
            committed.is_some_and(|committed| committed >= theirs.end),
            "{id:?} is promoted at {committed:?}, and the source ends at {}",
            theirs.end
        );
    }
}

/// Checks that a partition stops only for a cause that its source has had.
fn check_stop(log: &CopiedLog, image: &MetadataImage, source: &SourceCluster) {
    let Some(stop) = image.mirrors().partition(log.id).stop else { return };
    let (has_cause, situation) = match stop.cause {
        StopCause::Recreated => (!source.exists(log.source), Situation::StoppedByRecreation),
        cause => (
            cause == StopCause::Truncated && source.logs[&log.source].lost_below > Offset::ZERO,
            Situation::StoppedByTruncation,
        ),
    };
    ensure!(Check::SourceChanges, has_cause, "{log} has {stop:?}, and its source is intact");
    reach(situation);
}
