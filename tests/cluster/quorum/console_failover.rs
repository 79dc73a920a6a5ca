//! Tests that a tail, a download and a reset in the console outlast their leader and coordinator.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
    time::Instant,
};

use serde_json::Value;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    console::{Console, column},
    groups::group_coordinated_by,
    mirror::Commands,
    node::{Node, Options},
    topics::{NewTopic, wait_until_in_sync},
};

/// The leader and the coordinator, which the test kills. Node 1 serves the console.
const VICTIM: usize = 2;
/// Records of 1 MB. The sockets' buffers hold only a few, so the download waits for its reader.
const LARGE_RECORDS: i64 = 24;

#[test]
fn a_tail_a_download_and_a_reset_continue_on_another_node() {
    let options = Options::default().expect_node_failures().set("console.write", "true");
    let mut cluster = Cluster::start(3, options.set("offsets.topic.num.partitions", "3"));
    let commands = Commands(cluster[1].bootstrap());
    for topic in ["small", "large"] {
        NewTopic::on(topic, &[&[VICTIM, 3, 1]]).create(&cluster[1]);
        wait_until_in_sync(&cluster, topic, 3);
    }
    let group = group_coordinated_by(&mut cluster[1].wire(), VICTIM);
    commands.succeed(&[
        "seq 10 | tidelog produce small",
        &format!("printf '%01000000d\\n' $(seq {LARGE_RECORDS}) | tidelog produce large"),
        &format!("tidelog group reset {group} --create -t small --to 2 --yes"),
    ]);
    wait_until_in_sync(&cluster, "__consumer_offsets", 3);

    let mut tail = stream(&cluster[1], "topics/small/records?tail=1&format=events");
    assert!(tail.any(|line| line.contains("data-state=\"running\"")));
    commands.succeed(&["echo before-the-kill | tidelog produce small"]);
    assert!(tail.any(|line| line.contains("before-the-kill")));
    let records = Vec::from_iter((0..LARGE_RECORDS).map(|offset| format!("0.{offset}")));
    let page = format!("topics/large/records/download?records={}", records.join("_"));
    let mut download = stream(&cluster[1], &page).peekable();
    assert!(download.peek().is_some());
    let console = Console::of(&cluster[1], &[]);
    let reset = format!("groups/{group}/reset");
    let inputs = "topic=small&to=5";
    let (status, preview) = console.post(&reset, inputs);
    assert_eq!(status, 200, "{preview}");

    cluster[VICTIM].kill();

    let confirmed = console.post(&reset, &format!("{inputs}{}&confirm=1", hidden_fields(&preview)));
    assert_eq!(confirmed.0, 303, "{}", confirmed.1);
    let partitions = &console.json(&format!("groups/{group}"))["partitions"];
    assert_eq!(column(partitions, "/committed"), [5]);

    let downloaded = download.map(|line| {
        let record: Value = line.parse().unwrap();
        (record["offset"].as_i64(), record["value"].as_str().map(str::len))
    });
    let expected = (0..LARGE_RECORDS).map(|offset| (Some(offset), Some(1_000_000)));
    assert_eq!(Vec::from_iter(downloaded), Vec::from_iter(expected));

    commands.succeed(&["echo after-the-kill | tidelog produce small"]);
    let shown = tail.find(|line| line.contains("after-the-kill")).expect("the tail goes on");
    assert!(shown.contains("before-the-kill"), "{shown}");
}

/// Returns the lines of a page's body as they arrive. HTTP/1.0 has no chunks.
fn stream(node: &Node, page: &str) -> impl Iterator<Item = String> + use<> {
    let mut socket = TcpStream::connect(("127.0.0.1", node.admin_port())).expect("a running node");
    socket.set_read_timeout(Some(CLUSTER_TIMEOUT)).expect("a socket");
    write!(socket, "GET /console/{page} HTTP/1.0\r\nHost: localhost\r\n\r\n").expect("a node");
    let deadline = Instant::now() + 2 * CLUSTER_TIMEOUT;
    let lines = BufReader::new(socket).lines().map_while(Result::ok);
    let lines = lines.take_while(move |_| Instant::now() < deadline);
    lines.skip_while(|header| !header.is_empty()).skip(1)
}

/// Returns the hidden fields that a browser would submit, each behind an `&`.
fn hidden_fields(page: &str) -> String {
    let mut fields = String::new();
    for input in page.split("<input type=\"hidden\" name=").skip(1) {
        let mut quoted = input.split('"').skip(1).step_by(2);
        fields.extend(["&", quoted.next().expect("a name"), "=", quoted.next().expect("a value")]);
    }
    fields
}
