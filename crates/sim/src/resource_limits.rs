//! Checks each node's limits on memory, open files, tasks and processor time under all faults.

use std::{thread, time::Duration};

use crate::{
    libc_overrides, logging,
    network::Network,
    node::{Node, QUEUE_BYTES_MAX, RAFT_MEMORY_BYTES, Running, WAL_BYTES_MAX},
    tiering,
    violation::{Check, ensure},
};

/// The maximum number of open files on a node: its segment limit plus the files of the WAL and the
/// Raft log.
const OPEN_FILES_MAX: usize = 100;
/// The number of bytes by which a request may exceed its WAL memory reservation.
const OVERDRAFT_MAX: u64 = 64 << 10;
/// The maximum number of tokio tasks on a node.
const TASKS_MAX: usize = 60;
/// The additional tasks with tiered storage. Each load or upload reserves at least 1 KiB.
const TIERING_TASKS_MAX: usize = tiering::MEMORY_BYTES_MAX as usize >> 10;
/// The maximum number of in-flight requests from a node to its peers.
const REQUESTS_MAX: usize = 20;
/// Processor time that one step may use. Unlike real time, it doesn't depend on the machine's load.
const STEP_PROCESSOR_TIME_MAX: Duration = Duration::from_secs(5);
/// Real time between two checks for an endless loop.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(500);

/// Fails the run if simulated time stops advancing. Runs on its own thread, because an endless loop
/// never returns to the other checks.
pub fn watch_for_endless_loop() {
    loop {
        let (step, started) = (logging::now(), libc_overrides::processor_time());
        while logging::now() == step {
            ensure!(
                Check::Bounds,
                libc_overrides::processor_time() - started < STEP_PROCESSOR_TIME_MAX,
                "endless loop: one step has used {STEP_PROCESSOR_TIME_MAX:?} of processor time"
            );
            thread::sleep(WATCHDOG_INTERVAL);
        }
    }
}

/// Checks the resource usage of every running node.
pub fn check(nodes: &[Node], network: &Network) {
    for node in nodes {
        let Some(running) = &node.running else { continue };
        for (what, found, max) in usage(node, running, network, nodes.len()) {
            ensure!(
                Check::Bounds,
                found <= max,
                "node {} has {found} {what}, and may have {max}",
                node.id
            );
        }
    }
}

fn usage(
    node: &Node,
    running: &Running,
    network: &Network,
    nodes: usize,
) -> [(&'static str, u64, u64); 7] {
    let gauge = |gauge: &prometheus::IntGauge| gauge.get() as u64;
    let metrics = &running.wal_metrics;
    // After a restart the tail cache also holds the unspilled records recovered from the WAL.
    let tail_max = node.scenario.tail_bytes_max + WAL_BYTES_MAX;
    // Unapplied Raft entries stay in memory, so allow twice what a node accepts from its leader.
    let raft_max = 4 * RAFT_MEMORY_BYTES;
    // For each peer, a distant node has more fetches and reports of its own, and serves more.
    let pipelined = 2 * network.extra_in_flight_max() * (nodes - 1);
    let tasks_max = TASKS_MAX + pipelined + node.scenario.tiering.map_or(0, |_| TIERING_TASKS_MAX);
    let requests_max = REQUESTS_MAX + pipelined;
    [
        ("open files", node.disk.open_files() as u64, OPEN_FILES_MAX as u64),
        (
            "bytes that wait to be written",
            gauge(&metrics.wal_queue_depth_bytes),
            QUEUE_BYTES_MAX + OVERDRAFT_MAX,
        ),
        ("bytes not yet copied to segments", gauge(&metrics.wal_tail_bytes), tail_max),
        ("bytes of metadata entries in memory", running.raft_status().memory_bytes, raft_max),
        (
            "bytes for the remote store",
            gauge(&running.remote_memory_bytes),
            tiering::MEMORY_BYTES_MAX,
        ),
        ("tasks", running.tasks() as u64, tasks_max as u64),
        ("unanswered requests", network.in_flight_count(node.raft_id) as u64, requests_max as u64),
    ]
}
