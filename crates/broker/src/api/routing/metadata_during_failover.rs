//! Adjusts Metadata responses right after a partition leader has died.
//!
//! Clients notice the death as soon as this node does, and request metadata immediately. If the
//! response names the dead leader again, many clients back off for a second. So the response waits
//! for the new leader, whose election takes only a moment.

use std::{sync::Arc, time::Duration};

use tidelog_metadata::{MetadataImage, image::BrokerRegistration, record::Endpoint};
use tidelog_types::{BrokerId, TopicId};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

use super::silent_brokers::is_omitted;
use crate::api::{broker::Broker, request_context::RequestContext};

/// How long responses to librdkafka still list a fenced broker. If a response omits a broker,
/// librdkafka ends its thread, which then discards the new leaders that the same response named.
const LISTED_FOR: Duration = Duration::from_secs(3);
/// How much later than a client this node may detect a death. Every Metadata request for partitions
/// with a remote leader is delayed by this much, and so are later requests on its connection.
const DETECTION_DELAY: Duration = Duration::from_millis(5);
/// How long a Metadata response waits for a new leader to be elected.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

impl Broker {
    /// Returns the recently fenced brokers that a response to librdkafka should still list.
    pub(crate) fn recently_fenced<'a>(
        &self,
        image: &'a MetadataImage,
        context: &RequestContext,
    ) -> Vec<(&'a BrokerRegistration, &'a Endpoint)> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        let mut departed = cluster.recently_fenced.within(LISTED_FOR);
        departed.retain(|(id, fence)| !is_omitted(self, context, *id, *fence));
        let known = departed.into_iter().filter_map(|(id, _)| {
            let broker = image.cluster().broker(id).filter(|broker| broker.fenced)?;
            Some((&**broker, broker.endpoint(context.listener())?))
        });
        known.collect()
    }

    /// Returns a receiver that fires once no dead broker leads a partition of these topics, or
    /// after a timeout. Returns `None` if no other broker leads any of them.
    pub(crate) fn await_new_leaders(
        self: &Arc<Self>,
        topics: impl FnOnce() -> Vec<TopicId>,
    ) -> Option<oneshot::Receiver<()>> {
        let cluster = self.cluster.as_ref()?;
        let topics = topics();
        let me = self.identity.node_id;
        if !self.are_led_by(&topics, |leader| leader != me) {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        let broker = Arc::clone(self);
        cluster.runtime.spawn(async move {
            sleep(DETECTION_DELAY).await;
            let cluster = broker.cluster.as_ref().expect("this node is not in cluster mode");
            let has_new_leaders = || {
                let dead = cluster.peers.dead();
                dead.is_empty() || !broker.are_led_by(&topics, |leader| dead.contains(&leader))
            };
            let mut published = cluster.published.subscribe();
            // `wait_for` would scan the partitions under a lock that the publisher needs.
            let elected =
                async { while !has_new_leaders() && published.changed().await.is_ok() {} };
            let _ = timeout(ELECTION_TIMEOUT, elected).await;
            let _ = sender.send(()); // the client may have disconnected
        });
        Some(receiver)
    }

    fn are_led_by(&self, topics: &[TopicId], matches_leader: impl Fn(BrokerId) -> bool) -> bool {
        let image = self.image.load();
        let topics = topics.iter().filter_map(|id| image.topics().get_by_id(*id));
        let mut partitions = topics.flat_map(|topic| topic.partitions());
        partitions.any(|(_, partition)| partition.leader.is_some_and(&matches_leader))
    }
}
