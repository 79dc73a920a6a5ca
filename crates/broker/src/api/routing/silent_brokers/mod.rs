//! Makes clients stop waiting for a broker that has fallen silent without closing its connections.

mod awaited_brokers;
mod rules;

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use tidelog_base::lock;
use tidelog_protocol::{
    TopicRef,
    fetch::{FetchPartitionResponse, FetchResponse, FetchTopicResponse},
    leader_hint::{CurrentLeader, NodeEndpoint},
    produce::ProduceResponse,
};
use tidelog_types::{BrokerId, ErrorCode};

use self::rules::{Carrier, HINTED_FOR, Hint};
pub(crate) use self::{awaited_brokers::AwaitedBrokers, rules::is_librdkafka};
use super::leader_hints::topic_of;
use crate::{
    api::{broker::Broker, request_context::RequestContext},
    lifecycle::recently_fenced_brokers::Fence,
};

/// What the rules know about a connection.
#[derive(Debug)]
pub(crate) struct HintState {
    /// When the connection was opened, or the time of the last fence that it was told of.
    last_hint: Mutex<Instant>,
    has_fetched: AtomicBool,
    has_transactions: AtomicBool,
    lacks_idempotence: AtomicBool,
}

impl HintState {
    /// Records that the connection is a transactional producer's.
    pub fn note_transactions(&self) {
        self.has_transactions.store(true, Relaxed);
    }

    /// Records that the connection has carried a batch without a producer id.
    pub fn note_no_idempotence(&self) {
        self.lacks_idempotence.store(true, Relaxed);
    }

    fn produce_carrier(&self, version: i16) -> Carrier {
        if self.has_transactions.load(Relaxed) {
            Carrier::TransactionalProduce
        } else if self.lacks_idempotence.load(Relaxed) {
            Carrier::PlainProduce(version)
        } else {
            Carrier::IdempotentProduce(version)
        }
    }
}

impl Default for HintState {
    fn default() -> HintState {
        HintState {
            last_hint: Mutex::new(Instant::now()),
            has_fetched: AtomicBool::new(false),
            has_transactions: AtomicBool::new(false),
            lacks_idempotence: AtomicBool::new(false),
        }
    }
}

/// Adds a hint to a Produce response if its client needs one. No write is refused for that.
pub(crate) fn hint_produce(
    broker: &Broker,
    context: &RequestContext,
    response: &mut ProduceResponse,
) {
    let request = context.connection().state.hints.produce_carrier(context.version());
    give_hint(broker, context, request, |hint, silent| {
        let mut written = response.topics.iter_mut().flat_map(|topic| {
            let partitions = topic.partitions.iter_mut();
            partitions.filter(|it| it.error_code == ErrorCode::None).map(|it| (&topic.topic, it))
        });
        let (topic, partition) = written.next()?;
        partition.current_leader = Some(current_leader(broker, topic, partition.index)?);
        add_addresses(broker, context, hint, silent, &mut response.node_endpoints)
    });
}

/// Adds a hint to a Fetch response if its client needs one. An incremental response may be empty,
/// so `in_session` supplies a partition of its session.
pub(crate) fn hint_fetch(
    broker: &Broker,
    context: &RequestContext,
    response: &mut FetchResponse,
    in_session: impl FnOnce() -> Option<(TopicRef, i32)>,
) {
    context.connection().state.hints.has_fetched.store(true, Relaxed);
    give_hint(broker, context, Carrier::Fetch(context.version()), |hint, silent| {
        if hint == Hint::NotLeader && response.topics.is_empty() {
            let (topic, index) = in_session()?;
            let partitions = vec![FetchPartitionResponse::failed(index, ErrorCode::None)];
            response.topics.push(FetchTopicResponse { topic, partitions });
        }
        let mut read = response.topics.iter_mut().flat_map(|topic| {
            let partitions = topic.partitions.iter_mut();
            partitions.filter(|it| it.error_code == ErrorCode::None).map(|it| (&topic.topic, it))
        });
        let (topic, partition) = read.next()?;
        let index = partition.partition;
        if hint == Hint::NotLeader {
            *partition = FetchPartitionResponse::failed(index, ErrorCode::NotLeaderOrFollower);
            return Some(());
        }
        partition.current_leader = Some(current_leader(broker, topic, index)?);
        add_addresses(broker, context, hint, silent, &mut response.node_endpoints)
    });
}

/// Returns whether a Metadata response to librdkafka must omit a broker that was just fenced.
pub(crate) fn is_omitted(
    broker: &Broker,
    context: &RequestContext,
    id: BrokerId,
    fence: Fence,
) -> bool {
    rules::omits_at_once(fence, context.connection().state.hints.has_fetched.load(Relaxed))
        && broker.replicas.gives_silence_hints()
        && broker.cluster.as_ref().is_some_and(|cluster| !cluster.peers.dead().contains(&id))
}

/// Returns whether a hint may have told a client that broker `id` has this broker's address. Such a
/// client must not bootstrap again, because it could choose the silent broker for that.
pub(crate) fn stands_in_for(broker: &Broker, id: BrokerId, client_software: &str) -> bool {
    let Some(cluster) = &broker.cluster else { return false };
    let fences = cluster.recently_fenced.within(Duration::MAX);
    is_librdkafka(client_software)
        && fences.iter().any(|(fenced, fence)| *fenced == id && fence.is_silent)
}

/// Calls `add` if the request's connection needs a hint about some silent brokers. If that returns
/// `None`, this response can't carry the hint, and the next one gets it.
fn give_hint(
    broker: &Broker,
    context: &RequestContext,
    request: Carrier,
    add: impl FnOnce(Hint, &[BrokerId]) -> Option<()>,
) {
    let Some(cluster) = &broker.cluster else { return };
    if !cluster.recently_fenced.has_silent_within(HINTED_FOR)
        || !broker.replicas.gives_silence_hints()
    {
        return;
    }
    let Some(hint) = context.client_software().and_then(|it| rules::hint(it, request)) else {
        return;
    };
    let mut last_hint = lock(&context.connection().state.hints.last_hint);
    let (image, now, dead) = (broker.image.load(), Instant::now(), cluster.peers.dead());
    let mut silent = cluster.recently_fenced.within(HINTED_FOR);
    // This node may notice a crash later than the controller. And until the fence is published, a
    // client that requests metadata would get the old leaders again.
    let is_published = |id| image.cluster().broker(id).is_some_and(|it| it.fenced);
    silent.retain(|(id, fence)| fence.is_silent && !dead.contains(id) && is_published(*id));
    if let Carrier::PlainProduce(_) = request {
        // Without a new leader, a retry gains nothing, and may double what the old one has read.
        silent.retain(|(id, _)| !broker.awaited_brokers.contains(&image, *id));
    }
    let due = silent.iter().filter(|(_, fence)| rules::needs_hint(*fence, *last_hint, now));
    let Some(latest) = due.map(|(_, fence)| fence.at).max() else { return };
    if add(hint, &Vec::from_iter(silent.iter().map(|(id, _)| *id))).is_some() {
        *last_hint = latest;
    }
}

fn current_leader(broker: &Broker, topic: &TopicRef, index: i32) -> Option<CurrentLeader> {
    let image = broker.image.load();
    let partition = topic_of(&image, topic)?.partition(index)?;
    Some(CurrentLeader { leader_id: partition.leader?, leader_epoch: partition.leader_epoch })
}

/// Lists the `silent` brokers at the address that the hint gives them.
fn add_addresses(
    broker: &Broker,
    context: &RequestContext,
    hint: Hint,
    silent: &[BrokerId],
    endpoints: &mut Vec<NodeEndpoint>,
) -> Option<()> {
    let image = broker.image.load();
    let own = image.cluster().endpoint(broker.identity.node_id, context.listener())?;
    endpoints.extend(silent.iter().filter_map(|&node_id| {
        let (host, port) = if hint == Hint::UnusableAddress {
            (&image.cluster().broker(node_id)?.endpoint(context.listener())?.host, 0)
        } else {
            (&own.host, own.port.into())
        };
        Some(NodeEndpoint { node_id, host: host.clone(), port, rack: None })
    }));
    Some(())
}
