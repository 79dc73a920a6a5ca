//! Tests of `tidelog dev` and of cluster formation, with each node as a separate process.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{Ipv4Addr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tidelog_testkit::check_speed;

use crate::{LONG_TIMEOUTS, reserved_ports::reserve};

/// A timeout far longer than any step of these tests takes.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A child process that is killed when the test ends.
struct Running(Child);

impl Running {
    fn start(command: &mut Command) -> Running {
        let command = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        Running(command.spawn().expect("it starts"))
    }

    /// Sends SIGTERM and returns the exit code.
    fn terminate(&mut self) -> Option<i32> {
        kill_process(Pid::from_child(&self.0), Signal::TERM).expect("a child of ours");
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = self.0.try_wait().expect("a child of ours") {
                return status.code();
            }
            assert!(Instant::now() < deadline, "it does not end");
            thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn tidelog() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidelog"));
    command.envs(LONG_TIMEOUTS);
    command
}

fn run_tidelog(line: &[&str]) -> String {
    let Output { status, stdout, stderr } = tidelog().args(line).output().expect("it runs");
    assert!(status.success(), "{line:?}: {}", String::from_utf8_lossy(&stderr));
    String::from_utf8(stdout).expect("text")
}

/// Finds the next line that starts with `name` and returns its word at index `word`.
fn value(lines: &mut impl Iterator<Item = String>, name: &str, word: usize) -> String {
    let line = lines.find(|line| line.trim_start().starts_with(name));
    let line = line.unwrap_or_else(|| panic!("no line for {name}"));
    line.split_whitespace().nth(word).expect("a value").to_owned()
}

fn kill(process: &str) {
    let process = Pid::from_raw(process.parse().expect("a number")).expect("a process");
    kill_process(process, Signal::KILL).expect("a node of ours");
}

fn page(port: u16, path: &str) -> Option<String> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok()?;
    write!(stream, "GET {path} HTTP/1.1\r\nhost: a\r\n\r\n").ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    Some(answer)
}

/// Checks what `--help` promises for `dev`: the nodes form one cluster and leave nothing behind.
#[test]
fn three_nodes_on_one_machine_are_one_cluster_and_end_together() {
    let mut dev = Running::start(tidelog().args(["dev", "--port-base", "0"]));
    let out = dev.0.stdout.take().expect("a piped output");
    let mut lines = BufReader::new(out).lines().map(|line| line.expect("text"));
    let dir = value(&mut lines, "data ", 1);
    let brokers = value(&mut lines, "brokers ", 1);
    let brokers: Vec<&str> = brokers.split(',').collect();
    assert_eq!(brokers.len(), 3);
    assert!(Path::new(&dir).join("node-3").is_dir());
    let leaders = brokers.iter().map(|broker| {
        let line = ["raft", "status", "--bootstrap-server", broker, "--output", "json"];
        let found: Value = serde_json::from_str(&run_tidelog(&line)).expect("JSON");
        assert_eq!(found["members"].as_array().map(Vec::len), Some(3), "{found}");
        found["leader"].as_i64().expect("a number")
    });
    let leaders: Vec<i64> = leaders.collect();
    assert!(leaders.iter().all(|leader| *leader == leaders[0]), "{leaders:?}");
    run_tidelog(&["topic", "create", "greetings", "-b", brokers[0]]);
    // The new topic reaches the other nodes' metadata with a short delay.
    let created = Instant::now();
    while !run_tidelog(&["topic", "list", "-b", brokers[2]]).contains("greetings") {
        assert!(created.elapsed() < TIMEOUT, "a node does not know the topic");
    }
    let status = run_tidelog(&["status", "-b", brokers[1]]);
    assert!(status.contains(" free  "), "it shows the nodes' disks: {status}");
    assert_eq!(dev.terminate(), Some(0));
    assert!(!Path::new(&dir).exists(), "the temporary directory is gone");
}

#[test]
fn three_secure_nodes_form_a_cluster_in_which_the_admin_can_log_in() {
    let mut dev = Running::start(tidelog().args(["dev", "--secure", "--port-base", "0"]));
    let out = dev.0.stdout.take().expect("a piped output");
    let mut lines = BufReader::new(out).lines().map(|line| line.expect("text"));
    let (dir, brokers) = (value(&mut lines, "data ", 1), value(&mut lines, "brokers ", 1));
    let config = value(&mut lines, "user ", 9);
    for broker in brokers.split(',') {
        let line = ["raft", "status", "-b", broker, "--command-config", &config, "-o", "json"];
        let found: Value = serde_json::from_str(&run_tidelog(&line)).expect("JSON");
        assert_eq!(found["members"].as_array().map(Vec::len), Some(3), "{found}");
    }
    run_tidelog(&["topic", "create", "greetings", "-b", &brokers, "--command-config", &config]);
    let log = fs::read_to_string(Path::new(&dir).join("node-3.log")).expect("a log");
    let has_tls = |line: &str| line.contains("loaded the TLS") && line.contains("CONTROLLER");
    assert!(log.lines().any(has_tls), "{log}");
    assert_eq!(dev.terminate(), Some(0));
}

#[test]
fn the_others_keep_running_when_a_node_exits_and_enter_restarts_it() {
    let mut dev = tidelog();
    dev.args(["dev", "--port-base", "0"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut dev = Running(dev.spawn().expect("it starts"));
    let out = BufReader::new(dev.0.stdout.take().expect("a piped output"));
    let mut lines = out.lines().map(|line| line.expect("text"));
    let mut value = |name: &str, word: usize| value(&mut lines, name, word);
    let (dir, brokers, second) = (value("data ", 1), value("brokers ", 1), value("failure ", 3));
    let brokers: Vec<&str> = brokers.split(',').collect();

    let (_, port) = brokers[0].rsplit_once(':').expect("a port");
    let same = tidelog().args(["dev", "--nodes", "1", "--port-base", port]).output();
    let Output { status, stdout, stderr } = same.expect("it runs");
    let said = String::from_utf8_lossy(&stderr);
    assert_eq!((status.code(), stdout), (Some(1), vec![]), "nobody takes it for ready: {said}");
    assert!(said.contains(&format!("another process listens on port {port}")), "{said}");

    let mut kill_second = |process: &str| {
        kill(process);
        let said = lines.next().expect("what has happened");
        assert!(said.starts_with("node 2 has ended (signal: 9 (SIGKILL)); its log is "), "{said}");
        assert!(said.ends_with("node-2.log; Enter starts it again"), "{said}");
        run_tidelog(&["raft", "status", "-b", brokers[0]]);
        dev.0.stdin.as_ref().expect("a piped input").write_all(b"\n").expect("it listens");
        let said = lines.next().expect("what has happened");
        run_tidelog(&["raft", "status", "-b", brokers[1]]);
        let process = said.strip_prefix("node 2 is ready again (process ");
        process.and_then(|rest| rest.strip_suffix(')')).expect(&said).to_owned()
    };
    let again = kill_second(&second);
    kill_second(&again);
    assert_eq!(dev.terminate(), Some(0));
    assert!(!Path::new(&dir).exists(), "the temporary directory is gone");
}

#[test]
fn without_standard_input_a_node_is_restarted_by_hand_and_keeps_its_data() {
    let above = tempfile::tempdir().expect("a directory");
    let line = ["dev", "--nodes", "2", "--port-base", "0"];
    let mut dev = Running::start(tidelog().args(line).env("TMPDIR", above.path()));
    let out = BufReader::new(dev.0.stdout.take().expect("a piped output"));
    let mut lines = out.lines().map(|line| line.expect("text"));
    let dir = value(&mut lines, "data ", 1);
    kill(&value(&mut lines, "failure ", 3));
    let ended = lines.next().expect("what has happened");
    assert!(ended.ends_with("node-2.log; this starts it again:"), "{ended}");
    let line = format!("exec {}", lines.next().expect("a line to copy"));
    let mut by_hand = Running::start(Command::new("sh").args(["-c", &line]).envs(LONG_TIMEOUTS));
    let mut ready = String::new();
    let out = by_hand.0.stdout.take().expect("a piped output");
    BufReader::new(out).read_line(&mut ready).expect("text");
    assert!(ready.ends_with(" is ready\n"), "{line}: {ready}");
    assert_eq!(dev.terminate(), Some(0));
    assert_eq!(lines.next(), Some(format!("node 2 still runs, so {dir} stays")));
    assert!(Path::new(&dir).join("node-2/identity").exists());
}

#[test]
fn a_node_waiting_for_its_cluster_reports_it_and_stops_on_sigterm() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_reserved, [clients, controller, admin, nobody]) = reserve::<4>();
    let data = dir.path().join("data");
    let mut node = Running::start(tidelog().arg("serve").arg("--data-dir").arg(&data).args([
        "--listen",
        &format!("PLAINTEXT://127.0.0.1:{clients},CONTROLLER://127.0.0.1:{controller}"),
        "--admin",
        &format!("127.0.0.1:{admin}"),
        "--set",
        &format!("cluster.seeds=127.0.0.1:{controller},127.0.0.1:{nobody}"),
    ]));
    let deadline = Instant::now() + TIMEOUT;
    let why = loop {
        let found = page(admin, "/readyz").filter(|page| page.contains("waiting for the cluster"));
        if let Some(found) = found {
            break found;
        }
        assert!(Instant::now() < deadline, "it does not say that it waits");
        thread::sleep(Duration::from_millis(5));
    };
    assert!(why.starts_with("HTTP/1.1 503"), "{why}");
    assert!(page(admin, "/healthz").is_some_and(|page| page.starts_with("HTTP/1.1 200")));
    let signalled_at = Instant::now();
    assert_eq!(node.terminate(), Some(0));
    check_speed("the shutdown", signalled_at.elapsed(), Duration::from_secs(2));
    let left = fs::read_dir(&data).expect("a directory").map(|file| file.expect("one").file_name());
    assert_eq!(left.collect::<Vec<_>>(), ["raft"], "nobody knows its cluster yet");
}

#[test]
fn a_node_of_a_cluster_does_not_start_as_if_it_were_alone() {
    let dir = tempfile::tempdir().expect("a directory");
    let data = dir.path().to_str().expect("a plain path");
    let line = ["dev", "--nodes", "2", "--port-base", "0", "--data-dir", data];
    let mut dev = Running::start(tidelog().args(line));
    let mut out = BufReader::new(dev.0.stdout.take().expect("a piped output"));
    let mut said = String::new();
    out.read_line(&mut said).expect("text");
    assert!(said.starts_with("2 nodes are ready"), "{said}");
    assert_eq!(dev.terminate(), Some(0));
    // Node 2 joined the cluster, so it never makes itself a voter.
    let alone = tidelog()
        .args(["serve", "--node-id", "2", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"])
        .args(["--data-dir", &format!("{data}/node-2")])
        .output()
        .expect("it runs");
    let said = String::from_utf8_lossy(&alone.stderr);
    assert_eq!(alone.status.code(), Some(1), "{said}");
    assert!(said.contains("this node belongs to a cluster with others"), "{said}");
}

/// Simulates a backup whose metadata log is older than the node's acknowledged records. Each
/// partition has one replica: with more, another replica would be elected before one that may lack
/// records.
#[test]
fn a_node_without_its_metadata_gets_it_from_the_others_and_keeps_its_records() {
    let dir = tempfile::tempdir().expect("a directory");
    let data = dir.path().to_str().expect("a plain path");
    let start = || {
        let line = ["dev", "--port-base", "0", "--data-dir", data];
        let mut dev = Running::start(tidelog().args(line));
        let out = BufReader::new(dev.0.stdout.take().expect("a piped output"));
        let mut lines = out.lines().map(|line| line.expect("text"));
        let brokers = lines.find(|line| line.trim_start().starts_with("brokers"));
        let brokers = brokers.expect("where the brokers are");
        (dev, brokers.split_whitespace().nth(1).expect("addresses").to_owned())
    };
    let (mut dev, brokers) = start();
    let line = ["topic", "create", "kept", "--partitions", "3", "--replication-factor", "1"];
    run_tidelog(&[line.as_slice(), &["-b", &brokers]].concat());
    for partition in ["0", "1", "2"] {
        let mut produce = tidelog();
        produce.args(["produce", "kept", "-p", partition, "-b", &brokers]);
        let mut produce = produce.stdin(Stdio::piped()).spawn().expect("it runs");
        writeln!(produce.stdin.take().expect("a piped input"), "in {partition}").expect("read");
        assert!(produce.wait().expect("a child of ours").success());
    }
    assert_eq!(dev.terminate(), Some(0));
    let node = dir.path().join("node-2");
    fs::remove_dir_all(node.join("raft")).expect("its metadata");
    let known = fs::read_to_string(node.join("identity")).expect("text");

    let (mut dev, brokers) = start();
    let line = ["consume", "kept", "--from", "start", "-n", "3", "-b", &brokers];
    let mut read: Vec<String> = run_tidelog(&line).lines().map(str::to_owned).collect();
    read.sort();
    assert_eq!(read, ["in 0", "in 1", "in 2"]);
    assert_eq!(fs::read_to_string(node.join("identity.old")).expect("text"), known);
    assert_eq!(dev.terminate(), Some(0));
}

/// The id, data directory and ports of a local test node.
struct NodeConfig {
    number: usize,
    data: PathBuf,
    clients: u16,
    controller: u16,
    admin: u16,
}

impl NodeConfig {
    /// Starts the node, standalone or with these seeds. It logs to a file next to its data
    /// directory.
    fn start(&self, seeds: Option<&str>) -> Running {
        let NodeConfig { number, data, clients, controller, admin } = self;
        let log = File::options().create(true).append(true).open(data.with_extension("log"));
        let mut command = tidelog();
        command.args(["serve", "--node-id", &number.to_string(), "--data-dir"]).arg(data);
        command.args(["--listen", &format!("PLAINTEXT://127.0.0.1:{clients}")]);
        command.args(["--admin", &format!("127.0.0.1:{admin}")]);
        if let Some(seeds) = seeds {
            command.args(["--listen", &format!("CONTROLLER://127.0.0.1:{controller}")]);
            command.args(["--set", &format!("cluster.seeds={seeds}")]);
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log.expect("a file of ours"));
        Running(command.spawn().expect("it starts"))
    }

    /// Waits until `/readyz` responds with this status and text.
    fn wait_for_readyz(&self, status: &str, text: &str) -> String {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let found = page(self.admin, "/readyz").unwrap_or_default();
            if found.starts_with(&format!("HTTP/1.1 {status}")) && found.contains(text) {
                return found;
            }
            assert!(Instant::now() < deadline, "not {status} with {text:?}: {found}");
            thread::sleep(Duration::from_millis(5));
        }
    }
}

#[test]
fn former_standalone_nodes_are_not_ready_together_until_one_is_wiped_and_joins() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_reserved, ports) = reserve::<6>();
    let nodes = [1, 2].map(|number| {
        let [clients, controller, admin] = [0, 1, 2].map(|port| ports[3 * (number - 1) + port]);
        let data = dir.path().join(format!("node-{number}"));
        NodeConfig { number, data, clients, controller, admin }
    });
    let [one, two] = &nodes;
    for node in &nodes {
        let mut alone = node.start(None);
        node.wait_for_readyz("200", "ready");
        let broker = format!("127.0.0.1:{}", node.clients);
        run_tidelog(&["topic", "create", &format!("of-{}", node.number), "-b", &broker]);
        assert_eq!(alone.terminate(), Some(0));
    }
    let seeds = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.controller));
    let (_first, mut second) =
        (one.start(Some(&seeds.join(","))), two.start(Some(&seeds.join(","))));
    let why = one.wait_for_readyz("503", "belongs to the cluster");
    assert!(why.contains(&seeds[1]) && why.contains(one.data.to_str().expect("text")), "{why}");
    two.wait_for_readyz("503", "belongs to the cluster");
    let broker = format!("127.0.0.1:{}", one.clients);
    assert!(
        run_tidelog(&["topic", "list", "-b", &broker]).contains("of-1"),
        "it serves its clients"
    );
    let status = tidelog().args(["status", "-b", &broker]).output().expect("it runs");
    // Joins wrapped lines.
    let status = String::from_utf8_lossy(&status.stdout).replace("\n         ", " ");
    assert!(status.contains("belongs to the cluster"), "{status}");

    assert_eq!(second.terminate(), Some(0));
    fs::rename(&two.data, dir.path().join("away")).expect("a directory of ours");
    let _second = two.start(Some(&seeds.join(",")));
    nodes.iter().for_each(|node| drop(node.wait_for_readyz("200", "ready")));
    let broker = format!("127.0.0.1:{}", two.clients);
    assert!(
        run_tidelog(&["topic", "list", "-b", &broker]).contains("of-1"),
        "they are one cluster"
    );
    let log = fs::read_to_string(one.data.with_extension("log")).expect("text");
    let errors: Vec<&str> = log.lines().filter(|line| line.contains("ERROR")).collect();
    assert!(errors.len() == 1 && errors[0].contains("belongs to the cluster"), "{errors:?}");
}
