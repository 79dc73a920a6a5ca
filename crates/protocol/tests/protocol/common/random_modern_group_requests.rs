//! Random requests of consumer groups (KIP-848) and share groups (KIP-932).

use kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, ConsumerGroupHeartbeatRequest, GroupId, ShareAcknowledgeRequest,
    ShareFetchRequest, ShareGroupHeartbeatRequest,
    alter_share_group_offsets_request::{
        AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
    },
    consumer_group_heartbeat_request::TopicPartitions,
    share_acknowledge_request as acknowledge, share_fetch_request as fetch,
};
use tidelog_protocol::share_groups::flag_range;

use super::{
    Random,
    random_requests::{Sample, tags, text, topic_name, uuid},
};

impl Sample for ConsumerGroupHeartbeatRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        let owned = |random: &mut Random| {
            TopicPartitions::default()
                .with_topic_id(uuid(random))
                .with_partitions(random.list(Random::int32))
        };
        ConsumerGroupHeartbeatRequest::default()
            .with_group_id(GroupId(text(random)))
            .with_member_id(text(random))
            .with_instance_id(random.maybe(text))
            .with_rack_id(random.maybe(text))
            .with_subscribed_topic_names(random.maybe(|random| random.list(topic_name)))
            .with_subscribed_topic_regex(random.maybe(text).filter(|_| version >= 1))
            .with_server_assignor(random.maybe(text))
            .with_topic_partitions(random.maybe(|random| random.list(owned)))
            .with_unknown_tagged_fields(tags(true, random))
    }
}

impl Sample for ShareGroupHeartbeatRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        ShareGroupHeartbeatRequest::default()
            .with_member_id(text(random))
            .with_member_epoch(random.int32())
            .with_rack_id(random.maybe(text))
            .with_subscribed_topic_names(random.maybe(|random| random.list(topic_name)))
    }
}

impl Sample for ShareFetchRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        let batches = random.list(|it| {
            fetch::AcknowledgementBatch::default().with_acknowledge_types(it.list(Random::int8))
        });
        let partition = fetch::FetchPartition::default().with_acknowledgement_batches(batches);
        let topic =
            fetch::FetchTopic::default().with_partitions(random.list(|_| partition.clone()));
        let forgotten =
            fetch::ForgottenTopic::default().with_partitions(random.list(Random::int32));
        ShareFetchRequest::default()
            .with_group_id(random.maybe(text).map(GroupId))
            .with_member_id(random.maybe(text))
            .with_batch_size(random.int32())
            .with_topics(random.list(|random| topic.clone().with_topic_id(uuid(random))))
            .with_forgotten_topics_data(random.list(|_| forgotten.clone()))
    }

    fn encode_in(&self, version: i16) -> Vec<u8> {
        with_flags(self, version, 2)
    }
}

impl Sample for ShareAcknowledgeRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        let batches = random.list(|it| {
            acknowledge::AcknowledgementBatch::default()
                .with_acknowledge_types(it.list(Random::int8))
        });
        let partition =
            acknowledge::AcknowledgePartition::default().with_acknowledgement_batches(batches);
        let topic = acknowledge::AcknowledgeTopic::default().with_partitions(vec![partition]);
        ShareAcknowledgeRequest::default()
            .with_member_id(random.maybe(text))
            .with_share_session_epoch(random.int32())
            .with_topics(random.list(|random| topic.clone().with_topic_id(uuid(random))))
    }

    fn encode_in(&self, version: i16) -> Vec<u8> {
        with_flags(self, version, 1)
    }
}

impl Sample for AlterShareGroupOffsetsRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        let partitions = random.list(|it| {
            AlterShareGroupOffsetsRequestPartition::default().with_start_offset(it.int64())
        });
        let topic = AlterShareGroupOffsetsRequestTopic::default().with_partitions(partitions);
        AlterShareGroupOffsetsRequest::default()
            .with_group_id(GroupId(text(random)))
            .with_topics(random.list(|random| topic.clone().with_topic_name(topic_name(random))))
    }
}

/// Encodes a request in version 1, and inserts this many flags for version 2.
fn with_flags<R: Sample>(request: &R, version: i16, flags: usize) -> Vec<u8> {
    let mut body = Vec::new();
    request.encode(&mut body, 1).expect("a sample fits its version");
    let position = flag_range(R::API, 1, &body).expect("a whole request");
    body.splice(position, vec![1; if version == 2 { flags } else { 0 }]);
    body
}
