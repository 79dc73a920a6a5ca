//! Delays writes without idempotence to an only replica, while its broker may have been fenced.
//!
//! A broker that resumes after a pause first loses such a partition, and then leads it again. The
//! batches that it had appended by then would fail, and the producer would double them.

use std::time::{Duration, Instant};

use tidelog_protocol::produce::ProduceRequest;
use tidelog_types::acl::Resource;

use crate::api::{
    broker::Broker, pending_reply::timeout, request_context::RequestContext,
    routing::leader_hints::topic_of,
};

/// How long writes wait in all, each time that the lease expires. After that the controller may be
/// missing, and partitions don't need one.
const DELAY_MAX: Duration = Duration::from_secs(2);
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Returns whether a request without idempotence must wait until this broker has rejoined.
pub(super) fn must_wait(
    broker: &Broker,
    context: &RequestContext,
    request: &ProduceRequest,
) -> bool {
    let Some(cluster) = &broker.cluster else { return false };
    let lease = &cluster.lease;
    let may_wait = || {
        context.started().elapsed() < DELAY_MAX.min(timeout(request.timeout_ms) / 2)
            && will_lead_again(broker, context, request)
    };
    if lease.is_expired() {
        return may_wait() && Instant::now() < lease.awaited_since() + DELAY_MAX;
    }
    // The heartbeat that ends a fence may renew the lease before the new leadership is published.
    let me = broker.identity.node_id;
    let is_fenced = broker.image.load().cluster().broker(me).is_some_and(|it| it.fenced);
    is_fenced && !lease.remaining().is_zero() && may_wait()
}

/// Returns whether this broker stays, and one of the partitions has no other in-sync replica.
fn will_lead_again(broker: &Broker, context: &RequestContext, request: &ProduceRequest) -> bool {
    let image = broker.image.load();
    let me = broker.identity.node_id;
    if image.cluster().broker(me).is_none_or(|it| it.in_controlled_shutdown) {
        return false;
    }
    request.topics().any(|(topic, batches)| {
        let Some(topic) = topic_of(&image, topic) else { return false };
        let mut partitions = batches.iter().filter_map(|batch| topic.partition(batch.index));
        // A delay would reveal a forbidden topic.
        broker.may_list(context, Resource::topic(topic.name()))
            && partitions.any(|it| it.replicas.contains(&me) && it.isr.iter().all(|id| *id == me))
    })
}
