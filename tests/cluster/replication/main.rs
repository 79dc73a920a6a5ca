//! Topics with three replicas: any node may die, and nothing that was acknowledged is lost.
//!
//! Stock clients write and read while nodes are killed, cut off, wiped and moved. At the end each
//! acknowledged record is there once and in order, and all replicas are the same.
//!
//! An ordinary run is small. `TIDELOG_TEST_FULL=1` asks for 20 kills and outages of a minute, and
//! for Java's clients beside librdkafka while nodes are silent, wiped or replaced.

mod balance;
mod cancelled;
mod catch_up;
mod churn;
mod damage;
mod deletion;
mod disk_full;
mod failover;
mod groups;
mod hanging_disk;
mod hints;
mod kills;
mod metadata_leader;
mod nearest;
mod offsets_topic;
mod outage;
mod power;
mod requests;
mod rolling;
mod scene;
mod silence;
mod slow_follower;
mod stalled;
mod stopping;
mod throttled;
mod together;
mod tools;
mod verify;
mod wiped;

use std::env;

use tidelog_tests::node::Options;

/// Of each partition.
const REPLICAS: usize = 3;

/// How much of something: little in an ordinary run.
fn sized<T>(ordinary: T, full: T) -> T {
    if env::var_os("TIDELOG_TEST_FULL").is_some() { full } else { ordinary }
}

/// Nodes that acknowledge what two of them have, and expect others to be gone at times.
fn options() -> Options {
    let options = Options::default().set("min.insync.replicas", "2");
    options.set("group.initial.rebalance.delay.ms", "0").expect_torn_tails().expect_absences()
}

/// As [`options`], and nodes notice soon that one of them is silent.
fn short_sessions() -> Options {
    options().set("broker.session.timeout.ms", "1500").set("broker.heartbeat.interval.ms", "300")
}
