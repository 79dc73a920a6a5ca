//! A session's operations on records.

use std::collections::BTreeMap;

use super::Session;
use crate::{
    command_error::Failure,
    consume::{
        partition_buffer::PartitionBuffer,
        recent_records::RecentRecords,
        topic_reader::{ReadLimits, Reader},
    },
    offset_argument::Position,
    offset_lookup::{self, Isolation, OffsetRange, select_partitions},
    produce::{self, NewRecord, Produced},
    transaction,
};

impl Session {
    /// `tidelog produce`, for one record.
    pub async fn produce(
        self,
        topic: &str,
        partition: Option<i32>,
        record: NewRecord,
    ) -> Result<Produced, Failure> {
        produce::one(self.cluster, topic, partition, record).await
    }

    /// Returns the offset range of one partition or of all, and the offset of `position` in each.
    pub async fn locate(
        &mut self,
        topic: &str,
        partition: Option<i32>,
        position: Position,
        isolation: Isolation,
    ) -> Result<BTreeMap<i32, (OffsetRange, i64)>, Failure> {
        let cluster = &mut self.cluster;
        cluster.find_topics(&[topic.to_owned()]).await?;
        let partitions = select_partitions(cluster, topic, partition.as_slice())?;
        let ranges = offset_lookup::offset_ranges(cluster, &partitions, isolation).await?;
        let offsets = offset_lookup::resolve(cluster, &ranges, position).await?;
        Ok(offsets.iter().map(|(key, offset)| (key.1, (ranges[key], *offset))).collect())
    }

    /// Names the located partitions in which an open transaction hides the newest records, if any.
    pub async fn blocked(
        &mut self,
        topic: &str,
        partitions: impl Iterator<Item = i32>,
    ) -> Option<String> {
        let partitions = Vec::from_iter(partitions.map(|index| (topic.to_owned(), index)));
        let blocked = offset_lookup::blocked_partitions(&mut self.cluster, &partitions).await;
        blocked.first().map(|_| transaction::show_partitions(&blocked))
    }

    /// Starts to read partitions that [`Session::locate`] has found. With `read_uncommitted`, the
    /// reader marks the records that `read_committed` would hide.
    pub fn into_reader(
        self,
        topic: &str,
        isolation: Isolation,
        partitions: Vec<PartitionBuffer>,
        limits: ReadLimits,
    ) -> Reader {
        Reader::new(self.cluster, topic.to_owned(), isolation, partitions, limits).with_marks()
    }

    /// Starts to read a few of a topic's last records.
    pub async fn recent(self, topic: &str, limits: ReadLimits) -> Result<RecentRecords, Failure> {
        RecentRecords::open(self.cluster, topic, limits).await
    }
}
