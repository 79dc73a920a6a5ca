//! Tests that admin clients of a healthy node see no errors while the controller shuts down
//! cleanly.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
};

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    wire::Wire,
};

use crate::options;

const CLIENTS: usize = 6;

#[test]
fn topics_are_created_and_deleted_without_an_error_while_the_controller_stops() {
    let mut cluster = Cluster::start(3, options());
    let (controller, healthy) = (cluster.leader(), cluster.follower());
    let (calls, is_over) = (&AtomicUsize::new(0), &AtomicBool::new(false));
    let await_calls = || {
        let wanted = calls.load(Ordering::Relaxed) + 2 * CLIENTS;
        wait_until("more calls", CLUSTER_TIMEOUT, || calls.load(Ordering::Relaxed) >= wanted);
    };
    let manage = move |client: usize, mut wire: Wire| {
        let mut errors = Vec::new();
        while !is_over.load(Ordering::Relaxed) {
            let name = format!("topic-{client}-{}", calls.fetch_add(1, Ordering::Relaxed));
            let codes = [wire.create_topic(&name, &[]), wire.delete_topic(&name)];
            errors
                .extend(codes.map(|code| code.expect("a response")).iter().filter(|it| **it != 0));
        }
        errors
    };
    let errors: Vec<i16> = thread::scope(|scope| {
        let wires: Vec<Wire> = (0..CLIENTS).map(|_| cluster[healthy].wire()).collect();
        let clients = wires.into_iter().enumerate();
        let clients: Vec<_> =
            clients.map(|(client, wire)| scope.spawn(move || manage(client, wire))).collect();
        await_calls();
        let status = cluster[controller].terminate();
        await_calls();
        is_over.store(true, Ordering::Relaxed);
        assert!(status.success());
        clients.into_iter().flat_map(|client| client.join().expect("it has responses")).collect()
    });
    assert_eq!(errors, [0_i16; 0]);
}
