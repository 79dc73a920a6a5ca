//! Runs the WAL's scrub, and supplies it with the time and `log.scrub.interval.ms`.

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use tidelog_metadata::MetadataImage;
use tidelog_types::{BrokerId, Clock};
use tidelog_wal::{Scrubber, Wal};

use crate::config::{NodeSettings, dynamic_config::dynamic_override};

/// Does one step of the scrub, and returns the delay until the next.
pub(crate) type ScrubStep = Box<dyn FnMut() -> Duration + Send>;

/// Returns the work of the scrub thread.
pub(crate) fn steps(
    wal: Wal,
    clock: Arc<dyn Clock>,
    settings: &NodeSettings,
    image: Arc<ArcSwap<MetadataImage>>,
) -> ScrubStep {
    let me = BrokerId(settings.broker.node_id);
    let static_ms = settings.broker.log_scrub_interval_ms;
    let mut scrubber = None;
    Box::new(move || {
        let dynamic_ms = dynamic_override(&image.load(), me, "log.scrub.interval.ms")
            .and_then(|value| value.trim().parse().ok());
        let [interval, now] = [dynamic_ms.unwrap_or(static_ms), clock.wall_ms()]
            .map(|ms| Duration::from_millis(ms.unsigned_abs()));
        scrubber.get_or_insert_with(|| Scrubber::open(&wal, now)).step(interval, now)
    })
}
