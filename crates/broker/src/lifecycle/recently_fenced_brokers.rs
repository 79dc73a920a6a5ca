//! Brokers that were fenced recently, which Metadata responses to librdkafka still list.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::{Duration, Instant},
};

use tidelog_base::lock;
use tidelog_metadata::{MetadataDelta, MetadataImage};
use tidelog_types::BrokerId;

/// How long librdkafka may take to move its partitions away from a fenced broker.
pub(crate) const LISTED_FOR: Duration = Duration::from_secs(3);

/// Tracks the brokers that were fenced recently.
///
/// Responses to librdkafka keep listing them for [`LISTED_FOR`]. If a response omits a broker,
/// stock librdkafka ends that broker's thread. That thread then discards the new partition leaders
/// that the same response named.
#[derive(Debug, Default)]
pub(crate) struct RecentlyFenced(Mutex<BrokerStates>);

#[derive(Debug, Default)]
struct BrokerStates {
    alive: BTreeSet<BrokerId>,
    fenced_at: BTreeMap<BrokerId, Instant>,
}

impl RecentlyFenced {
    /// Applies a metadata change.
    pub fn apply_delta(&self, image: &MetadataImage, delta: &MetadataDelta) {
        let mut states = lock(&self.0);
        let BrokerStates { alive, fenced_at } = &mut *states;
        for id in &delta.brokers {
            let known = image.cluster().broker(*id);
            if known.is_some_and(|broker| !broker.fenced) {
                alive.insert(*id);
                fenced_at.remove(id);
            } else if alive.remove(id) {
                fenced_at.insert(*id, Instant::now());
            }
        }
        fenced_at.retain(|id, _| image.cluster().broker(*id).is_some());
    }

    pub fn within(&self, time: Duration) -> Vec<BrokerId> {
        let states = lock(&self.0);
        let recent = states.fenced_at.iter().filter(|(_, fenced_at)| fenced_at.elapsed() < time);
        recent.map(|(id, _)| *id).collect()
    }
}
