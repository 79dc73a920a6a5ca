//! Tests that a planned change of leader stores exactly the acknowledged writes. A producer without
//! idempotence would double any other write when it retries.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
};

use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    topics::{NewTopic, leader_of, wait_until_all, wait_until_in_sync},
    wire::{Wire, produce_request},
};

use crate::{
    options,
    requests::{elect_preferred, produce_to, reassign},
};

/// The topics with several replicas, each with the `acks` of its writers.
const REPLICATED: [(&str, i16); 2] = [("acks-all", -1), ("acks-one", 1)];
const UNREPLICATED: &str = "only-replica";
const TIMED_OUT: &str = "a leader did not finish its writes";

#[test]
fn a_shutdown_a_preferred_election_and_moves_store_only_acknowledged_writes() {
    assert!((0..3).any(|_| changes_leaders_exactly()), "a handover timed out in every attempt");
}

/// Returns `false` if there is a surplus after a handover has timed out, as it may on a busy disk.
fn changes_leaders_exactly() -> bool {
    let mut cluster = Cluster::start(3, options().keep_leaders());
    let mut loads =
        Vec::from(REPLICATED.map(|(topic, acks)| Load::start(&cluster, topic, &[1, 2, 3], acks)));
    loads.push(Load::start(&cluster, UNREPLICATED, &[1], -1));

    assert!(cluster[1].terminate().success());
    cluster[1].restart();
    for load in &loads[..REPLICATED.len()] {
        wait_until_in_sync(&cluster, load.topic, 3);
        load.await_writes();
        elect_preferred(&mut cluster[2].wire(), load.topic, 1);
        // The first move ends the leader epoch, but keeps the leader.
        for replicas in [[1, 2], [3, 2]] {
            load.await_writes();
            reassign(&mut cluster[2].wire(), load.topic, &replicas);
            let replicas = replicas.map(|id| id as usize);
            wait_until_all(&cluster, load.topic, "moved", |it| it.replicas == replicas);
        }
    }

    let surplus = Vec::from_iter(loads.into_iter().map(|it| (it.topic, it.finish(&cluster))));
    let has_timed_out = cluster.numbers().any(|it| cluster[it].log_text().contains(TIMED_OUT));
    assert!(
        surplus.iter().all(|(_, records)| *records == 0 || (*records > 0 && has_timed_out)),
        "stored less acknowledged: {surplus:?}"
    );
    surplus.iter().all(|(_, records)| *records == 0)
}

/// Writers that keep requests in flight at the leader of a topic's only partition.
struct Load {
    topic: &'static str,
    progress: Arc<Progress>,
    writers: [JoinHandle<()>; 3],
}

#[derive(Default)]
struct Progress {
    acknowledged: AtomicI64,
    is_stopped: AtomicBool,
}

impl Load {
    fn start(cluster: &Cluster, topic: &'static str, replicas: &[usize], acks: i16) -> Load {
        NewTopic::on(topic, &[replicas]).create(&cluster[1]);
        let (progress, ports) =
            (Arc::<Progress>::default(), [1, 2, 3].map(|it| cluster[it].port()));
        let writers = [(); 3].map(|()| {
            let progress = Arc::clone(&progress);
            thread::spawn(move || {
                wait_until("the test stops its writers", 5 * CLUSTER_TIMEOUT, || {
                    let wires = ports.iter().filter_map(|port| Wire::connect(*port).ok());
                    wires.for_each(|wire| write_until_rejected(wire, topic, acks, &progress));
                    progress.is_stopped.load(Relaxed)
                });
            })
        });
        let load = Load { topic, progress, writers };
        load.await_writes();
        load
    }

    fn await_writes(&self) {
        let acknowledged = || self.progress.acknowledged.load(Relaxed);
        let before = acknowledged();
        wait_until("writes are acknowledged", CLUSTER_TIMEOUT, || acknowledged() > before + 20);
    }

    /// Stops the writers, and returns how many more records are stored than acknowledged.
    fn finish(self, cluster: &Cluster) -> i64 {
        self.await_writes();
        self.progress.is_stopped.store(true, Relaxed);
        self.writers.into_iter().for_each(|writer| writer.join().expect("no writer panics"));
        let leader = &cluster[leader_of(&cluster[1], self.topic, 0)];
        produce_to(leader, self.topic, &record()) - self.progress.acknowledged.load(Relaxed)
    }
}

fn write_until_rejected(mut wire: Wire, topic: &str, acks: i16, progress: &Progress) {
    let request = produce_request(topic, record().encode().freeze(), acks);
    while !progress.is_stopped.load(Relaxed)
        && wire
            .call(&request, 9)
            .is_ok_and(|it| it.responses[0].partition_responses[0].error_code == 0)
    {
        progress.acknowledged.fetch_add(1, Relaxed);
    }
}

fn record() -> Batch {
    Batch::new(vec![b"a record".to_vec()])
}
