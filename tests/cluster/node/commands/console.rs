//! Tests the web console's settings, its limits, and paging through records.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
};

use kafka_protocol::messages::ListGroupsRequest;
use serde_json::json;
use tidelog_tests::{
    console::{Console, column},
    external_programs::wait_until,
    http,
    node::{NODE_TIMEOUT, Node, Options},
    status::run_line,
    wire::encode,
};

use crate::commands::everyday_commands::run;

/// Starts a tail of the topic `t`, and returns its further lines unless the node has refused it.
fn open_tail(node: &Node) -> Option<impl Iterator<Item = String>> {
    let mut socket = TcpStream::connect(("127.0.0.1", node.admin_port())).expect("a running node");
    let path = "/console/topics/t/records?tail=1&format=events";
    write!(socket, "GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").expect("a running node");
    let mut lines = BufReader::new(socket).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.starts_with("content-security-policy: default-src 'none'")));
    lines.any(|line| line.contains("data-state=\"running\"")).then_some(lines)
}

#[test]
fn changes_and_records_are_served_only_as_the_settings_allow() {
    let mut node = Node::start(Options::default());
    run(&node, "echo payload | tidelog produce t --create");
    let console = Console::of(&node, &[]);
    let named = Console::of(&node, &["--header", "Host: proxy.example"]);
    let foreign = Console::of(&node, &["--data", "name=t", "--header", "Origin: http://other"]);
    let mut restart_with = |key, value| {
        node.terminate();
        node.change(|options| options.set(key, value));
        node.restart();
    };
    let readable = || {
        let pages = ["?format=json", "?format=events", "/0/0"];
        pages
            .map(|page| console.get(&format!("topics/t/records{page}")))
            .map(|(_, body)| body.contains("payload"))
    };
    for form in [
        "new-topic",
        "topics/t/alter",
        "topics/t/delete",
        "topics/t/produce",
        "groups/g/reset",
        "groups/g/delete",
    ] {
        let (status, body) = console.post(form, "name=t&confirm=1");
        assert!(status == 403 && body.contains("console.write=true"), "{form}: {body}");
    }
    assert_eq!((readable(), named.get("").0), ([true; 3], 403));
    restart_with("console.hosts", "other.example, proxy.example");
    assert_eq!((readable(), named.get("").0), ([false; 3], 200));
    let tip = &console.json("topics/t/records")["error"]["tip"].to_string();
    assert!(tip.contains("console.records.anonymous=true") && !tip.contains("log in"), "{tip}");
    restart_with("console.records.anonymous", "true");
    assert_eq!(readable(), [true; 3]);
    restart_with("console.write", "true");
    assert_eq!(foreign.get("topics/t/delete").0, 403);
    assert_eq!(console.get("topics/t/delete?name=t").0, 200);
    assert_eq!(console.post("topics/t/delete", "name=t").0, 303, "the topic was still there");
    restart_with("console.enable", "false");
    assert_eq!(console.get("").0, 404);
}

#[test]
fn the_pages_of_a_search_have_each_match_once() {
    let mut node = Node::start(Options::default());
    // Each partition has more than one fetch returns.
    run(
        &node,
        "tidelog topic create t -p 5; seq -f '%g:#' 9000 | sed \"s/$/$(printf %0500d 0)/\" | \
         tidelog produce t -K :",
    );
    node.terminate();
    node.restart();
    let console = Console::of(&node, &[]);
    let (mut found, mut cursor) = (Vec::new(), json!(""));
    while let Some(next) = cursor.as_str() {
        let page = console.json(&format!("topics/t/records?search=77&cursor={next}"));
        let keys = column(&page["records"], "/key/text");
        found.extend(keys.iter().map(|key| key.as_str().unwrap().parse::<u32>().unwrap()));
        cursor = page["cursor"].clone();
    }
    found.sort_unstable();
    assert_eq!(found, Vec::from_iter((1..=9000).filter(|key| key.to_string().contains("77"))));
    for (from, first) in [("7", json!(7)), ("-1h", json!(0)), ("2999-01-01", json!(null))] {
        let page = console.json(&format!("topics/t/records?partition=1&from={from}"));
        assert_eq!((&page["state"], &page["records"][0]["offset"]), (&json!("finished"), &first));
    }
}

#[test]
fn older_records_are_found_across_the_gaps_of_compaction() {
    let node = Node::start(Options::default().set("log.cleaner.backoff.ms", "100"));
    run(
        &node,
        "tidelog topic create t -c cleanup.policy=compact -c segment.ms=1 -c \
         min.cleanable.dirty.ratio=0",
    );
    run(&node, "{ seq -f %g:kept 70; seq -f same:%g 500; } | tidelog produce t -K :");
    let console = Console::of(&node, &[]);
    wait_until("the topic is compacted", NODE_TIMEOUT, || {
        run(&node, "echo same:last | tidelog produce t -K :");
        console.get("topics/t/records/0/70").0 == 404
    });
    let (mut offsets, mut cursor) = (Vec::new(), json!("0.500"));
    for expected in [50, 20] {
        let page = console.json(&format!("topics/t/records?cursor={}", cursor.as_str().unwrap()));
        assert_eq!(column(&page["records"], "").len(), expected);
        offsets.extend(column(&page["records"], "/offset"));
        cursor = page["cursor"].clone();
    }
    assert_eq!((json!(offsets), cursor), ((0..70).rev().collect(), json!(null)));
}

#[test]
fn invalid_input_is_named_and_changes_nothing() {
    let node = Node::start(Options::default().set("console.write", "true"));
    run(&node, "tidelog topic create t -p 1; tidelog group reset g --create -t t --to end --yes");
    let console = Console::of(&node, &[]);
    for (page, form, expected) in [
        ("new-topic", "name=u&partition=4", "partition is not a field"),
        ("new-topic", "name=u&replicas=0", "at least 1"),
        ("topics/t/produce", "value=%ff", "expected UTF-8"),
        ("topics/t/produce", "headers=a%3D1%0Ab", "Headers, line 2"),
        ("topics/t/alter", "partitions=5&confirm=no", "nothing has changed yet"),
        ("groups/g/delete", "confirm=no", "send confirm=1 to delete this group"),
        ("groups/t/delete", "confirm=1", "no group t"),
        ("groups/g/reset", "topic=t&offsets=0.9&confirm=1", "t-0 ends at offset 0"),
        ("groups/g/reset", "topic=t&to=-18446744073709551615s+1000ms", "expected start, end"),
    ] {
        let (_, body) = console.post(page, form);
        assert!(body.contains(expected), "{form}: {body}");
    }
    assert_eq!(column(&console.json("topics")["topics"], "/partitions"), [1]);
    let partition = &console.json("groups/g")["partitions"][0];
    assert_eq!([&partition["committed"], &partition["end"]], [0, 0]);
}

#[test]
fn a_search_stops_at_its_limits_and_says_so() {
    let node = Node::start(Options::default());
    let produce = |megabytes, topic| {
        format!(
            "head -c {megabytes}M /dev/zero | tidelog produce {topic} --create --input whole -z \
             zstd"
        )
    };
    run(&node, &[produce(17, "large"), produce(15, "many")].join("; "));
    let mut wire = node.wire();
    let mut batch = wire.fetch("many", 0, 1).unwrap().records.to_vec();
    // Without a producer id, epoch and sequence, the copies are no duplicates.
    batch[43..57].fill(0xff);
    tidelog_tests::batch::update_crc(&mut batch);
    (0..80).for_each(|_| assert_eq!(wire.produce("many", batch.clone().into()).unwrap().0, 0));

    let console = Console::of(&node, &[]);
    let large = console.json("topics/large/records");
    assert!(large["notes"].to_string().contains("was not read from offset 0"), "{large}");
    let many = console.json("topics/many/records?search=x");
    let is_at_byte_limit = many["state"] == "byte_limit" && many["cursor"] == "0.69";
    assert!(is_at_byte_limit || many["state"] == "time_limit", "{many}");
    let value = &console.json("topics/many/records/0/0")["records"][0]["value"];
    assert_eq!((&value["bytes"], &value["truncated"]), (&json!(15 << 20), &json!(true)));
}

#[test]
fn tails_are_limited_and_end_with_their_connections() {
    let node = Node::start(Options::default());
    run(&node, "tidelog topic create t");
    let mut tails = Vec::from_iter(std::iter::from_fn(|| open_tail(&node)).take(9));
    let console = Console::of(&node, &[]);
    assert_eq!((tails.len(), console.get("topics/t/records").0), (8, 429));
    assert_eq!(
        (console.get("topics").0, http::get(node.admin_port(), "/readyz").unwrap().0),
        (200, 200)
    );
    tails.pop();
    wait_until("the tail has ended", NODE_TIMEOUT, || console.get("topics/t/records").0 == 200);
}

#[test]
fn a_tail_and_its_cursor_cover_partitions_that_are_added_later() {
    let node = Node::start(Options::default());
    run(&node, "tidelog topic create t -p 1");
    let mut tail = open_tail(&node).unwrap();
    run(&node, "tidelog topic alter t -p 2 --yes; echo payload | tidelog produce t -p 1");
    assert!(tail.any(|line| line.contains("payload")));
    let continued = Console::of(&node, &[]).json("topics/t/records?tail=1&cursor=0.0");
    assert_eq!(column(&continued["records"], "/value/text"), ["payload"]);
}

#[test]
fn a_client_is_listed_while_it_is_connected_and_only_with_a_valid_id() {
    let node = Node::start(Options::default());
    let console = Console::of(&node, &[]);
    let connections = || column(&console.json("cluster/clients")["clients"], "/connections");
    let mut wires = [node.wire(), node.wire(), node.wire()];
    let mut request = encode(&ListGroupsRequest::default(), 0, 1);
    for (wire, last_byte_of_id) in wires.iter_mut().zip([b'a', b'a', 0xff]) {
        *request.last_mut().unwrap() = last_byte_of_id;
        wire.send_frame(&request).unwrap();
        assert_eq!(wire.receive_frame().is_ok(), last_byte_of_id.is_ascii());
    }
    assert_eq!(connections(), [2]);
    drop(wires);
    wait_until("no client is listed", NODE_TIMEOUT, || connections().is_empty());
}

#[test]
fn the_produce_form_obeys_the_quota() {
    let node = Node::start(Options::default().set("console.write", "true"));
    run(&node, "tidelog topic create t -p 1; tidelog quota set --user ANONYMOUS --produce 1KiB");
    let (console, form) = (Console::of(&node, &[]), format!("value={}", "x".repeat(100_000)));
    assert_eq!(console.post("topics/t/produce", &form).0, 303);
    let (status, page) = console.post("topics/t/produce", "value=x");
    assert_eq!((status, page.contains("exceeded your quota")), (503, true));
    assert_eq!(column(&console.json("topics/t/records")["records"], "/offset"), [0]);
}

#[test]
fn the_lag_in_some_partitions_is_not_shown_as_the_total() {
    let node = Node::start(Options::default());
    run(
        &node,
        "tidelog topic create t -p 2; seq 3 | tidelog produce t -p 0
         tidelog group reset partial --create -t t -p 0 --to start --yes
         seq 4 | tidelog produce t -p 1
         tidelog group reset whole --create -t t --to start --yes
         tidelog topic alter t -p 3 --yes",
    );
    let console = Console::of(&node, &[]);
    let measured = || column(&console.json("groups")["groups"], "/lag");
    wait_until("the lags are measured", NODE_TIMEOUT, || measured().contains(&json!(7)));
    let printed = ["list", "describe partial whole"].map(|verb| {
        let line = format!("tidelog group {verb} --output json -b {}", node.bootstrap());
        let groups = serde_json::from_str(&run_line(&line).1).unwrap();
        assert_eq!(json!(column(&groups, "/lag_at_least")), json!([3, 7]), "{verb}");
        column(&groups, "/lag")
    });
    assert_eq!(json!([measured(), printed]), json!([[null, 7], [[null, 7], [null, 7]]]));
    assert!(console.get("groups/partial").1.contains("≥\u{a0}3<"));
}

#[test]
fn the_overview_shows_the_age_of_the_last_restore_point_while_backups_are_on() {
    let node = Node::start(Options::default());
    let console = Console::of(&node, &[]);
    assert!(!console.get("").1.contains("restore point"));
    run(&node, "tidelog config set backup.enable=true --yes; tidelog backup create");
    wait_until("the page has the age", NODE_TIMEOUT, || {
        console.get("").1.contains("last complete restore point")
    });
}

#[test]
fn a_read_only_console_offers_no_change() {
    let node = Node::start(Options::default());
    run(&node, "echo 1 | tidelog produce t --create; tidelog consume t --group g");
    let console = Console::of(&node, &[]);
    for page in ["", "topics", "topics/t", "topics/t/settings", "topics/t/records", "groups/g"] {
        let (status, body) = console.get(page);
        assert!(status == 200 && body.contains(">read-only<"), "{page}: {body}");
        for form in ["new-topic", "alter", "delete", "produce", "reset"] {
            assert!(!body.contains(&format!("/{form}\"")), "{page} links to {form}");
        }
    }
}
