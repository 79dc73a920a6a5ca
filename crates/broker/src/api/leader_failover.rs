//! What clients are told right after a leader's death.
//!
//! They notice it as soon as this node does, and ask at once who leads. If they hear of the dead
//! one again, many of them wait a second before they ask another time. So the answer waits for the
//! successor, which the others elect in a moment.

use std::{sync::Arc, time::Duration};

use tidelog_metadata::{MetadataImage, image::BrokerRegistration, record::Endpoint};
use tidelog_types::{BrokerId, TopicId};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

use super::broker::Broker;
use crate::lifecycle::fenced_brokers::LISTED_FOR;

/// How much later this node may notice a death than a client does. Whoever asks for metadata of
/// partitions that others lead pays it, and so does what was asked behind it on that connection.
const MOMENT: Duration = Duration::from_millis(5);
/// How long an answer waits for a successor.
const PATIENCE: Duration = Duration::from_secs(1);

impl Broker {
    /// Brokers that are gone and that clients of a listener are to hear of all the same.
    pub(crate) fn departed<'a>(
        &self,
        image: &'a MetadataImage,
        listener: &str,
    ) -> Vec<(&'a BrokerRegistration, &'a Endpoint)> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        let departed = cluster.departed.within(LISTED_FOR);
        let known = departed.into_iter().filter_map(|id| {
            let broker = image.cluster().broker(id).filter(|broker| broker.fenced)?;
            Some((&**broker, broker.endpoint(listener)?))
        });
        known.collect()
    }

    /// Tells once nobody who is dead leads a partition of these topics, or nobody else can. `None`
    /// where that is clear at once, because no other node leads any.
    pub(crate) fn await_successors(
        self: &Arc<Self>,
        topics: impl FnOnce() -> Vec<TopicId>,
    ) -> Option<oneshot::Receiver<()>> {
        let cluster = self.cluster.as_ref()?;
        let topics = topics();
        let me = self.identity.node_id;
        if !self.are_led_by(&topics, |leader| leader != me) {
            return None;
        }
        let (tell, told) = oneshot::channel();
        let broker = Arc::clone(self);
        cluster.runtime.spawn(async move {
            sleep(MOMENT).await;
            let cluster = broker.cluster.as_ref().expect("it was there a moment ago");
            let has_successors = |_: &u64| {
                let dead = cluster.peers.dead();
                dead.is_empty() || !broker.are_led_by(&topics, |leader| dead.contains(&leader))
            };
            let mut published = cluster.published.subscribe();
            let _ = timeout(PATIENCE, published.wait_for(has_successors)).await;
            let _ = tell.send(()); // the client may be gone
        });
        Some(told)
    }

    fn are_led_by(&self, topics: &[TopicId], is_meant: impl Fn(BrokerId) -> bool) -> bool {
        let image = self.image.load();
        let topics = topics.iter().filter_map(|id| image.topics().get_by_id(*id));
        let mut partitions = topics.flat_map(|topic| topic.partitions());
        partitions.any(|(_, partition)| partition.leader.is_some_and(&is_meant))
    }
}
