//! Leader elections that compare the replicas' logs, as in the unclean recovery of KIP-966.
//!
//! A leaderless partition in the `Recovering` state is waiting for such an election. That state is
//! in the metadata, so the next controller can finish an election that this one began. No log
//! changes while a partition has no leader, so a replica's response stays valid until the election.

mod pending_elections;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use tidelog_types::{
    BrokerEpoch, BrokerId, LeaderEpoch, Offset, TopicIdPartition,
    recorded_loss::{ELECTION_PREFIX, LossChange, LossKey, LossKind, LossReport},
    replication_messages::{LogConflict, LogSummary},
};

pub use self::pending_elections::{BEST_LOG_TIMEOUT, BestLogElections};
use super::partition_change::{diff_partition, update_leader_and_isr};
use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    record::{LeaderRecoveryState, MetadataRecord, PartitionChange, PartitionRegistration},
};

/// The log summary from each replica that responded.
type Logs<'a> = BTreeMap<BrokerId, &'a LogSummary>;

/// The result of one election, for the controller's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BestLogElected {
    /// The partition.
    pub id: TopicIdPartition,
    /// The new leader.
    pub leader: BrokerId,
    /// The new leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// The new leader's log end offset.
    pub log_end_offset: Offset,
    /// Whether the new leader may lack acknowledged records.
    pub may_lose_records: bool,
    /// Replicas whose logs are unknown: fenced or too slow.
    pub not_compared: Vec<BrokerId>,
}

impl BestLogElected {
    /// Each election has its own entry, so that no acknowledgement hides a later one.
    fn to_loss(&self, topic: &str) -> LossReport {
        let TopicIdPartition { topic_id, partition } = self.id;
        let key = LossKey {
            kind: LossKind::UncleanElection,
            topic: topic.to_owned(),
            topic_id,
            partition: Some(partition),
            subject: format!("{ELECTION_PREFIX}{}", self.leader_epoch),
        };
        let detail = format!(
            "{topic}-{partition} may have lost acknowledged records in the unclean election of \
             node {}, whose log ended at offset {}",
            self.leader, self.log_end_offset
        );
        LossReport { key, offsets: Vec::new(), count: 1, detail }
    }
}

impl PartitionRegistration {
    /// Whether the controller has to compare the replicas' logs before it elects a leader.
    #[must_use]
    pub fn awaits_best_log(&self) -> bool {
        self.leader.is_none() && self.leader_recovery_state == LeaderRecoveryState::Recovering
    }

    /// Starts a best-log election that may lose data, by moving all ISR and ELR members to the last
    /// known ELR.
    pub fn await_best_log_with_loss(&mut self) {
        self.await_best_log();
        let complete = std::mem::take(&mut self.elr);
        self.last_known_elr.retain(|id| !complete.contains(id));
        self.last_known_elr.splice(0..0, complete);
    }

    /// Returns whether the leader was elected with possible data loss and `replica` has not
    /// rejoined the ISR since. Only such a replica may truncate below its high watermark.
    #[must_use]
    pub fn may_lose_records_of(&self, replica: BrokerId) -> bool {
        self.leader.is_some() && self.last_known_elr.contains(&replica)
    }

    /// Starts a best-log election in which the ISR and ELR members stay eligible.
    fn await_best_log(&mut self) {
        self.elr = self.isr_and_elr().collect();
        self.isr.clear();
        self.leader = None;
        self.leader_recovery_state = LeaderRecoveryState::Recovering;
    }
}

impl Controller {
    /// Plans an election with loss for every partition: after a restore, the metadata does not say
    /// which replicas are complete. Returns the number of partitions that change.
    #[cfg(test)]
    fn recover_from_best_logs(&self) -> ControllerResult<usize> {
        let changes = self.image.topics().iter().flat_map(|topic| {
            topic.partitions().filter_map(|(number, before)| {
                let mut after = before.as_ref().clone();
                after.await_best_log_with_loss();
                diff_partition(topic.topic_id(), number, before, &after)
            })
        });
        let records: Vec<_> = changes.map(MetadataRecord::PartitionChange).collect();
        ControllerResult { response: records.len(), records }
    }

    /// Plans a best-log election for each partition whose leader is reported to lack records. A
    /// report from an earlier leader epoch is ignored.
    ///
    /// A follower reports only records that it knows were acknowledged, so it becomes a candidate
    /// regardless of what the ISR and ELR members have.
    pub fn report_log_conflicts(
        &self,
        from: BrokerId,
        broker_epoch: BrokerEpoch,
        conflicts: &[LogConflict],
    ) -> ControllerResult<Result<(), ControllerError>> {
        if let Err(error) = self.check_broker_epoch(from, broker_epoch) {
            return ControllerResult::unchanged(Err(error));
        }
        let mut seen = BTreeSet::new();
        let changes = conflicts.iter().filter_map(|LogConflict { id, leader_epoch }| {
            let before = self.image.topics().partition(*id)?;
            let leader = before.leader.filter(|_| before.leader_epoch == *leader_epoch)?;
            if !before.replicas.contains(&from) || !seen.insert(*id) {
                return None;
            }
            let mut after = before.as_ref().clone();
            after.await_best_log();
            if from != leader && !after.last_known_elr.contains(&from) {
                after.last_known_elr.push(from);
            }
            diff_partition(id.topic_id, id.partition, before, &after)
        });
        let records = changes.map(MetadataRecord::PartitionChange).collect();
        ControllerResult { records, response: Ok(()) }
    }

    /// Plans an entry in the list of losses for each of these elections that may lose records.
    #[must_use]
    pub fn record_unclean_elections(
        &self,
        elected: &[BestLogElected],
        now_ms: i64,
    ) -> Vec<MetadataRecord> {
        let losses = elected.iter().filter(|it| it.may_lose_records).map(|elected| {
            let topic = self.image.topics().get_by_id(elected.id.topic_id);
            LossChange::Found(elected.to_loss(topic.expect("an election needs a topic").name()))
        });
        self.change_losses(&Vec::from_iter(losses), now_ms)
    }

    /// Plans the result of one best-log election. Returns `None` if it has to wait for more
    /// responses.
    fn elect_best_log(
        &self,
        id: TopicIdPartition,
        logs: &Logs<'_>,
    ) -> Option<(PartitionChange, Option<BestLogElected>)> {
        let topic = self.image.topics().get_by_id(id.topic_id)?;
        let before = topic.partition(id.partition)?;
        let (cluster, rules) = (self.image.cluster(), self.election_rules(topic.name()));
        let mut after = before.as_ref().clone();
        after.leader_recovery_state = LeaderRecoveryState::Recovered;
        let accepts_loss = rules.may_lose_records || before.elr.is_empty();
        if !accepts_loss && complete_logs(before, logs).is_empty() {
            // Like any other leaderless partition, this one waits for an ELR member to return.
            update_leader_and_isr(&mut after, cluster, rules);
            return Some((diff_partition(id.topic_id, id.partition, before, &after)?, None));
        }
        let (leader, may_lose_records) = choose(before, logs)?;
        if may_lose_records || before.last_known_elr.contains(&leader) {
            after.elr.clear();
        }
        if may_lose_records {
            after.last_known_elr.clone_from(&before.replicas);
        }
        after.isr = vec![leader];
        update_leader_and_isr(&mut after, cluster, rules);
        // After a restore, the logs may have higher leader epochs than the metadata.
        let seen = logs.values().map(|log| log.highest_epoch);
        let highest = seen.fold(before.leader_epoch, LeaderEpoch::max);
        let gap = if may_lose_records { LeaderEpoch::UNCLEAN_GAP } else { 0 };
        let leader_epoch = LeaderEpoch(highest.0.saturating_add(gap + 1));
        let mut change = diff_partition(id.topic_id, id.partition, before, &after)?;
        change.leader_epoch = Some(leader_epoch);
        let is_unknown = |replica: &BrokerId| !logs.contains_key(replica);
        let elected = BestLogElected {
            id,
            leader,
            leader_epoch,
            log_end_offset: logs[&leader].log_end_offset,
            may_lose_records,
            not_compared: before.replicas.iter().copied().filter(is_unknown).collect(),
        };
        Some((change, Some(elected)))
    }
}

/// Chooses the next leader, and returns whether it may lack acknowledged records.
///
/// If an ISR or ELR member responded, a higher last epoch alone is not enough to win: a leader can
/// commit records of an earlier epoch after another replica wrote uncommitted ones of a later epoch
/// at the same offsets. A candidate's log then has to extend such a member's log.
fn choose(state: &PartitionRegistration, logs: &Logs<'_>) -> Option<(BrokerId, bool)> {
    let complete = complete_logs(state, logs);
    let known_complete = || complete.values();
    let extends_complete = |log: &LogSummary| {
        // An earlier log start would bring deleted records back.
        let extends = |complete: &&LogSummary| {
            log.contains(complete) && log.log_start_offset >= complete.log_start_offset
        };
        !log.is_damaged && known_complete().any(extends)
    };
    let is_candidate = |replica: &BrokerId| {
        logs.get(replica).is_some_and(|log| {
            complete.is_empty()
                || complete.contains_key(replica)
                || state.last_known_elr.contains(replica)
                || extends_complete(log)
        })
    };
    // Iterate in reverse so that the preferred replica wins a tie: `max_by_key` returns the last
    // maximum.
    let candidates = state.replicas.iter().rev().copied().filter(is_candidate);
    let leader = candidates.max_by_key(|replica| rank(logs[replica]))?;
    let best = logs[&leader];
    let mut acknowledged = state.last_known_elr.iter().filter_map(|replica| logs.get(replica));
    let has_everything = known_complete().any(|log| best.contains(log))
        && acknowledged.all(|log| best.contains(log));
    Some((leader, !has_everything))
}

/// Returns the responses of the ISR and ELR members, except for suspect logs.
fn complete_logs<'a>(state: &PartitionRegistration, logs: &Logs<'a>) -> Logs<'a> {
    let complete = state.isr_and_elr().filter_map(|replica| Some((replica, *logs.get(&replica)?)));
    complete.filter(|(_, log)| !log.is_suspect).collect()
}

/// Orders logs from worst to best.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// A suspect log ranks above an empty one that ends earlier. As a follower the suspect log
    /// would be discarded, whereas as the leader it waits for an operator to accept the loss.
    EmptyOrSuspect {
        log_end_offset: Offset,
        is_empty: bool,
    },
    Records {
        last_epoch: LeaderEpoch,
        log_end_offset: Offset,
        is_undamaged: bool,
    },
}

fn rank(log: &LogSummary) -> Rank {
    let log_end_offset = log.log_end_offset;
    if log.is_suspect || log.epochs.is_empty() {
        return Rank::EmptyOrSuspect { log_end_offset, is_empty: !log.is_suspect };
    }
    Rank::Records { last_epoch: log.last_epoch(), log_end_offset, is_undamaged: !log.is_damaged }
}
