//! The way back from a promoted mirror: `tidelog mirror copy-back` and `tidelog mirror go-back`.
//!
//! Architecture invariants:
//! * It is a client of both clusters, and stores nothing but a group's offsets.
//! * `tidelog_mirror::way_back` decides when a write is safe. No write is ever sent twice.
//! * Only the leader of the group writes to Kafka, and only while its [`membership`] lease lasts.
//! * Everything runs on one thread, in a `LocalSet`. No `RefCell` is borrowed across an `await`.
//!
//! | module | does |
//! |---|---|
//! | `brokers`, `logs`, `groups`, `mirror_client` | send requests to either cluster |
//! | `log_slice` | turns fetched batches into writes, and compares them |
//! | `topics` | checks rights and settings, and creates topics in Kafka |
//! | `route`, `writes` | copy the partitions that have the same two leaders |
//! | `copier` | starts the routes, commits group offsets, and reports |
//! | `preview`, `go_back` | check before the first write, and after the last one |

mod brokers;
mod copier;
mod go_back;
mod groups;
mod log_slice;
mod logs;
mod membership;
mod mirror_client;
mod partition;
mod preview;
mod route;
mod topics;
mod writes;

use std::rc::Rc;

pub use self::{
    brokers::Endpoint,
    go_back::{Returned, SettingChange},
    preview::{Preview, TopicPreview},
};
use self::{
    brokers::{Brokers, Side},
    mirror_client::MirrorClient,
};

/// Receives a label and a sentence for each event that an operator should see.
type Logger = dyn Fn(&str, &str);

/// A mirror's way back.
pub struct WayBack {
    mirror: String,
    tidelog: Brokers,
    kafka: Brokers,
    controller: MirrorClient,
    log: Rc<Logger>,
}

impl WayBack {
    /// Connects to nothing yet.
    pub fn new(
        mirror: &str,
        tidelog: Endpoint,
        kafka: Endpoint,
        log: impl Fn(&str, &str) + 'static,
    ) -> WayBack {
        let tidelog = Brokers::new(Side::Tidelog, tidelog);
        WayBack {
            mirror: mirror.to_owned(),
            controller: MirrorClient::new(mirror, &tidelog),
            tidelog,
            kafka: Brokers::new(Side::Kafka, kafka),
            log: Rc::new(log),
        }
    }
}
