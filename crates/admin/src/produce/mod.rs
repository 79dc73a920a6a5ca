//! Writes records to a topic, as an idempotent producer.

pub mod partitioner;
pub mod report;
pub mod request_sender;

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use tidelog_client::Cluster;
use tidelog_types::Compression;

pub use self::report::Produced;
use self::{partitioner::Partitioner, request_sender::Writer};
use crate::{command_error::Failure, offset_lookup::select_partitions};

/// A record that is to be written.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NewRecord {
    /// The record's line number in the input, from 1; 0 if it comes from no input.
    pub line: u64,
    /// The number of further input lines that the record spans.
    pub further_lines: u64,
    /// The key, or `None` for null.
    pub key: Option<Bytes>,
    /// The value, or `None` for null.
    pub value: Option<Bytes>,
    /// The name and the value of each header.
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    /// The original timestamp, if the record is copied from another topic.
    pub timestamp_ms: Option<i64>,
    /// The partition that a copied record keeps.
    pub partition: Option<i32>,
    /// The topic that the record was copied from.
    pub source_topic: Option<String>,
}

/// Writes one record to an existing topic.
pub(crate) async fn one(
    mut cluster: Cluster,
    topic: &str,
    partition: Option<i32>,
    record: NewRecord,
) -> Result<Produced, Failure> {
    cluster.find_topics(&[topic.to_owned()]).await?;
    let mut partitioner = partitioner_for(&mut cluster, topic, partition).await?;
    let mut writer = Writer::new(cluster, topic.to_owned(), Compression::None).await?;
    match writer.write(partitioner.assign(vec![record], now_ms())).await {
        Ok(()) => Ok(Produced::new(topic, &writer.written)),
        Err(write) if write.in_doubt.is_empty() => Err(write.failure),
        Err(write) => {
            Err(write.failure.tip("the record may have been written: check before you retry"))
        }
    }
}

/// Sets up the partitioner for a topic in the cached metadata.
pub async fn partitioner_for(
    cluster: &mut Cluster,
    topic: &str,
    fixed: Option<i32>,
) -> Result<Partitioner, Failure> {
    let wanted = select_partitions(cluster, topic, fixed.as_slice())?;
    let wanted: Vec<i32> = wanted.into_iter().map(|(_, partition)| partition).collect();
    let reachable = cluster.reachable(topic, &wanted).await?;
    let partitions: Vec<i32> = cluster.partitions(topic).into_iter().collect();
    // Consecutive runs start at different partitions.
    let sticky_index = usize::try_from(now_ms()).unwrap_or(0);
    Ok(Partitioner::new(partitions, reachable, fixed, sticky_index))
}

pub fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
