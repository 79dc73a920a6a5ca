//! Tests the `tidelog` CLI against a real node: producing, consuming and error messages.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    process::{Child, Command, Output, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{SystemTime, UNIX_EPOCH},
};

use kafka_protocol::messages::{
    DeleteRecordsRequest,
    delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic},
};
use rustix::process::{Pid, Signal, kill_process};
use tidelog_tests::{
    external_programs::{PROGRAM_TIMEOUT, finish, tidelog, wait_until},
    groups::{await_coordinator, join_alone},
    node::{Node, Options},
    ports,
    status::unwrapped,
    wire::topic_name,
};

const DAY_MS: u64 = 86_400_000;

/// A command's stdout, stderr and exit code.
type CliOutput = (String, String, Option<i32>);

fn command(node: &Node, line: &[&str]) -> Command {
    let mut command = Command::new(tidelog());
    command.args(line).env("TIDELOG_BOOTSTRAP_SERVERS", node.bootstrap());
    command
}

fn run_cli(node: &Node, line: &[&str], input: &str) -> CliOutput {
    let Output { status, stdout, stderr } = finish(command(node, line), input);
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (text(stdout), text(stderr), status.code())
}

/// Runs a command that must succeed, and returns its stdout.
fn succeeds(node: &Node, line: &[&str], input: &str) -> String {
    let (printed, stderr, code) = run_cli(node, line, input);
    assert_eq!(code, Some(0), "{line:?}: {printed}{stderr}");
    printed
}

/// Runs a command that must fail with this exit code, and returns its stderr.
fn fails(node: &Node, code: i32, line: &[&str], input: &str) -> String {
    let (printed, stderr, ended) = run_cli(node, line, input);
    assert_eq!(ended, Some(code), "{line:?}: {printed}{stderr}");
    stderr
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock that was set");
    u64::try_from(since.as_millis()).expect("this age")
}

#[test]
fn a_file_of_lines_comes_back_as_it_was() {
    let node = Node::start(Options::default());
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("lines.txt");
    let file = file.to_str().expect("a plain path");
    succeeds(&node, &["topic", "create", "lines", "--partitions", "3"], "");
    let mut all = String::new();
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
        let lines = format!("first of {codec}\n\n  spaced \nümläut\n{}\n", codec.repeat(50_000));
        fs::write(file, lines.trim_end()).expect("a file");
        let output = succeeds(&node, &["produce", "lines", file, "--compression", codec], "");
        assert!(output.starts_with("5 records are in lines: partition "), "{output}");
        all += &lines;
    }
    assert_eq!(succeeds(&node, &["consume", "lines"], ""), all);
    let empty = succeeds(&node, &["produce", "lines"], "");
    assert_eq!(empty, "nothing was written to lines\n");
    succeeds(&node, &["produce", "lines"], "windows\r\nlast");
    assert_eq!(
        succeeds(&node, &["consume", "lines", "--from", "-2"], "").matches("last").count(),
        1
    );
    assert!(succeeds(&node, &["consume", "lines"], "").ends_with("\nwindows\nlast\n"));
}

#[test]
fn many_lines_keep_their_order_over_all_partitions() {
    let node = Node::start(Options::default());
    succeeds(&node, &["topic", "create", "many", "-p", "4"], "");
    let lines: String = (0..300_000).map(|line| format!("line {line:020}\n")).collect();
    let output = succeeds(&node, &["produce", "many", "-o", "json"], &lines);
    assert!(output.contains("\"records\": 300000"), "{output}");
    assert!(output.matches("\"partition\"").count() > 1, "one partition has all: {output}");
    assert!(succeeds(&node, &["consume", "many"], "") == lines, "another order, or other lines");
}

#[test]
fn keys_headers_nulls_and_bytes_survive_a_copy_as_json() {
    let node = Node::start(Options::default());
    let keyed = ["produce", "a", "--create", "-K", ":", "-H", "from=test", "--null", "NULL"];
    succeeds(&node, &keyed, "k:v:w\nk:NULL\n:\n");
    let format = ["--format", "%k|%s|%h|%o\\n", "--null", "-"];
    let shown = succeeds(&node, &[&["consume", "a"][..], &format].concat(), "");
    assert_eq!(shown, "k|v:w|from=test|0\nk|-|from=test|1\n||from=test|2\n");
    succeeds(&node, &["produce", "a", "--input", "json"], "{\"value_base64\":\"/wAK\"}\n");
    let copy = succeeds(&node, &["consume", "a", "-o", "json"], "");
    succeeds(&node, &["produce", "b", "--create", "--input", "json"], &copy);
    let again = succeeds(&node, &["consume", "b", "-o", "json"], "");
    assert_eq!(again, copy.replace("\"topic\":\"a\"", "\"topic\":\"b\""));
    let stderr_text = fails(&node, 2, &["produce", "a", "-K", ":"], "k:v\nno key\nk:v\n");
    assert!(stderr_text.contains("line 2: the key separator \":\" is missing"), "{stderr_text}");
    assert!(stderr_text.contains("line 1 is in the topic; no other line is"), "{stderr_text}");
    assert_eq!(succeeds(&node, &["consume", "a", "--from", "4"], ""), "v\n");
}

#[test]
fn a_line_that_is_too_long_ends_it_and_every_line_is_accounted_for() {
    let node = Node::start(Options::default());
    succeeds(&node, &["topic", "create", "short", "-c", "max.message.bytes=2000"], "");
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("f");
    let long = "x".repeat(3000);
    // These lines are too large for one batch, so the CLI splits them into halves.
    let before: String = (1..=500).map(|line| format!("line {line}\n")).collect();
    fs::write(&file, format!("{before}{long}\nafter\n")).expect("a file");
    let file = file.to_str().expect("a plain path");
    let stderr_text = fails(&node, 1, &["produce", "short", file], "");
    assert!(stderr_text.contains("line 501: "), "{stderr_text}");
    assert!(stderr_text.contains("MESSAGE_TOO_LARGE"), "{stderr_text}");
    assert!(
        stderr_text.contains("lines 1 to 500 are in the topic; no other line is"),
        "{stderr_text}"
    );
    assert!(stderr_text.contains(&format!("tail -n +501 {file}")), "{stderr_text}");
    assert_eq!(succeeds(&node, &["consume", "short"], ""), before);
}

#[test]
fn batches_in_flight_keep_their_order_up_to_a_line_that_no_request_can_hold() {
    let node = Node::start(Options::default().set("socket.request.max.bytes", "2097152"));
    succeeds(&node, &["topic", "create", "t", "--partitions", "3"], "");
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("f");
    let before: String = (1..=8000).map(|line| format!("{line:01000}\n")).collect();
    fs::write(&file, format!("{before}{}\nafter\n", "x".repeat(3 << 20))).expect("a file");
    let stderr_text = fails(&node, 1, &["produce", "t", file.to_str().expect("a plain path")], "");
    assert!(stderr_text.contains("line 8001: the record is too large"), "{stderr_text}");
    assert!(stderr_text.contains("lines 1 to 8000 are in the topic; no other"), "{stderr_text}");
    assert!(succeeds(&node, &["consume", "t"], "") == before, "the lines differ");
}

#[test]
fn no_partition_gets_a_line_after_one_that_is_too_long() {
    let node = Node::start(Options::default());
    succeeds(&node, &["topic", "create", "t", "--partitions", "8"], "");
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("f");
    let lines: String = (1..=100).map(|key| format!("{key}:value\n")).collect();
    fs::write(&file, format!("{lines}long:{}\n{lines}", "x".repeat(1_100_000))).expect("a file");
    let produce = ["produce", "t", "-K", ":", file.to_str().expect("a plain path")];
    let stderr_text = fails(&node, 1, &produce, "");
    assert!(stderr_text.contains("line 101: the record is too large"), "{stderr_text}");
    assert!(stderr_text.contains("lines 1 to 100 are in the topic; no other"), "{stderr_text}");
    assert_eq!(succeeds(&node, &["consume", "t"], "").lines().count(), 100);
}

#[test]
fn every_line_is_produced_once_although_the_node_is_killed() {
    let mut node = Node::start(Options::default().expect_torn_tails());
    succeeds(&node, &["topic", "create", "once", "-p", "2"], "");
    let mut producing = command(&node, &["produce", "once", "--timeout", "60s"]);
    producing.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut producing = producing.spawn().expect("it starts");
    let mut input = producing.stdin.take().expect("a pipe");
    let mut lines = String::new();
    for life in 0..4 {
        for line in 0..20_000 {
            let line = format!("life {life}, line {line:060}\n");
            input.write_all(line.as_bytes()).expect("it reads on");
            lines += &line;
        }
        if life < 3 {
            node.kill();
            node.restart();
        }
    }
    drop(input);
    let ended = producing.wait_with_output().expect("a child of ours");
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
    assert!(succeeds(&node, &["consume", "once"], "") == lines, "a line is missing or comes twice");
}

#[test]
fn no_line_is_doubled_if_the_node_is_killed_while_more_than_five_batches_are_queued() {
    const REQUESTS: &str = "tidelog_requests_total{api=\"Produce\"}";
    let mut node = Node::start(Options::default().expect_torn_tails());
    succeeds(&node, &["topic", "create", "once", "-p", "1"], "");
    let mut producing = command(&node, &["produce", "once", "--timeout", "60s"]);
    producing.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut producing = producing.spawn().expect("it starts");
    let mut input = producing.stdin.take().expect("a pipe");
    let mut lines = String::new();
    for (life, requests) in [(0, 9.0), (1, 15.0), (2, 21.0)] {
        let mut new_lines = String::new();
        for line in 0..2_500 {
            new_lines += &format!("life {life}, line {line:010000}\n");
        }
        thread::scope(|scope| {
            scope.spawn(|| input.write_all(new_lines.as_bytes()).expect("it reads on"));
            wait_until("more produce requests", PROGRAM_TIMEOUT, || {
                node.metric(REQUESTS).is_ok_and(|count| count >= requests)
            });
            node.kill();
            node.restart();
        });
        lines += &new_lines;
    }
    drop(input);
    let ended = producing.wait_with_output().expect("a child of ours");
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
    assert!(succeeds(&node, &["consume", "once"], "") == lines, "a line is missing or comes twice");
}

#[test]
fn a_groups_lag_is_found_and_reset_to_a_time_of_yesterday() {
    let node = Node::start(Options::default().set("group.initial.rebalance.delay.ms", "0"));
    let yesterday = now_ms() - DAY_MS;
    let old = (0..4).map(|n| format!("{{\"value\":\"{n}\",\"timestamp\":{}}}\n", yesterday + n));
    let old: String = old.collect();
    succeeds(&node, &["produce", "orders", "--create", "--input", "json"], &old);
    succeeds(&node, &["produce", "orders"], "4\n5\n");
    let read = succeeds(&node, &["consume", "orders", "--group", "billing", "-n", "5"], "");
    assert_eq!(read, "0\n1\n2\n3\n4\n");
    let listed = succeeds(&node, &["group", "list"], "");
    assert!(listed.contains("billing") && listed.trim_end().ends_with(" 1"), "{listed}");
    let described = succeeds(&node, &["group", "describe", "billing"], "");
    assert!(described.starts_with("billing: 1 record behind, 0 members, empty\n"), "{described}");

    let to = format!("@{}", yesterday + 2);
    let reset = ["group", "reset", "billing", "--topic", "orders", "--to", &to];
    let (preview, stderr, code) = run_cli(&node, &reset, "");
    assert!(preview.contains("5   2  3 records read again"), "{preview}");
    assert!(stderr.contains("nothing is changed") && stderr.contains("--yes"), "{stderr}");
    assert_eq!(code, Some(2));
    assert!(succeeds(&node, &["group", "describe", "billing"], "").contains("1 record behind"));
    succeeds(&node, &[&reset[..], &["--yes"]].concat(), "");
    let lag = succeeds(&node, &["group", "describe", "billing", "-o", "json"], "");
    assert!(lag.contains("\"lag\": 4"), "{lag}");
    assert_eq!(succeeds(&node, &["consume", "orders", "--group", "billing"], ""), "2\n3\n4\n5\n");

    let mut member = node.wire();
    join_alone(&mut member, "billing", "orders");
    let delete = ["group", "delete", "billing", "--yes"];
    for stderr_text in [&[&reset[..], &["--yes"]].concat()[..], &delete] {
        let output = fails(&node, 1, stderr_text, "");
        assert!(
            output.contains("group billing has 1 member: ") && output.contains("127.0.0.1"),
            "{output}"
        );
    }
    let unknown = fails(&node, 3, &["group", "describe", "biling"], "");
    assert!(unknown.contains("there is no group biling"), "{unknown}");
    assert!(unknown.contains("did you mean billing?"), "{unknown}");
}

#[test]
fn a_lag_is_unknown_before_the_first_commit_and_leaves_deleted_records_out() {
    let node = Node::start(Options::default().set("group.initial.rebalance.delay.ms", "0"));
    let lines: String = (0..100).map(|n| format!("{n}\n")).collect();
    succeeds(&node, &["produce", "t", "--create"], &lines);
    let mut wire = node.wire();
    await_coordinator(&mut wire, "t");
    join_alone(&mut wire, "silent", "t");
    let described = succeeds(&node, &["group", "describe", "silent"], "");
    let expected =
        "silent: lag unknown, 1 member, stable\nnothing committed yet in 1 partition: t-0\n";
    assert!(described.starts_with(expected), "{described}");

    succeeds(&node, &["consume", "t", "--group", "reader", "-n", "10"], "");
    let partition = DeleteRecordsPartition::default().with_offset(60);
    let topic =
        DeleteRecordsTopic::default().with_name(topic_name("t")).with_partitions(vec![partition]);
    let delete = DeleteRecordsRequest::default().with_topics(vec![topic]).with_timeout_ms(30_000);
    let deleted = wire.call(&delete, 2).expect("a response");
    assert_eq!(deleted.topics[0].partitions[0].low_watermark, 60);
    let described = succeeds(&node, &["group", "describe", "reader"], "");
    assert!(described.starts_with("reader: 40 records behind, 0 members, empty\n"), "{described}");

    let lag_of = |listed: &str, group: &str| {
        let line = listed.lines().find(|line| line.starts_with(group));
        line.and_then(|line| line.split_whitespace().last()).map(str::to_owned)
    };
    let (listed, status) =
        (succeeds(&node, &["group", "list"], ""), succeeds(&node, &["status"], ""));
    for output in [&listed, &status] {
        let lags = ["reader", "silent"].map(|group| lag_of(output, group));
        assert_eq!(lags, ["40", "-"].map(|lag| Some(lag.to_owned())), "{output}");
    }
    // The third group was created by `await_coordinator`.
    assert!(status.contains("groups   2 of 3 behind, 1 unknown\n"), "{status}");
    let rest = succeeds(&node, &["consume", "t", "--group", "reader"], "");
    assert_eq!(rest.lines().count(), 40, "{rest}");
}

/// This happens when a broker dies and an operator starts a fresh one in its place.
#[test]
fn a_status_names_a_server_that_belongs_to_another_cluster() {
    let [node, other] = [Node::start(Options::default()), Node::start(Options::default())];
    let both = format!("{},{}", node.bootstrap(), other.bootstrap());
    let (status, _, code) = run_cli(&node, &["status", "-b", &both], "");
    let status = unwrapped(&status);
    assert_eq!(code, Some(5), "{status}");
    let warning = status.lines().find(|line| line.contains(" belongs to another cluster ("));
    let names_both =
        |warning: &str| [&node, &other].iter().all(|it| warning.contains(&it.bootstrap()));
    assert!(warning.is_some_and(names_both) && status.contains("1 of 1 responding"), "{status}");
}

#[test]
fn a_status_says_what_to_do_where_a_cluster_has_not_formed() {
    let [own, second, third] = [(); 3].map(|()| format!("127.0.0.1:{}", ports::free()));
    let options = Options::default()
        .listen(&format!("CONTROLLER://{own}"))
        .set("cluster.seeds", &format!("{own},{second},{third}"));
    let dir = tempfile::tempdir().expect("a folder");
    let mut node = Node::at(dir.path().join("data"), options);
    node.spawn();
    node.wait_for_log("waiting for the seeds");
    let admin = format!("127.0.0.1:{}", node.admin_port());
    let both = format!("{},127.0.0.1:{}", node.bootstrap(), ports::free());
    for (more, expected) in [
        (&[][..], "once all nodes in cluster.seeds run: start the others"),
        (&["-b", &both], "once all nodes in cluster.seeds run: start the others"),
        (&["--admin", &admin], "tip: start the other nodes in cluster.seeds"),
    ] {
        let output = fails(&node, 4, &[&["status", "--timeout", "1s"], more].concat(), "");
        assert!(output.contains(expected), "{more:?}: {output}");
    }
}

#[test]
fn topics_are_created_described_and_deleted() {
    let node = Node::start(Options::default());
    let (_, stderr, _) = run_cli(&node, &["topic", "list"], "");
    assert!(stderr.contains("no topic yet"), "{stderr}");
    let create = ["topic", "create", "a", "b", "-p", "2", "-c", "retention.ms=5000000"];
    let made = succeeds(&node, &create, "");
    assert_eq!(made, "created topic a with 2 partitions\ncreated topic b with 2 partitions\n");
    assert!(fails(&node, 1, &create, "").contains("TOPIC_ALREADY_EXISTS"));
    let again = succeeds(&node, &[&create[..], &["--if-not-exists"]].concat(), "");
    assert!(again.starts_with("found existing topic a with 2 partitions\n"), "{again}");
    let listed = succeeds(&node, &["topic", "list"], "");
    assert_eq!(
        listed,
        "TOPIC  PARTITIONS  REPLICAS  SIZE\na               2         1   0 B\n\
         b               2         1   0 B\n"
    );
    succeeds(&node, &["produce", "a", "-p", "1"], "x\ny\n");
    let described = succeeds(&node, &["topic", "describe", "a"], "");
    assert!(described.starts_with("a: 2 partitions, 77 B, retention.ms=5000000\n"), "{described}");
    let last = described.lines().last().expect("a partition").split_whitespace();
    assert_eq!(last.collect::<Vec<_>>(), ["1", "1", "1", "1", "0", "2", "77", "B"], "{described}");
    assert!(fails(&node, 2, &["topic", "delete", "a"], "").contains("nothing is deleted"));
    assert_eq!(succeeds(&node, &["topic", "delete", "a", "--yes"], ""), "deleted topic a\n");
    let unknown = fails(&node, 3, &["consume", "bb"], "");
    assert!(unknown.contains("there is no topic bb"), "{unknown}");
    let stderr_text = fails(&node, 1, &["topic", "create", "c", "-c", "retention.mss=1"], "");
    assert!(stderr_text.contains("retention.mss"), "the broker's own words: {stderr_text}");
    let made = succeeds(&node, &["topic", "create", "d", "-p", "2", "-r", "1"], "");
    assert_eq!(made, "created topic d with 2 partitions and 1 replica\n");
}

#[test]
fn consume_with_follow_prints_new_records_until_ctrl_c() {
    let node = Node::start(Options::default());
    succeeds(&node, &["topic", "create", "news", "-p", "3"], "");
    succeeds(&node, &["produce", "news"], "old\n");
    let mut following = command(&node, &["consume", "news", "--from", "end", "--follow"]);
    following.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut following = following.spawn().expect("it starts");
    let mut output = BufReader::new(following.stdout.take().expect("a pipe"));
    let mut line = String::new();
    // The consumer misses records produced before it starts following, so keep producing until it
    // prints one.
    let seen = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !seen.load(Ordering::SeqCst) {
                succeeds(&node, &["produce", "news"], "new\n");
            }
        });
        output.read_line(&mut line).expect("a pipe");
        seen.store(true, Ordering::SeqCst);
    });
    assert_eq!(line, "new\n");
    interrupt(&following);
    output.read_to_string(&mut line).expect("a pipe");
    let ended = following.wait_with_output().expect("a child of ours");
    assert_eq!((ended.status.code(), ended.stderr.len()), (Some(0), 0), "{ended:?}");
}

#[test]
fn consume_with_follow_continues_after_a_broker_restart() {
    let mut node = Node::start(Options::default().expect_torn_tails());
    succeeds(&node, &["produce", "news", "--create"], "before\n");
    let mut following = command(&node, &["consume", "news", "--follow"]);
    let mut following = following.stdout(Stdio::piped()).spawn().expect("it starts");
    let mut lines = BufReader::new(following.stdout.take().expect("a pipe")).lines();
    let mut next = || lines.next().expect("another line").expect("a pipe");
    assert_eq!(next(), "before");
    node.kill();
    node.restart();
    succeeds(&node, &["produce", "news"], "after\n");
    assert_eq!(next(), "after");
    interrupt(&following);
    assert!(following.wait().expect("a child of ours").success());
}

fn interrupt(child: &Child) {
    kill_process(Pid::from_child(child), Signal::INT).expect("a child of ours");
}

#[test]
fn consume_exits_quietly_when_its_output_pipe_is_closed() {
    let node = Node::start(Options::default());
    let lines: String = (0..100_000).map(|line| format!("{line}\n")).collect();
    succeeds(&node, &["produce", "long", "--create"], &lines);
    let mut consuming = command(&node, &["consume", "long"]);
    let mut consuming =
        consuming.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it starts");
    let mut output = BufReader::new(consuming.stdout.take().expect("a pipe"));
    output.read_line(&mut String::new()).expect("a pipe");
    drop(output);
    let ended = consuming.wait_with_output().expect("a child of ours");
    assert_eq!((ended.status.code(), ended.stderr.len()), (Some(0), 0), "{ended:?}");
}

#[test]
fn an_unreachable_server_is_reported_with_advice() {
    let node = Node::start(
        Options::default()
            .set("advertised.listeners", "PLAINTEXT://no-such-host.invalid:9092")
            .expect_log("admin port"),
    );
    let (admin, free) = (format!("127.0.0.1:{}", node.admin_port()), ports::free());
    let nobody = format!("127.0.0.1:{free}");
    for (server, code, expected) in [
        (nobody.as_str(), 4, "nothing listens there"),
        ("no-such-host.invalid:9092", 4, "cannot resolve the host name"),
        ("localhost", 2, "expected HOST:PORT"),
        (&admin, 4, "Tidelog's admin port"),
    ] {
        let output = fails(&node, code, &["topic", "list", "-b", server], "");
        assert!(output.contains(server) && output.contains(expected), "{server}: {output}");
    }
    let misled = fails(&node, 4, &["produce", "t", "--create", "--timeout", "3s"], "a\n");
    let expected =
        "tells its clients to connect to no-such-host.invalid:9092, but this machine cannot";
    assert!(misled.contains(expected) && misled.contains("--advertise"), "{misled}");
}

#[test]
fn a_status_says_whether_all_is_well_and_who_lags() {
    let node = Node::start(Options::default());
    succeeds(&node, &["produce", "t", "--create"], "a\nb\nc\n");
    succeeds(&node, &["consume", "t", "--group", "late", "-n", "1"], "");
    let status = succeeds(&node, &["status"], "");
    assert!(status.starts_with(&format!("{} is healthy\n", node.bootstrap())), "{status}");
    for line in
        ["nodes    1 of 1 responding", " free  ", "groups   1 of 1 behind", "late   Empty    2"]
    {
        assert!(status.contains(line), "no {line:?}: {status}");
    }
    let nobody = format!("127.0.0.1:{}", ports::free());
    let (status, _, code) = run_cli(&node, &["status", "--admin", &nobody, "-o", "json"], "");
    assert_eq!(code, Some(5), "{status}");
    assert!(status.contains("\"well\": false") && status.contains("does not respond"), "{status}");
}
