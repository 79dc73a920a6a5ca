//! Reads the batches of an internal topic as soon as they are committed, before compaction can
//! remove them.

use tidelog_protocol::batch::record_iterator::{KeyedRecord, Records};
use tidelog_types::{Entry, LeaderEpoch, Offset, TopicIdPartition};

use crate::{
    consumer::{local_partition, read},
    disk_damage::Damage,
    node::Node,
};

/// The position up to which the model has read one partition.
#[derive(Default)]
pub struct LogTail {
    next: Offset,
    /// The highest high watermark that any replica has reported.
    high_watermark: Offset,
}

impl LogTail {
    /// Returns the batches that were committed since the last call.
    pub fn read(
        &mut self,
        id: TopicIdPartition,
        nodes: &mut [Node],
        damage: &Damage,
    ) -> Vec<Entry> {
        let mut batches = Vec::new();
        for node in nodes {
            let Some(partition) = local_partition(node, id) else { continue };
            let Ok(view) = partition.local_offsets(LeaderEpoch::NONE) else { continue };
            self.high_watermark = self.high_watermark.max(view.high_watermark);
            while self.next < view.high_watermark {
                let pending = read(&partition, self.next, view.high_watermark);
                let result = pending.try_recv().or_else(|_| {
                    let running = node
                        .running
                        .as_mut()
                        .expect("a node that serves a replica must be running");
                    running.wal.run_reader();
                    pending.try_recv()
                });
                let Ok(result) = result else { break };
                let entries = result.inspect_err(|error| damage.check_error(node, id, error));
                let Some(last) = entries.iter().flatten().last() else { break };
                self.next = last.batch_header().next_offset();
                batches.extend(entries.into_iter().flatten());
            }
        }
        batches
    }

    /// Whether a disk fault has kept the model from reading committed batches.
    pub fn is_behind(&self) -> bool {
        self.next < self.high_watermark
    }
}

/// Returns the records of a stored batch.
pub fn records(batch: &Entry) -> impl Iterator<Item = KeyedRecord> {
    let records = Records::open(batch, usize::MAX).expect("a stored batch must decode");
    records.keyed().map(|record| record.expect("a stored record must decode"))
}
