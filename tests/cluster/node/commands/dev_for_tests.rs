//! Tests what an application's tests need of `tidelog dev` and `tidelog serve`.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader, Read as _},
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;
use tidelog_tests::{
    cluster::CLUSTER_TIMEOUT,
    console::column,
    external_programs::{bytes_on_disk, tidelog, wait_until},
    failure_report::show_file_if_failing,
    http,
    producer_load::Load,
    status::run_line,
};

#[test]
fn serve_prints_its_addresses_as_json_once_it_is_ready() {
    let mut serve = Started::new("serve --secure --listen 127.0.0.1:0 --admin 127.0.0.1:0 -o json");
    let admin = serve.text("/admin_url").rsplit(':').next().unwrap().parse().unwrap();
    assert_eq!(http::get(admin, "/readyz").unwrap().0, 200);
    let (servers, config) = (serve.text("/bootstrap_servers"), serve.text("/command_config"));
    let (exit, status) =
        run_line(&format!("tidelog status -b {servers} --command-config {config}"));
    assert_eq!(exit, 0, "{status}");
    let identity = fs::read_to_string(Path::new(serve.text("/data_dir")).join("identity")).unwrap();
    assert!(identity.contains(serve.text("/cluster_id")), "{identity}");
    let listener = json!({
        "name": "SASL_SSL", "security_protocol": "SASL_SSL",
        "advertised": servers, "listening": servers,
    });
    assert_eq!(
        json!(["ready", "problem", "pid", "listeners"].map(|key| &serve.ready[key])),
        json!([true, null, serve.process.id(), [listener]])
    );
    kill_process(Pid::from_child(&serve.process), Signal::TERM).unwrap();
    serve.assert_ends_cleanly();
}

#[test]
fn dev_is_small_has_quick_groups_and_ends_with_its_input() {
    let mut dev = Started::new("dev --nodes 1 --port-base 0 --until-eof -o json");
    let servers = dev.text("/bootstrap_servers");
    let run = |script: &str| {
        let (exit, output) =
            run_line(&format!("set -e; export TIDELOG_BOOTSTRAP_SERVERS={servers}; {script}"));
        assert_eq!(exit, 0, "{output}");
        output
    };
    let delay = run("tidelog config get group.initial.rebalance.delay.ms -o json");
    assert!(delay.contains(r#""value": "0""#), "{delay}");
    run("seq 3 | tidelog produce small --create; tidelog consume small --group g");
    let bytes = bytes_on_disk(Path::new(dev.text("/data_dir")));
    assert!((1..8 << 20).contains(&bytes), "{bytes}");
    // This record is larger than a file of the write-ahead log.
    run("tidelog topic create large -c max.message.bytes=4MiB
         head -c 3M /dev/zero | tidelog produce large --input whole");
    assert_eq!(run("tidelog consume large -F %s | wc -c"), "3145728\n");
    drop(dev.process.stdin.take());
    dev.assert_ends_cleanly();
    assert!(dev.has_left_nothing());
}

#[test]
fn sigkill_leaves_no_node_and_removes_only_a_temporary_directory() {
    for flags in ["--nodes 2", "--nodes 1 --data-dir kept"] {
        let dev = Started::new(&format!("dev {flags} --port-base 0 -o json"));
        let pids = column(&dev.ready["nodes"], "/pid");
        let paused = Pid::from_raw(pids[0].as_i64().unwrap() as i32).unwrap();
        kill_process(paused, Signal::STOP).unwrap();
        kill_process_group(Pid::from_child(&dev.process), Signal::KILL).unwrap();
        // An orphan stays a zombie where the first process collects none.
        let has_ended = |pid: &Value| {
            fs::read_to_string(format!("/proc/{pid}/stat"))
                .ok()
                .is_none_or(|it| it.contains(") Z "))
        };
        wait_until("the nodes and the temporary directory are gone", CLUSTER_TIMEOUT, || {
            pids.iter().all(has_ended) && dev.has_left_nothing()
        });
        let identity = Path::new(dev.text("/data_dir")).join("node-1/identity");
        assert_eq!(identity.exists(), flags.ends_with("kept"));
    }
}

#[test]
fn faults_are_reported_and_lose_no_record() {
    let mut dev = Started::new("dev --port-base 0 --faults 7 --fault-interval 1s -o json");
    let servers = dev.text("/bootstrap_servers").to_owned();
    let mut load = Load::start_with(&servers, "load", &["--rate", "100"]);
    load.wait_for_each(1);
    let before = dev.log().len();
    let ends = ["(SIGKILL) for", "(SIGTERM) for", "(SIGSTOP) for", "resuming", "is ready again"];
    wait_until("each kind of fault has hit the load", CLUSTER_TIMEOUT, || {
        assert_eq!(dev.process.try_wait().unwrap(), None);
        ends.iter().all(|text| dev.log()[before..].contains(text))
    });
    load.wait_for_each(1);
    load.finish_and_verify(&servers);
    let log = dev.log();
    assert!(log.contains("Z fault 1 of seed 7: ") && !log.contains("has ended"), "{log}");
    kill_process(Pid::from_child(&dev.process), Signal::TERM).unwrap();
    dev.assert_ends_cleanly();
    assert!(dev.has_left_nothing());
}

/// A process that has printed its addresses. It has its own folder, `TMPDIR` and process group.
struct Started {
    process: Child,
    output: BufReader<ChildStdout>,
    ready: Value,
    dir: TempDir,
}

impl Started {
    fn new(arguments: &str) -> Started {
        let dir = TempDir::new().expect("a temporary folder");
        fs::create_dir(dir.path().join("tmp")).expect("a folder");
        let mut command = Command::new(tidelog());
        command.args(arguments.split(' ')).current_dir(&dir).env("TMPDIR", dir.path().join("tmp"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let log = File::create(dir.path().join("log")).expect("a file");
        let mut process = command.stderr(log).spawn().expect("it starts");
        let (mut output, mut line) =
            (BufReader::new(process.stdout.take().expect("a piped output")), String::new());
        output.read_line(&mut line).expect("text");
        let mut started = Started { process, output, ready: Value::Null, dir };
        started.ready = serde_json::from_str(&line).expect("a line of JSON");
        started
    }

    fn text(&self, pointer: &str) -> &str {
        self.ready.pointer(pointer).and_then(Value::as_str).expect(pointer)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    fn has_left_nothing(&self) -> bool {
        fs::read_dir(self.dir.path().join("tmp")).expect("a folder").next().is_none()
    }

    /// Waits for a successful exit without any further output.
    fn assert_ends_cleanly(&mut self) {
        wait_until("it ends", CLUSTER_TIMEOUT, || {
            self.process.try_wait().expect("a child of ours").is_some()
        });
        let mut rest = String::new();
        self.output.read_to_string(&mut rest).expect("text");
        assert_eq!((self.process.wait().expect("a child of ours").code(), &*rest), (Some(0), ""));
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        let _ = self.process.kill(); // it has ended, unless the test is failing
        let _ = self.process.wait();
        show_file_if_failing("tidelog dev", &self.dir.path().join("log"));
    }
}
