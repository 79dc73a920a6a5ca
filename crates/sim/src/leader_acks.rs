//! Checks what becomes of records that a leader has acknowledged with `acks=1`.
//!
//! While leaders change only by plan, each such record must be committed. After a failure, it may
//! instead be in a saved copy of truncated records, or among the damaged batches.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use tidelog_protocol::batch::validation;
use tidelog_types::{BrokerId, Offset, TopicIdPartition};
use tidelog_wal::TruncatedRecords;

use crate::{
    committed_log::CommittedLog,
    disk_damage::{Flip, WAL_DIRECTORY},
    node::{INDEX_INTERVAL_BYTES, Node},
    records::BatchId,
    situation_coverage::{Situation, reach},
    violation::{Check, ensure},
};

/// A batch that was acknowledged with `acks=1`.
#[derive(Debug, Clone, Copy)]
pub struct LeaderAck {
    pub partition: TopicIdPartition,
    pub leader: BrokerId,
    pub base_offset: Offset,
    pub batch_id: BatchId,
    pub crc: u32,
}

/// All such batches of a run, and the faults that explain a missing one.
#[derive(Default)]
pub struct LeaderAcks {
    acks: Vec<LeaderAck>,
    /// Whether anything has happened apart from planned changes and slow links.
    has_failure: bool,
    /// Nodes that need not have any copy: their disk was full or replaced, or their WAL damaged.
    excused_nodes: BTreeSet<BrokerId>,
    /// The checksums of the batches that a flipped bit has made unreadable, by node.
    damaged: BTreeSet<(BrokerId, u32)>,
}

impl LeaderAcks {
    pub fn acknowledge(&mut self, ack: LeaderAck) {
        self.acks.push(ack);
    }

    pub fn on_failure(&mut self) {
        self.has_failure = true;
    }

    /// Records that a node's disk was full, which skips and deletes copies, or was replaced.
    pub fn on_lost_copies(&mut self, node: BrokerId) {
        self.excused_nodes.insert(node);
    }

    /// Records which batches a flipped bit has damaged. A reader verifies the headers of a whole
    /// index interval at once, so a damaged header takes its neighbours with it.
    pub fn on_flip(&mut self, node: BrokerId, flip: &Flip) {
        if flip.file.starts_with(WAL_DIRECTORY) {
            return self.on_lost_copies(node);
        }
        let batches = Vec::from_iter(validation::split(flip.bytes_before.clone()));
        let largest = batches.iter().map(|batch| batch.len()).max().unwrap_or(0);
        let reach = INDEX_INTERVAL_BYTES + largest;
        let mut start = 0;
        for batch in batches {
            if flip.position.abs_diff(start) <= reach {
                self.damaged.insert((node, batch.batch_header().crc));
            }
            start += batch.len();
        }
    }

    /// Checks every acknowledged batch of the topics that still exist, after the cluster has
    /// recovered.
    pub fn check(&self, partitions: &BTreeMap<TopicIdPartition, CommittedLog>, nodes: &[Node]) {
        let saved = saved_batches(nodes);
        for ack in &self.acks {
            let LeaderAck { partition, leader, base_offset, batch_id, crc } = *ack;
            let Some(log) = partitions.get(&partition) else { continue };
            if log.has_batch_at(base_offset, batch_id) {
                continue;
            }
            let lost = format!(
                "{log} lacks {batch_id:?}, which node {leader} acknowledged at {base_offset}"
            );
            ensure!(Check::PlannedChanges, self.has_failure, "{lost}, and nothing has failed");
            if saved.contains(&(partition, base_offset, crc)) {
                reach(Situation::AcknowledgedWriteSaved);
                continue;
            }
            if base_offset < log.log_start_offset {
                continue; // retention has deleted this offset, and later records with it
            }
            let is_excused =
                self.excused_nodes.contains(&leader) || self.damaged.contains(&(leader, crc));
            ensure!(Check::SavedRecords, is_excused, "{lost}, and no node has saved it");
        }
    }
}

/// Returns the partition, offset and checksum of each intact batch in a copy of truncated records.
fn saved_batches(nodes: &[Node]) -> BTreeSet<(TopicIdPartition, Offset, u32)> {
    let mut saved = BTreeSet::new();
    for node in nodes {
        let data_dir = Path::new("/data");
        for copy in TruncatedRecords::list(&node.disk, data_dir).expect("a repaired disk must work")
        {
            let bytes = node.disk.contents(copy.path(data_dir)).expect("a listed copy must exist");
            for batch in validation::split(bytes.into()) {
                let crc = validation::crc(&batch.header, &batch.records);
                saved.insert((copy.id, batch.batch_header().base_offset, crc));
            }
        }
    }
    saved
}
