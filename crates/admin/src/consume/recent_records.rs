//! Reads a few of a topic's last records, for a writer that must know their format.

use std::{cmp::Reverse, time::Duration};

use tidelog_client::Cluster;
use tidelog_protocol::batch::record_iterator::KeyedRecord;
use tokio::time::{Instant, timeout_at};

use super::{
    partition_buffer::PartitionBuffer,
    topic_reader::{ReadLimits, Reader},
};
use crate::{
    command_error::{Exit, Failure},
    offset_lookup::{Isolation, offset_ranges, select_partitions},
};

/// How many partitions are read, those with the most records first.
const PARTITIONS_MAX: usize = 16;
/// How many offsets are read in each. Some may be tombstones or transaction markers.
const OFFSETS_MAX: i64 = 10;
/// Unavailable partitions must not delay a write for long.
const TIMEOUT: Duration = Duration::from_secs(3);
const ISOLATION: Isolation = Isolation::ReadUncommitted;

/// A short read at the end of a topic.
pub struct RecentRecords {
    reader: Reader,
    deadline: Instant,
}

impl RecentRecords {
    /// Finds the ends of the partitions that have a leader.
    pub async fn open(
        mut cluster: Cluster,
        topic: &str,
        limits: ReadLimits,
    ) -> Result<RecentRecords, Failure> {
        let deadline = Instant::now() + TIMEOUT;
        let find = async {
            cluster.find_topics(&[topic.to_owned()]).await?;
            let mut partitions = select_partitions(&cluster, topic, &[])?;
            partitions.retain(|(_, index)| cluster.leader(topic, *index).is_some());
            offset_ranges(&mut cluster, &partitions, ISOLATION).await
        };
        let ranges = timeout_at(deadline, find).await.map_err(|_| timed_out())??;
        let mut ranges = Vec::from_iter(ranges.into_iter().filter(|(_, it)| it.start < it.end));
        ranges.sort_by_key(|(_, it)| Reverse(it.end - it.start));
        let buffers = ranges.into_iter().take(PARTITIONS_MAX).map(|((_, index), it)| {
            PartitionBuffer::new(index, it.start.max(it.end - OFFSETS_MAX), Some(it.end), it.end)
        });
        let reader = Reader::new(cluster, topic.to_owned(), ISOLATION, buffers, limits);
        Ok(RecentRecords { reader, deadline })
    }

    /// Returns some records, or `None` after the last.
    pub async fn read(&mut self) -> Result<Option<Vec<KeyedRecord>>, Failure> {
        while !self.reader.is_done() {
            if let Some(chunk) = self.reader.next_chunk() {
                return Ok(Some(chunk.records));
            }
            timeout_at(self.deadline, self.reader.fetch()).await.map_err(|_| timed_out())??;
        }
        self.reader.failed.pop().map_or(Ok(None), |it| Err(Failure::new(Exit::Failed, it.why)))
    }
}

fn timed_out() -> Failure {
    Failure::new(Exit::Unavailable, format!("the read took over {} s", TIMEOUT.as_secs()))
}
