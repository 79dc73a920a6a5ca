//! What a node may take at most, whatever happens to it: memory, files, tasks and processor time.

use std::{thread, time::Duration};

use crate::{
    history, machine,
    network::Network,
    node::{Node, QUEUE_BYTES_MAX, RAFT_MEMORY_BYTES, Running, WAL_BYTES_MAX},
    violation::{Check, ensure},
};

/// Files that it may have open: the segments that it is allowed, and those of both logs.
const OPEN_FILES_MAX: usize = 100;
/// Bytes that a request may take more than it reserved.
const OVERDRAFT_MAX: u64 = 64 << 10;
/// Tasks that it may have.
const TASKS_MAX: usize = 60;
/// Requests to other nodes that it may wait for.
const REQUESTS_MAX: usize = 20;
/// Processor time that one step may use. Unlike real time, it doesn't depend on the machine's load.
const STEP_PROCESSOR_TIME_MAX: Duration = Duration::from_secs(5);
/// Real time between two checks for an endless loop.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(500);

/// Fails a history whose simulated time stops. Runs on its own thread, because an endless loop
/// never returns to the other checks.
pub fn watch_for_endless_loop() {
    loop {
        let (step, started) = (history::now(), machine::processor_time());
        while history::now() == step {
            ensure!(
                Check::Bounds,
                machine::processor_time() - started < STEP_PROCESSOR_TIME_MAX,
                "endless loop: one step has used {STEP_PROCESSOR_TIME_MAX:?} of processor time"
            );
            thread::sleep(WATCHDOG_INTERVAL);
        }
    }
}

/// Looks at every node that is up.
pub fn check(nodes: &[Node], network: &Network) {
    for node in nodes {
        let Some(running) = &node.running else { continue };
        for (what, found, max) in taken(node, running, network) {
            ensure!(
                Check::Bounds,
                found <= max,
                "node {} has {found} {what}, and may have {max}",
                node.id
            );
        }
    }
}

fn taken(node: &Node, running: &Running, network: &Network) -> [(&'static str, u64, u64); 6] {
    let gauge = |gauge: &prometheus::IntGauge| gauge.get() as u64;
    let metrics = &running.wal_metrics;
    // A start finds in the log what was on its way to the segments.
    let tail_max = node.scenario.tail_bytes_max + WAL_BYTES_MAX;
    // What isn't applied yet stays: twice as much as a node takes from its leader.
    let raft_max = 4 * RAFT_MEMORY_BYTES;
    [
        ("open files", node.disk.open_files() as u64, OPEN_FILES_MAX as u64),
        (
            "bytes that wait to be written",
            gauge(&metrics.wal_queue_depth_bytes),
            QUEUE_BYTES_MAX + OVERDRAFT_MAX,
        ),
        ("bytes in no segment", gauge(&metrics.wal_tail_bytes), tail_max),
        ("bytes of metadata entries in memory", running.raft_status().memory_bytes, raft_max),
        ("tasks", running.tasks() as u64, TASKS_MAX as u64),
        ("unanswered requests", network.asked_by(node.raft_id) as u64, REQUESTS_MAX as u64),
    ]
}
