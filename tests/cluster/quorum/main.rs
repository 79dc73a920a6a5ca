//! Several nodes as one cluster: they share one metadata log, and any of them takes any request.
//!
//! An ordinary run is small. `TIDELOG_TEST_FULL=1` asks for 20 kills, 2,000 topics and outages of a
//! minute.

mod away;
mod changes;
mod defaults;
mod disturbed;
mod forming;
mod image;
mod kills;
mod measure;
mod out_of_touch;
mod outage;
mod partitions;
mod put_back;
mod released;
mod restore;
mod sole_voter;
mod stuck;
mod voters;

use tidelog_tests::{full_run::sized, node::Options};

/// Nodes that notice soon that one of them is silent.
fn short_sessions() -> Options {
    Options::default()
        .set("broker.session.timeout.ms", "1500")
        .set("broker.heartbeat.interval.ms", "300")
}
