//! Handles DescribeLogDirs: the size of each partition in this broker's only log directory
//! (KIP-113).

use std::{collections::BTreeMap, path, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        DescribeLogDirsRequest, DescribeLogDirsResponse, TopicName,
        describe_log_dirs_request::DescribableLogDirTopic,
        describe_log_dirs_response::{
            DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
        },
    },
    protocol::StrBytes,
};
use tidelog_metadata::MetadataImage;
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{
    RequestError,
    extensions::{copy_room, lost_records::LossReport, remote_log::RemoteLogReport},
    newest_responses, request,
};
use tidelog_types::{BrokerId, Offset, TopicIdPartition};

use crate::{
    api::{broker::Broker, request_context::RequestContext},
    partition::{
        prefetch::prefetching,
        replica_manager::{Topic, Topics},
    },
};

/// First version with the disk's size (KIP-827).
const DISK_BYTES_FROM: i16 = 4;
/// First version with tagged fields.
const TAGGED_FIELDS_FROM: i16 = 2;
/// The wire value for an unknown size.
const UNKNOWN_BYTES: i64 = -1;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeLogDirsRequest = request::decode(context.version(), body)?;
    let wanted = request.topics.iter().flatten();
    broker.check_topic_items(&context, wanted.map(|topic| 1 + topic.partitions.len()).sum())?;
    let topics = broker.replicas.topics();
    let image = broker.image.load();
    let is_cordoned = !image.is_open(broker.identity.node_id);
    let image =
        (context.version() >= TAGGED_FIELDS_FROM).then_some((&**image, broker.identity.node_id));
    let described = match &request.topics {
        None => topics
            .iter()
            .map(|topic| {
                let indexes = (0..topic.partition_count()).filter(|it| topic.log(*it).is_some());
                described(image, topic, &Vec::from_iter(indexes))
            })
            .collect(),
        Some(wanted) => named(image, &topics, wanted),
    };
    let mut result = DescribeLogDirsResult::default()
        .with_log_dir(StrBytes::from_string(log_dir(broker)))
        .with_topics(described.into_iter().filter(|topic| !topic.partitions.is_empty()).collect());
    if context.version() >= DISK_BYTES_FROM {
        let wire = |bytes: Option<u64>| {
            bytes.map_or(UNKNOWN_BYTES, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX))
        };
        let (total, free) = broker.wal.disk_bytes();
        result = result.with_total_bytes(wire(total)).with_usable_bytes(wire(free));
    }
    let response = DescribeLogDirsResponse::default().with_results(vec![result]);
    let loss = LossReport { truncated_files: broker.wal.truncated_files() };
    let mut fields = loss.to_tagged_fields();
    fields.extend(broker.wal.room_for_copies().map(copy_room::to_tagged_field));
    let response = match context.version() >= TAGGED_FIELDS_FROM {
        true => response.with_unknown_tagged_fields(fields),
        false => response,
    };
    let encoded = newest_responses::describe_log_dirs(&context.header, &response, is_cordoned);
    Ok(context.respond_encoded(&broker.metrics, encoded))
}

/// Describes the requested partitions, each once. Partitions that this broker doesn't host are
/// omitted, as in Kafka.
fn named(
    image: Option<(&MetadataImage, BrokerId)>,
    topics: &Topics,
    wanted: &[DescribableLogDirTopic],
) -> Vec<DescribeLogDirsTopic> {
    let mut partitions: BTreeMap<&str, Vec<i32>> = BTreeMap::new();
    for topic in wanted {
        partitions.entry(&topic.topic).or_default().extend(&topic.partitions);
    }
    let described = partitions.into_iter().filter_map(|(name, mut indexes)| {
        indexes.sort_unstable();
        indexes.dedup();
        let topic = topics.named(name).ok()?;
        Some(described(image, topic, &indexes))
    });
    described.collect()
}

/// Describes these replicas. With an `image`, tiered ones get a tagged field for their remote log.
fn described(
    image: Option<(&MetadataImage, BrokerId)>,
    topic: &Topic,
    indexes: &[i32],
) -> DescribeLogDirsTopic {
    let image = image.filter(|_| topic.settings.remote_storage_enable);
    let found = prefetching(Some(topic), indexes, |index| *index).filter_map(|&index| {
        let id = TopicIdPartition { topic_id: topic.id, partition: index };
        let own = topic.log(index);
        // On a new disk, an offline replica has no log yet, but its remote records are not lost.
        let is_offline = |(image, me): (&MetadataImage, BrokerId)| {
            let state = image.topics().partition(id);
            state.is_some_and(|it| it.leader.is_none() && it.replicas.contains(&me))
        };
        if own.is_none() && !image.is_some_and(is_offline) {
            return None;
        }
        let remote = image.map(|(image, _)| {
            let local_start = own.map(|own| own.log().log_start_offset());
            remote_log(image, id, local_start).to_tagged_fields()
        });
        let bytes = own.map_or(0, |own| i64::try_from(own.readable_bytes()).unwrap_or(i64::MAX));
        let described = DescribeLogDirsPartition::default()
            .with_partition_index(index)
            .with_partition_size(bytes)
            .with_offset_lag(own.map_or(0, |own| own.lag()));
        Some(described.with_unknown_tagged_fields(remote.unwrap_or_default()))
    });
    let mut partitions = Vec::with_capacity(indexes.len());
    partitions.extend(found);
    let name = TopicName(StrBytes::from_string(topic.name.to_string()));
    DescribeLogDirsTopic::default().with_name(name).with_partitions(partitions)
}

fn remote_log(
    image: &MetadataImage,
    id: TopicIdPartition,
    local_start: Option<Offset>,
) -> RemoteLogReport {
    let log = image.remote().log(id);
    let local_start = local_start.or(log.map(|log| log.end())).unwrap_or_default();
    RemoteLogReport {
        remote_bytes: log.map_or(0, |log| log.bytes()),
        remote_end: log.map_or(local_start, |log| log.end()),
        local_start: log.map_or(local_start, |log| log.start.max(local_start)),
    }
}

/// Returns `log.dirs` as an absolute path, because tools display it and compare it between brokers.
pub(crate) fn log_dir(broker: &Broker) -> String {
    let dir = &broker.settings.broker.log_dirs;
    path::absolute(dir).map_or_else(|_| dir.clone(), |dir| dir.display().to_string())
}
