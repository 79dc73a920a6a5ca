//! Tracks when each fenced broker was fenced, and whether it had fallen silent.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use tidelog_base::lock;
use tidelog_metadata::{MetadataDelta, MetadataImage};
use tidelog_types::{BrokerId, Uuid};

/// The brokers that this node has seen alive, and then fenced.
#[derive(Debug, Default)]
pub(crate) struct RecentlyFenced {
    states: Mutex<BrokerStates>,
    /// Spares requests the lock while no broker is silent.
    may_have_silent: AtomicBool,
}

#[derive(Debug, Default)]
struct BrokerStates {
    /// The incarnation of each unfenced broker.
    alive: BTreeMap<BrokerId, Uuid>,
    fences: BTreeMap<BrokerId, Fence>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Fence {
    pub at: Instant,
    /// Whether clients' connections to the broker may still be open, because it has not shut down,
    /// crashed or restarted.
    pub is_silent: bool,
}

impl RecentlyFenced {
    /// Applies a metadata change. `may_be_silent` is asked about a broker that didn't shut down.
    pub fn apply_delta(
        &self,
        image: &MetadataImage,
        delta: &MetadataDelta,
        may_be_silent: impl Fn(BrokerId) -> bool,
    ) {
        let mut states = lock(&self.states);
        let BrokerStates { alive, fences } = &mut *states;
        for &id in &delta.brokers {
            let Some(broker) = image.cluster().broker(id) else {
                alive.remove(&id);
                fences.remove(&id);
                continue;
            };
            if !broker.fenced {
                alive.insert(id, broker.incarnation_id);
                fences.remove(&id);
            } else if let Some(incarnation) = alive.remove(&id) {
                let has_ended =
                    broker.in_controlled_shutdown || broker.incarnation_id != incarnation;
                let is_silent = !has_ended && may_be_silent(id);
                fences.insert(id, Fence { at: Instant::now(), is_silent });
                self.may_have_silent.fetch_or(is_silent, Relaxed);
            }
        }
    }

    /// Returns whether a silent broker was fenced in the last `time`, which must be constant.
    pub fn has_silent_within(&self, time: Duration) -> bool {
        self.may_have_silent.load(Relaxed) && {
            let states = lock(&self.states);
            let found = states.fences.values().any(|it| it.is_silent && it.at.elapsed() < time);
            self.may_have_silent.store(found, Relaxed);
            found
        }
    }

    pub fn within(&self, time: Duration) -> Vec<(BrokerId, Fence)> {
        let states = lock(&self.states);
        let recent = states.fences.iter().filter(|(_, fence)| fence.at.elapsed() < time);
        recent.map(|(id, fence)| (*id, *fence)).collect()
    }
}
