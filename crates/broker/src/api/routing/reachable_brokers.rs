//! The brokers that are reachable for the clients of one listener.

use kafka_protocol::messages::BrokerId as WireBrokerId;
use tidelog_metadata::{MetadataImage, image::BrokerRegistration, record::Endpoint};
use tidelog_types::BrokerId;

/// The unfenced brokers that have an endpoint on one listener. Computed once per response, which
/// may cover thousands of partitions.
pub(crate) struct ReachableBrokers<'a> {
    /// The brokers and their endpoints, sorted by id.
    brokers: Vec<(&'a BrokerRegistration, &'a Endpoint)>,
}

impl<'a> ReachableBrokers<'a> {
    pub fn of(image: &'a MetadataImage, listener: &str) -> ReachableBrokers<'a> {
        let reachable = |broker: &'a std::sync::Arc<BrokerRegistration>| {
            let endpoint = broker.endpoint(listener).filter(|_| image.serves_clients(broker))?;
            Some((&**broker, endpoint))
        };
        ReachableBrokers { brokers: image.cluster().alive().filter_map(reachable).collect() }
    }

    /// Returns each broker with its endpoint, in id order.
    pub fn iter(&self) -> impl Iterator<Item = (&'a BrokerRegistration, &'a Endpoint)> {
        self.brokers.iter().copied()
    }

    pub fn has(&self, id: BrokerId) -> bool {
        self.brokers.binary_search_by_key(&id, |(broker, _)| broker.broker_id).is_ok()
    }

    /// Returns the broker to report as the controller, or -1 if there is none. Any broker accepts
    /// admin requests; `me` is preferred.
    pub fn some_controller(&self, me: BrokerId) -> WireBrokerId {
        let any = self.brokers.first().map(|(broker, _)| broker.broker_id);
        let chosen = if self.has(me) { Some(me) } else { any };
        WireBrokerId(chosen.map_or(-1, |id| id.0))
    }
}
