//! The checks at the end of a simulation: every replica is read in full, and removed replicas have
//! left no files.

use std::{collections::BTreeSet, path::Path};

use tidelog_protocol::batch::validation;
use tidelog_types::TopicIdPartition;
use tidelog_wal::ReadError;

use crate::{
    consumer::{local_partition, read},
    disk_damage::{TOPICS_DIRECTORY, partition_directory},
    invariants::ClusterModel,
    node::Node,
    violation::{Check, ensure},
};

/// The minimum replication factor at which a damaged replica is replicated again from the leader.
pub const REPLICAS_FOR_REPAIR: usize = 3;

/// Whether all replicas are in sync and end at the high watermark.
///
/// # Errors
/// Names a replica or a broker that hasn't caught up.
pub fn has_converged(model: &ClusterModel, nodes: &[Node]) -> Result<(), String> {
    if let Some(broker) = model.metadata().cluster().brokers().find(|broker| broker.fenced) {
        return Err(format!("node {} is fenced", broker.broker_id));
    }
    for (id, committed_log) in &model.partitions {
        let state = model.state(*id);
        if state.isr.len() < state.replicas.len() || state.is_reassigning() {
            return Err(format!("{committed_log} has {state:?}"));
        }
        for node in nodes.iter().filter(|node| state.replicas.contains(&node.id)) {
            let partition = local_partition(node, *id)
                .ok_or(format!("node {} lacks {committed_log}", node.id))?;
            let ends = [partition.log().log_end_offset(), partition.log().durable_end_offset()];
            if ends != [committed_log.committed_end; 2] {
                let end = committed_log.committed_end;
                return Err(format!(
                    "{committed_log}: node {} ends at {ends:?}, not at {end}",
                    node.id
                ));
            }
        }
    }
    Ok(())
}

/// Reads every replica of a converged cluster, and compares it with the committed log.
///
/// # Errors
/// If a read finds a bit that the simulator flipped, and the replica has yet to repair itself.
pub fn read_all_replicas(model: &ClusterModel, nodes: &mut [Node]) -> Result<(), String> {
    for (id, committed_log) in &model.partitions {
        committed_log.check_all_acknowledged();
        let replicas = &model.state(*id).replicas;
        for node in nodes.iter_mut().filter(|node| replicas.contains(&node.id)) {
            read_replica(model, node, *id)?;
        }
    }
    Ok(())
}

/// Whether the disks hold no files of deleted topics or of replicas that have moved away.
///
/// # Errors
/// Names such a file.
pub fn are_removed_logs_gone(model: &ClusterModel, nodes: &[Node]) -> Result<(), String> {
    for node in nodes.iter().filter(|node| !node.is_removed) {
        let mut assigned = BTreeSet::new();
        for topic in model.metadata().topics().iter() {
            let here = topic.partitions().filter(|(_, state)| state.replicas.contains(&node.id));
            let id = |partition| TopicIdPartition { topic_id: topic.topic_id(), partition };
            assigned.extend(here.map(|(partition, _)| partition_directory(id(partition))));
        }
        let is_assigned = |file: &Path| file.parent().is_some_and(|it| assigned.contains(it));
        let mut files = node.disk.files().into_iter();
        if let Some(file) = files.find(|it| it.starts_with(TOPICS_DIRECTORY) && !is_assigned(it)) {
            return Err(format!("node {} still has {}", node.id, file.display()));
        }
    }
    Ok(())
}

/// Reads one replica in full and checks its records. Only the node's reader runs meanwhile, so
/// compaction can't change the log between two reads.
fn read_replica(model: &ClusterModel, node: &mut Node, id: TopicIdPartition) -> Result<(), String> {
    let (committed_log, node_id) = (&model.partitions[&id], node.id);
    let partition = local_partition(node, id)
        .expect("every replica must exist after the cluster has recovered");
    node.clock.install(model.time.now);
    let (mut next, mut records, mut is_whole) = (partition.log().log_start_offset(), vec![], true);
    let stays_damaged = model.state(id).replicas.len() < REPLICAS_FOR_REPAIR;
    while next < committed_log.committed_end {
        let pending = read(&partition, next, committed_log.committed_end);
        let running =
            node.running.as_mut().expect("every node must run after the cluster has recovered");
        running.wal.run_reader();
        let result = pending.try_recv().expect("the log read must have completed");
        let entries = match result.inspect_err(|error| model.damage.check_error(node, id, error)) {
            Ok(entries) => entries,
            // The other replica has no flipped bit, so it must have these records.
            Err(ReadError::Damaged { range }) if stays_damaged => {
                (next, is_whole) = (range.end, false);
                continue;
            }
            Err(error) => {
                return Err(format!("{committed_log}: node {node_id} isn't repaired: {error}"));
            }
        };
        ensure!(
            Check::Readable,
            !entries.is_empty(),
            "{committed_log}: node {node_id} ends at {next}"
        );
        for entry in entries {
            records.extend(committed_log.check_read(node_id, next, &entry, model.time));
            next = entry.batch_header().next_offset();
        }
    }
    if is_whole {
        committed_log.check_keys(node_id, &records);
    }
    Ok(())
}

/// Returns whether any segment file was recycled: it has stale bytes after its own batches.
pub fn has_reused_segment(node: &Node) -> bool {
    let files = node.disk.files();
    let is_segment = |file: &Path| file.extension().is_some_and(|extension| extension == "log");
    let segments =
        files.iter().filter(|file| file.starts_with(TOPICS_DIRECTORY) && is_segment(file));
    segments.filter_map(|file| node.disk.contents(file).ok()).any(|bytes| {
        let own: usize = validation::split(bytes.clone().into()).map(|entry| entry.len()).sum();
        bytes[own..].iter().any(|byte| *byte != 0)
    })
}
