//! A Java service that knows nothing of errors goes on while metadata leaders die and return.

use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    groups::group_at,
    programs::wait_until,
    service::Service,
    topics::NewTopic,
};

use crate::{
    partitions::{leaders, wait_until_fenced},
    short_sessions, sized,
};

const TOPIC: &str = "served";

#[test]
fn a_java_service_goes_on_while_metadata_leaders_die_and_return() {
    let options = short_sessions().expect_torn_tails().expect_absences();
    let mut cluster = Cluster::start(3, options);
    NewTopic::new(TOPIC, 3, 1).create(&cluster[1]);
    let everywhere: Vec<usize> = vec![0, 1, 2];
    // The first to die also looks after the service's group.
    let group = group_at(&mut cluster[1].wire(), cluster.leader());
    let mut service = Service::start(&cluster.bootstrap(), TOPIC, &group);
    service.expect_news(&everywhere);
    for _ in 0..sized(2, 10) {
        let dies = cluster.leader();
        let near = dies % 3 + 1;
        let mut led = Vec::new();
        wait_until("every partition has a leader", PATIENCE, || {
            led = leaders(&mut cluster[near].wire(), TOPIC);
            led.iter().all(Option::is_some)
        });
        let elsewhere: Vec<usize> =
            everywhere.iter().copied().filter(|partition| led[*partition] != Some(dies)).collect();
        assert_eq!(elsewhere.len(), 2, "each node leads one: {led:?}");
        cluster[dies].kill();
        service.expect_news(&elsewhere);
        wait_until_fenced(&cluster, near, &[dies]);
        let led = leaders(&mut cluster[near].wire(), TOPIC);
        assert_eq!(led.iter().filter(|leader| leader.is_none()).count(), 1, "{led:?}");
        service.expect_news(&elsewhere);
        cluster.restart();
        service.expect_news(&everywhere);
    }
    service.finish();
}
