//! Nodes that were away get what was written meanwhile, as the scripts for it show.

use std::process::Output;

use tidelog_tests::{
    cluster::Cluster,
    links::Way,
    programs::{finish, python, run},
    replicas::{Common, assert_agree},
    topics::NewTopic,
};

use crate::{REPLICAS, short_sessions};

const TOPIC: &str = "bulk";

#[test]
fn nodes_that_were_cut_off_or_dead_get_every_record() {
    // Said where the silence lasts two seconds.
    let options = short_sessions().expect_log("ended a connection to the controller listener");
    let mut cluster = Cluster::start_linked(3, options);
    let brokers = cluster.bootstrap();
    let produce = |records: &str| {
        let mut script = python("scripts/produce_bulk.py");
        script.args(["--bootstrap-server", &brokers, "--topic", TOPIC, "--records", records]);
        run(script, "");
    };
    NewTopic::new(TOPIC, 1, REPLICAS).create(&cluster[1]);

    cluster.links().set_around(3, Way::Silent);
    produce("50000");
    let early = wait_for_catchup(&brokers, 3, "50000", "0.5");
    assert!(!early.status.success(), "it is cut off: {early:?}");
    cluster.links().set_around(3, Way::Open);
    let caught_up = wait_for_catchup(&brokers, 3, "50000", "60");
    assert!(caught_up.status.success(), "{caught_up:?}");

    cluster[2].kill();
    produce("30000");
    cluster.restart();
    let caught_up = wait_for_catchup(&brokers, 2, "80000", "60");
    assert!(caught_up.status.success(), "{caught_up:?}");

    let mut verify = python("scripts/verify_consumption.py");
    verify.args(["--bootstrap-server", &brokers, "--topic", TOPIC]);
    let said = run(verify, "");
    assert!(said.starts_with("consumed 80000 records"), "{said}");
    assert_agree(&mut cluster, &[(TOPIC, Common::Bytes)]);
}

fn wait_for_catchup(brokers: &str, node: usize, records: &str, seconds: &str) -> Output {
    let mut script = python("scripts/wait_for_catchup.py");
    script.args(["--node", &node.to_string(), "--topic", TOPIC, "--expected-offset", records]);
    script.args(["--bootstrap-server", brokers, "--timeout", seconds]);
    finish(script, "")
}
