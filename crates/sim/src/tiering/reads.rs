//! Reads remote logs through the nodes, as a Fetch request does.

use std::{collections::BTreeMap, sync::Arc};

use tidelog_broker::{
    partition::Partition,
    remote_store::{LoadWait, RemoteError, RemoteRead, StoreError},
};
use tidelog_remote::Block;
use tidelog_types::{BrokerId, LeaderEpoch, Offset, TopicIdPartition};

use super::{LocalRetention, store::Store};
use crate::{
    committed_log::CommittedLog,
    consumer::local_partition,
    invariants::ClusterModel,
    node::Node,
    situation_coverage::{Situation, reach},
    violation::{Check, ensure},
};

/// The tier that serves an offset.
pub enum Tier {
    Local,
    /// The block, or `None` if it is being loaded or the client must retry.
    Remote(Option<Arc<Block>>),
}

/// The offset up to which each replica has served its remote records at the end of a run.
#[derive(Default)]
pub struct FinalReads(BTreeMap<(TopicIdPartition, BrokerId), Offset>);

/// Reads from the remote log if `from` is only there. The node's clock must be installed.
pub fn read(node: &Node, partition: &Partition, from: Offset, model: &ClusterModel) -> Tier {
    let Some(tiering) = &model.tiering else { return Tier::Local };
    if partition.defers_to_leader(from) {
        return Tier::Remote(None);
    }
    let error = match partition.try_read_remote(from, &LoadWait::default()) {
        None => return Tier::Local,
        Some(RemoteRead::Loading) => return Tier::Remote(None),
        Some(RemoteRead::Ready(Ok(block))) => {
            reach(Situation::RemoteRead);
            return Tier::Remote(Some(block));
        }
        Some(RemoteRead::Ready(Err(error))) => error,
    };
    let committed_log = &model.partitions[&partition.id()];
    let has_cause = has_cause(&error, tiering.store(), committed_log);
    let node = node.id;
    ensure!(Check::RemoteReads, has_cause, "{committed_log}: node {node} at {from}: {error}");
    reach(Situation::RemoteReadFailed);
    Tier::Remote(None)
}

impl FinalReads {
    /// Reads the blocks that are ready on every replica, and compares them with the store.
    ///
    /// # Errors
    /// Names a replica that has yet to serve all records between the start and its local log.
    pub fn step(&mut self, nodes: &[Node], model: &ClusterModel) -> Result<(), String> {
        let mut result = Ok(());
        for (id, remote) in model.tiering.iter().flat_map(|tiering| &tiering.logs) {
            let log = &model.partitions[id];
            for node in nodes.iter().filter(|node| model.state(*id).replicas.contains(&node.id)) {
                let partition = local_partition(node, *id)
                    .filter(|partition| partition.local_offsets(LeaderEpoch::NONE).is_ok())
                    .ok_or_else(|| format!("node {} doesn't serve {log}", node.id))?;
                node.clock.install(model.time.now);
                let next = self.0.entry((*id, node.id)).or_default();
                *next = log.log_start_offset.max(*next);
                while let Tier::Remote(Some(block)) = read(node, &partition, *next, model) {
                    let batches = block.read(*next..block.end(), usize::MAX, true);
                    let first = batches.first().map(|batch| batch.batch_header().base_offset);
                    ensure!(
                        Check::RemoteReads,
                        first.is_some_and(|first| first <= *next)
                            && !batches.iter().any(|batch| remote.contradicts(batch)),
                        "{log}: node {} serves other records than the store has at {next}",
                        node.id
                    );
                    *next = block.end();
                }
                if *next < partition.log().log_start_offset() {
                    result = Err(format!("{log}: node {} doesn't serve offset {next}", node.id));
                }
            }
        }
        result
    }
}

/// Checks that no replica keeps records beyond `local.retention.ms`, which are all of them in an
/// idle cluster.
///
/// # Errors
/// Names a replica that does.
pub fn are_local_logs_empty(nodes: &[Node], model: &ClusterModel) -> Result<(), String> {
    let by_age = |plan: LocalRetention| matches!(plan, LocalRetention::Millis(_));
    let tiering = model.tiering.iter().filter(|tiering| by_age(tiering.plan.local_retention));
    for id in tiering.flat_map(|tiering| tiering.logs.keys()) {
        for node in nodes.iter().filter(|node| model.state(*id).replicas.contains(&node.id)) {
            let Some(partition) = local_partition(node, *id) else { continue };
            let offsets = partition.log().log_start_offset()..partition.log().log_end_offset();
            if !offsets.is_empty() {
                return Err(format!("{}: node {} has {offsets:?}", model.partitions[id], node.id));
            }
        }
    }
    Ok(())
}

/// Checks that every replica of a partition that is no longer tiered has the log from its leader's
/// start on.
///
/// # Errors
/// Names a replica that lacks records.
pub fn are_starts_aligned(nodes: &[Node], model: &ClusterModel) -> Result<(), String> {
    let metadata = model.metadata();
    for (id, log) in &model.partitions {
        let name = metadata.topics().get_by_id(id.topic_id).map_or("", |topic| topic.name());
        let mut configs = metadata.configs().topic(name);
        if metadata.is_tiered(name) || !configs.any(|it| it.0 == "remote.log.delete.on.disable") {
            continue;
        }
        let start_on = |broker: &BrokerId| {
            let node = nodes.iter().find(|node| node.id == *broker)?;
            Some(local_partition(node, *id)?.log().log_start_offset())
        };
        let state = model.state(*id);
        let start = state.leader.as_ref().and_then(start_on);
        if let Some(broker) = state.isr.iter().find(|broker| start_on(broker) > start) {
            return Err(format!("{log} starts at {start:?}, and later on node {broker}"));
        }
    }
    Ok(())
}

/// Returns whether the simulator has caused a read's error.
fn has_cause(error: &RemoteError, store: &Store, log: &CommittedLog) -> bool {
    match error {
        // The node's metadata may be old. The model checks the objects that the newest reaches.
        RemoteError::Request { cause: StoreError::NotFound, .. } => true,
        RemoteError::Request { .. } => store.has_failed(),
        RemoteError::Format { .. } | RemoteError::Garbled(_) => store.has_flipped(),
        RemoteError::Unreadable { cause, .. } => has_cause(cause, store, log),
        // Retention has deleted these records.
        RemoteError::Gap(offsets) => offsets.end <= log.log_start_offset.0,
        _ => false,
    }
}
