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

use std::env;

use tidelog_tests::node::Options;

/// How much of something: little in an ordinary run.
fn sized<T>(ordinary: T, full: T) -> T {
    if env::var_os("TIDELOG_TEST_FULL").is_some() { full } else { ordinary }
}

/// Nodes that notice soon that one of them is silent.
fn short_sessions() -> Options {
    Options::default()
        .set("broker.session.timeout.ms", "1500")
        .set("broker.heartbeat.interval.ms", "300")
}
