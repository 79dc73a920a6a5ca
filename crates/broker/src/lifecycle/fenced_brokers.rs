//! Brokers that were fenced recently, which Metadata responses to librdkafka still list.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use tidelog_metadata::{MetadataDelta, MetadataImage};
use tidelog_types::BrokerId;

/// How long librdkafka may take to move its partitions away from a fenced broker.
pub(crate) const LISTED_FOR: Duration = Duration::from_secs(3);

/// Brokers that were alive and are fenced.
///
/// Responses to librdkafka list them for [`LISTED_FOR`] more. An answer without a broker makes
/// stock librdkafka end that broker's thread, and the thread takes back the partitions' new leaders
/// that the same answer named.
#[derive(Debug, Default)]
pub(crate) struct Departed(Mutex<Standings>);

#[derive(Debug, Default)]
struct Standings {
    alive: BTreeSet<BrokerId>,
    departed: BTreeMap<BrokerId, Instant>,
}

impl Departed {
    /// Takes the next image.
    pub fn follow(&self, image: &MetadataImage, delta: &MetadataDelta) {
        let mut standings = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Standings { alive, departed } = &mut *standings;
        for id in &delta.brokers {
            let known = image.cluster().broker(*id);
            if known.is_some_and(|broker| !broker.fenced) {
                alive.insert(*id);
                departed.remove(id);
            } else if alive.remove(id) {
                departed.insert(*id, Instant::now());
            }
        }
        departed.retain(|id, _| image.cluster().broker(*id).is_some());
    }

    pub fn within(&self, time: Duration) -> Vec<BrokerId> {
        let standings = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let lately = standings.departed.iter().filter(|(_, at)| at.elapsed() < time);
        lately.map(|(id, _)| *id).collect()
    }
}
