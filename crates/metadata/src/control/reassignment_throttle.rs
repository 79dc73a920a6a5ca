//! Deletes the cluster-wide reassignment throttle once nothing moves any more.

use std::time::Duration;

use crate::{
    controller::Controller,
    image::MetadataImage,
    record::{ConfigResource, MetadataRecord},
};

/// The key of the broker setting that limits the rate at which adding replicas copy.
pub const REASSIGNMENT_THROTTLE: &str = "reassignment.throttled.rate";

/// How long an unused throttle stays. A client sets it before it starts its reassignments.
const UNUSED_MAX: Duration = Duration::from_secs(5);

/// The active controller's timer for an unused throttle.
#[derive(Debug, Default)]
pub struct ThrottleExpiry {
    /// The rate, and since when it has been both unchanged and unused.
    unused: Option<(String, Duration)>,
}

impl ThrottleExpiry {
    /// Returns the record that deletes the throttle, if it has been unused for long enough.
    pub fn plan(&mut self, controller: &Controller, now: Duration) -> Option<MetadataRecord> {
        let (image, resource) = (controller.image(), ConfigResource::Broker(None));
        let earlier = self.unused.take();
        let rate = image.configs().get(&resource)?.get(REASSIGNMENT_THROTTLE)?;
        if has_moves(image) {
            return None;
        }
        let since = earlier.filter(|(earlier, _)| earlier == rate).map_or(now, |(_, since)| since);
        if now.saturating_sub(since) < UNUSED_MAX {
            self.unused = Some((rate.clone(), since));
            return None;
        }
        Some(MetadataRecord::Config {
            resource,
            key: REASSIGNMENT_THROTTLE.to_owned(),
            value: None,
        })
    }
}

/// Returns whether a reassignment is in progress, or a decommission will start more.
fn has_moves(image: &MetadataImage) -> bool {
    image.topics().has_reassignments()
        || image.draining_brokers().any(|broker_id| !image.is_drained(broker_id))
}
