//! Tests `tests/cluster/start.sh`, in a temporary directory and on free ports.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::{LONG_TIMEOUTS, reserved_ports::reserve};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/cluster");

/// A temporary copy of the scripts and node settings. Dropping it stops all nodes.
struct Scripts(TempDir);

impl Scripts {
    fn new(ports: [u16; 9]) -> Scripts {
        let scripts = Scripts(tempfile::tempdir().expect("a directory"));
        for name in ["start.sh", "stop.sh"] {
            fs::copy(Path::new(SCRIPTS).join(name), scripts.path(name)).expect("a script");
        }
        let default_ports = [1, 2, 3].map(|node| [9091 + node, 19091 + node, 9643 + node]).concat();
        for node in [1, 2, 3] {
            let name = format!("node{node}.toml");
            let mut text = fs::read_to_string(Path::new(SCRIPTS).join(&name)).expect("settings");
            for (default_ports, port) in default_ports.iter().zip(ports) {
                // Bracket the new port, so that a later replacement can't mistake it for a default
                // port.
                text = text.replace(&format!(":{default_ports}"), &format!(":<{port}>"));
            }
            fs::write(scripts.path(&name), text.replace(['<', '>'], "")).expect("a file of ours");
        }
        scripts
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Runs a script. Returns whether it succeeded, and its standard error.
    fn run(&self, name: &str) -> (bool, String) {
        let mut script = Command::new("bash");
        script.arg(self.path(name)).env("TIDELOG_BIN", env!("CARGO_BIN_EXE_tidelog"));
        let Output { status, stderr, .. } = script.envs(LONG_TIMEOUTS).output().expect("it runs");
        (status.success(), String::from_utf8(stderr).expect("text"))
    }

    fn process(&self, node: usize) -> Pid {
        let pid = fs::read_to_string(self.path(&format!("tidelog-data/node{node}.pid")));
        let pid = pid.expect("it was started").trim().parse().expect("a number");
        Pid::from_raw(pid).expect("a process")
    }

    /// Returns whether a node is running. Its pid file may be stale.
    fn is_running(&self, node: usize) -> bool {
        let line = format!("/proc/{}/cmdline", self.process(node).as_raw_nonzero());
        let settings = self.path(&format!("node{node}.toml"));
        let line = fs::read_to_string(line).unwrap_or_default();
        line.contains(settings.to_str().expect("a plain path"))
    }
}

impl Drop for Scripts {
    fn drop(&mut self) {
        self.run("stop.sh");
    }
}

#[test]
fn a_failed_node_stops_the_others_only_if_the_cluster_has_never_come_up() {
    let (_reserved, ports) = reserve::<9>();
    let scripts = Scripts::new(ports);
    let settings = scripts.path("node2.toml");
    let right = fs::read_to_string(&settings).expect("text");
    let wrong = format!("{right}\"num.partitions\" = \"many\"\n");
    fs::write(&settings, &wrong).expect("a file of ours");
    let (succeeded, stderr) = scripts.run("start.sh");
    assert!(!succeeded && stderr.contains("Node 2 has ended."), "{stderr}");
    assert!(stderr.ends_with("because the cluster has never come up: node 1 3.\n"), "{stderr}");
    assert_eq!([1, 2, 3].map(|node| scripts.is_running(node)), [false; 3]);

    fs::write(&settings, right).expect("a file of ours");
    let (succeeded, stderr) = scripts.run("start.sh");
    assert!(succeeded, "{stderr}");
    for node in [1, 2] {
        kill_process(scripts.process(node), Signal::KILL).expect("a node of ours");
        while scripts.is_running(node) {
            thread::sleep(Duration::from_millis(5));
        }
    }
    fs::write(&settings, wrong).expect("a file of ours");
    let (succeeded, stderr) = scripts.run("start.sh");
    assert!(!succeeded && stderr.contains("Node 2 has ended."), "{stderr}");
    assert!(
        stderr.ends_with("Started and still running: node 1. stop.sh ends them.\n"),
        "{stderr}"
    );
    assert_eq!([1, 2, 3].map(|node| scripts.is_running(node)), [true, false, true]);
}
