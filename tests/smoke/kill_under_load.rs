//! Tests that acknowledged records survive repeated `kill -9` under load, exactly once and in
//! order.

use std::{collections::BTreeSet, time::Duration};

use tidelog_testkit::by_size;
use tidelog_tests::{
    external_programs::wait_until,
    node::{Node, Options},
    producer_load::Load,
    seeded_random::Random,
};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn acknowledged_records_survive_kills_under_load() {
    let random = Random::new("acknowledged_records_survive_kills_under_load");
    kill_under_load(Options::default().small_bounds(), by_size(3, 8, 20), random);
}

#[test]
fn acknowledged_records_survive_kills_with_two_directories() {
    let random = Random::new("acknowledged_records_survive_kills_with_two_directories");
    kill_under_load(Options::default().small_bounds().two_directories(), by_size(2, 4, 20), random);
}

#[test]
fn acknowledged_records_survive_power_losses_under_load() {
    let random = Random::new("acknowledged_records_survive_power_losses_under_load");
    kill_under_load(Options::default().small_bounds().power_loss(), by_size(3, 8, 20), random);
}

#[test]
fn a_clean_stop_under_load_loses_and_repeats_nothing() {
    let mut random = Random::new("a_clean_stop_under_load_loses_and_repeats_nothing");
    let mut node = Node::start(Options::default().small_bounds());
    let mut load = Load::start(&node.bootstrap(), "bulk");
    for _ in 0..3 {
        load.wait_for_more(&mut random);
        let status = node.terminate();
        assert!(status.success(), "SIGTERM: {status}");
        node.restart();
    }
    load.finish_and_verify(&node.bootstrap());
}

fn kill_under_load(options: Options, kills: u32, mut random: Random) {
    let mut node = Node::start(options.expect_torn_tails());
    let mut load = Load::start(&node.bootstrap(), "bulk");
    let mut producer_ids = BTreeSet::new();
    for kill in 0..kills {
        load.wait_for_more(&mut random);
        node.kill();
        if random.below(4) == 0 {
            // Kill the node again, at a random point during recovery.
            node.spawn();
            let lines = node.log().len() + random.index(4);
            wait_until("the start of a recovery", TIMEOUT, || {
                node.log().len() >= lines || node.port_is_open()
            });
            node.kill();
        }
        node.restart();
        let producer_id = node.wire().init_producer_id().expect("a broker that serves");
        assert!(producer_ids.insert(producer_id), "kill {kill}: id {producer_id} given twice");
    }
    load.finish_and_verify(&node.bootstrap());
    eprintln!("{} lines of acknowledgements", load.acknowledged());
}
