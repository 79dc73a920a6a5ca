//! The brokers that clients of one listener can be sent to.

use kafka_protocol::messages::BrokerId as WireBrokerId;
use tidelog_metadata::{MetadataImage, image::BrokerRegistration, record::Endpoint};
use tidelog_types::BrokerId;

/// Living brokers with an address on one listener. Found once for an answer, which may ask about
/// thousands of partitions.
pub(crate) struct ReachableBrokers<'a> {
    /// By id.
    brokers: Vec<(&'a BrokerRegistration, &'a Endpoint)>,
}

impl<'a> ReachableBrokers<'a> {
    pub fn of(image: &'a MetadataImage, listener: &str) -> ReachableBrokers<'a> {
        let reachable = |broker: &'a std::sync::Arc<BrokerRegistration>| {
            let endpoint = broker.endpoint(listener)?;
            Some((&**broker, endpoint))
        };
        ReachableBrokers { brokers: image.cluster().alive().filter_map(reachable).collect() }
    }

    /// Each with its address, by id.
    pub fn iter(&self) -> impl Iterator<Item = (&'a BrokerRegistration, &'a Endpoint)> {
        self.brokers.iter().copied()
    }

    pub fn has(&self, id: BrokerId) -> bool {
        self.brokers.binary_search_by_key(&id, |(broker, _)| broker.broker_id).is_ok()
    }

    /// A broker to send administrators to: any will do, and `me` if it can; -1 for none.
    pub fn some_controller(&self, me: BrokerId) -> WireBrokerId {
        let any = self.brokers.first().map(|(broker, _)| broker.broker_id);
        let chosen = if self.has(me) { Some(me) } else { any };
        WireBrokerId(chosen.map_or(-1, |id| id.0))
    }
}
