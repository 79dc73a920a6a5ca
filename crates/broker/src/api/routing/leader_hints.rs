//! Adds the current leader to Produce and Fetch error responses, which saves clients a Metadata
//! request (KIP-951).

use std::{collections::BTreeSet, sync::Arc};

use arc_swap::Guard;
use tidelog_metadata::{MetadataImage, image::TopicImage};
use tidelog_protocol::{
    TopicRef,
    fetch::FetchResponse,
    leader_hint::{CurrentLeader, NodeEndpoint},
    produce::ProduceResponse,
    share_groups::ShareResponse,
};
use tidelog_types::{BrokerId, ErrorCode};

use crate::api::{broker::Broker, request_context::RequestContext};

/// The first versions with leader hints.
const PRODUCE_FROM: i16 = 10;
const FETCH_FROM: i16 = 16;

/// Adds the current leader of each partition for which a producer contacted the wrong broker.
pub(crate) fn hint_produce(
    broker: &Broker,
    context: &RequestContext,
    response: &mut ProduceResponse,
) {
    if context.version() < PRODUCE_FROM {
        return;
    }
    let mut hints = Hints::default();
    for topic in &mut response.topics {
        for partition in &mut topic.partitions {
            if is_misdirected(partition.error_code) {
                let leader = hints.leader(broker, context, &topic.topic, partition.index);
                // A leader that sends a batch back has named itself.
                partition.current_leader = leader.or(partition.current_leader);
                hints.leaders.extend(partition.current_leader.map(|leader| leader.leader_id));
            }
        }
    }
    response.node_endpoints = hints.endpoints(broker, context);
}

/// Adds the current leader of each partition for which a consumer contacted the wrong broker.
pub(crate) fn hint_fetch(broker: &Broker, context: &RequestContext, response: &mut FetchResponse) {
    if context.version() < FETCH_FROM {
        return;
    }
    let mut hints = Hints::default();
    for topic in &mut response.topics {
        for partition in &mut topic.partitions {
            if is_misdirected(partition.error_code) {
                let leader = hints.leader(broker, context, &topic.topic, partition.partition);
                partition.current_leader = leader;
            }
        }
    }
    response.node_endpoints.extend(hints.endpoints(broker, context));
}

/// Adds the current leader of each partition for which a share consumer contacted the wrong broker.
pub(crate) fn hint_share(broker: &Broker, context: &RequestContext, response: &mut ShareResponse) {
    let mut hints = Hints::default();
    for (id, partition) in &mut response.partitions {
        if partition.fetch_error.into_iter().chain(partition.acknowledge_error).any(is_misdirected)
        {
            let topic = TopicRef::Id(id.topic_id);
            partition.current_leader = hints.leader(broker, context, &topic, id.partition);
        }
    }
    response.node_endpoints = hints.endpoints(broker, context);
}

/// The leaders that a response refers to, collected so that their endpoints can be added.
#[derive(Default)]
struct Hints {
    leaders: BTreeSet<BrokerId>,
}

impl Hints {
    /// Returns a partition's current leader, if it is another broker that the client can reach.
    fn leader(
        &mut self,
        broker: &Broker,
        context: &RequestContext,
        topic: &TopicRef,
        index: i32,
    ) -> Option<CurrentLeader> {
        let image = newest_image(broker);
        let registration = topic_of(&image, topic)?.partition(index)?;
        // If the image still names this broker, which has just rejected the request, the real
        // leader is unknown.
        let leader_id = registration.leader.filter(|id| *id != broker.identity.node_id)?;
        image.cluster().endpoint(leader_id, context.listener())?;
        self.leaders.insert(leader_id);
        Some(CurrentLeader { leader_id, leader_epoch: registration.leader_epoch })
    }

    fn endpoints(self, broker: &Broker, context: &RequestContext) -> Vec<NodeEndpoint> {
        if self.leaders.is_empty() {
            return Vec::new();
        }
        let image = newest_image(broker);
        let endpoint = |node_id: BrokerId| {
            let registered = image.cluster().broker(node_id)?;
            let endpoint = registered.endpoint(context.listener())?;
            let (host, port) = (endpoint.host.clone(), i32::from(endpoint.port));
            Some(NodeEndpoint { node_id, host, port, rack: registered.rack.clone() })
        };
        self.leaders.into_iter().filter_map(endpoint).collect()
    }
}

/// Returns the image that is about to be published. Requests that waited on a deposed leader fail
/// before handlers see the new leader.
fn newest_image(broker: &Broker) -> Guard<Arc<MetadataImage>> {
    broker.cluster.as_ref().map_or_else(|| broker.image.load(), |cluster| cluster.next_image.load())
}

pub(crate) fn topic_of<'a>(image: &'a MetadataImage, topic: &TopicRef) -> Option<&'a TopicImage> {
    let found = match topic {
        TopicRef::Name(name) => image.topics().get(name),
        TopicRef::Id(id) => image.topics().get_by_id(*id),
    };
    found.map(AsRef::as_ref)
}

fn is_misdirected(code: ErrorCode) -> bool {
    code == ErrorCode::NotLeaderOrFollower || code == ErrorCode::FencedLeaderEpoch
}
