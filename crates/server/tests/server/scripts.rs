//! `tests/cluster/start.sh`, in a directory and on ports of the test's own.

use std::{
    fs,
    net::{Ipv4Addr, TcpListener},
    path::{Path, PathBuf},
    process::{Command, Output},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/cluster");

/// The scripts with their settings. Whatever runs is ended with it.
struct Scripts(TempDir);

impl Scripts {
    fn new() -> Scripts {
        let scripts = Scripts(tempfile::tempdir().expect("a directory"));
        for name in ["start.sh", "stop.sh"] {
            fs::copy(Path::new(SCRIPTS).join(name), scripts.path(name)).expect("a script");
        }
        let known = [1, 2, 3].map(|node| [9091 + node, 19091 + node, 9643 + node]).concat();
        let free = [(); 9].map(|()| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port"));
        for node in [1, 2, 3] {
            let name = format!("node{node}.toml");
            let mut text = fs::read_to_string(Path::new(SCRIPTS).join(&name)).expect("settings");
            for (known, free) in known.iter().zip(&free) {
                let port = free.local_addr().expect("an address").port();
                // Marked, so that no free port is taken for a known one.
                text = text.replace(&format!(":{known}"), &format!(":<{port}>"));
            }
            fs::write(scripts.path(&name), text.replace(['<', '>'], "")).expect("a file of ours");
        }
        scripts
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Whether the script succeeds, and what it says on standard error.
    fn run(&self, name: &str) -> (bool, String) {
        let mut script = Command::new("bash");
        script.arg(self.path(name)).env("TIDELOG_BIN", env!("CARGO_BIN_EXE_tidelog"));
        let Output { status, stderr, .. } = script.output().expect("it runs");
        (status.success(), String::from_utf8(stderr).expect("text"))
    }

    fn process(&self, node: usize) -> Pid {
        let pid = fs::read_to_string(self.path(&format!("tidelog-data/node{node}.pid")));
        let pid = pid.expect("it was started").trim().parse().expect("a number");
        Pid::from_raw(pid).expect("a process")
    }

    /// Whether a node runs: its process may have ended.
    fn runs(&self, node: usize) -> bool {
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
fn a_node_that_fails_takes_others_along_only_if_the_cluster_has_never_come_up() {
    let scripts = Scripts::new();
    let settings = scripts.path("node2.toml");
    let right = fs::read_to_string(&settings).expect("text");
    let wrong = format!("{right}\"num.partitions\" = \"many\"\n");
    fs::write(&settings, &wrong).expect("a file of ours");
    let (is_done, said) = scripts.run("start.sh");
    assert!(!is_done && said.contains("Node 2 has ended."), "{said}");
    assert!(said.ends_with("because the cluster has never come up: node 1 3.\n"), "{said}");
    assert_eq!([1, 2, 3].map(|node| scripts.runs(node)), [false; 3]);

    fs::write(&settings, right).expect("a file of ours");
    let (is_done, said) = scripts.run("start.sh");
    assert!(is_done, "{said}");
    for node in [1, 2] {
        kill_process(scripts.process(node), Signal::KILL).expect("a node of ours");
        while scripts.runs(node) {
            thread::sleep(Duration::from_millis(5));
        }
    }
    fs::write(&settings, wrong).expect("a file of ours");
    let (is_done, said) = scripts.run("start.sh");
    assert!(!is_done && said.contains("Node 2 has ended."), "{said}");
    assert!(said.ends_with("Started and still running: node 1. stop.sh ends them.\n"), "{said}");
    assert_eq!([1, 2, 3].map(|node| scripts.runs(node)), [true, false, true]);
}
