//! Tests that a Java service without error handling keeps working while controllers are killed and
//! restarted.

use tidelog_testkit::sized;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    groups::group_coordinated_by,
    java_service::Service,
    machine::expect_jvms,
    node::Options,
    topics::NewTopic,
};

use crate::partition_requests::{leaders, wait_until_fenced};

const TOPIC: &str = "served";

#[test]
#[ignore = "slow: keeps a core busy"]
fn a_java_service_keeps_working_while_controllers_die_and_return() {
    expect_jvms(1);
    let options = Options::default().expect_torn_tails().expect_node_failures();
    let mut cluster = Cluster::start(3, options);
    NewTopic::new(TOPIC, 3, 1).create(&cluster[1]);
    let everywhere: Vec<usize> = vec![0, 1, 2];
    // The first node to be killed is also the coordinator of the service's group.
    let group = group_coordinated_by(&mut cluster[1].wire(), cluster.leader());
    let mut service = Service::start(&cluster.bootstrap(), TOPIC, &group);
    service.expect_progress(&everywhere);
    for _ in 0..sized(2, 10) {
        let dies = cluster.leader();
        let observer = dies % 3 + 1;
        let mut led = Vec::new();
        wait_until("every partition has a leader", CLUSTER_TIMEOUT, || {
            led = leaders(&mut cluster[observer].wire(), TOPIC);
            led.iter().all(Option::is_some)
        });
        let elsewhere: Vec<usize> =
            everywhere.iter().copied().filter(|partition| led[*partition] != Some(dies)).collect();
        assert_eq!(elsewhere.len(), 2, "each node leads one: {led:?}");
        cluster[dies].kill();
        service.expect_progress(&elsewhere);
        wait_until_fenced(&cluster, observer, &[dies]);
        let led = leaders(&mut cluster[observer].wire(), TOPIC);
        assert_eq!(led.iter().filter(|leader| leader.is_none()).count(), 1, "{led:?}");
        service.expect_progress(&elsewhere);
        cluster.restart();
        service.expect_progress(&everywhere);
    }
    service.finish();
}
