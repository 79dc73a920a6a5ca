//! Tests clients that use the wrong port, protocol or API version: the node logs one clear line for
//! each case.

use std::{
    io::{self, Read as _, Write as _},
    net::TcpStream,
    time::Duration,
};

use tidelog_tests::node::{Node, Options};

/// A read timeout longer than any response in these tests takes.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The start of a TLS client's first record.
const CLIENT_HELLO: &[u8] = &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3, 7, 7, 7, 7, 7];
/// An ApiVersions v0 request with a null client id.
const API_VERSIONS: &[u8] = &[0, 0, 0, 10, 0, 18, 0, 0, 0, 0, 0, 1, 0xff, 0xff];

/// Sends bytes and reads until the connection ends.
fn send_raw(port: u16, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("an open port");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    stream.write_all(bytes).expect("an open connection");
    let mut response = Vec::new();
    match stream.read_to_end(&mut response) {
        Err(error) if error.kind() != io::ErrorKind::ConnectionReset => panic!("{error}"),
        _ => String::from_utf8(response).expect("text"),
    }
}

/// Returns the node's log lines that contain `text`.
fn lines(node: &Node, text: &str) -> Vec<String> {
    node.log().into_iter().filter(|line| line.contains(text)).collect()
}

#[test]
fn a_browser_at_the_clients_port_learns_where_the_pages_are() {
    let node = Node::start(Options::default());
    for request in ["GET / HTTP/1.1\r\nhost: a\r\n\r\n", "POST /topics HTTP/1.1\r\n\r\n"] {
        let response = send_raw(node.port(), request.as_bytes());
        assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
        assert!(response.contains(&format!(":{} ", node.admin_port())), "{response}");
    }
    let text = "an HTTP request arrived on a Kafka listener";
    node.wait_for_log(text);
    assert_eq!(lines(&node, text).len(), 1, "{}", node.log_text());
}

#[test]
fn a_tls_client_is_logged_at_both_ports() {
    let node = Node::start(Options::default());
    for (port, text) in [
        (node.port(), "this listener does not: set the client's security.protocol to PLAINTEXT"),
        (node.admin_port(), "the admin pages are plain HTTP"),
    ] {
        for _ in 0..3 {
            assert_eq!(send_raw(port, CLIENT_HELLO), "");
        }
        node.wait_for_log(text);
        assert_eq!(lines(&node, text).len(), 1, "{}", node.log_text());
    }
}

#[test]
fn a_kafka_client_at_the_admin_port_is_logged() {
    let node = Node::start(Options::default());
    for _ in 0..3 {
        assert_eq!(send_raw(node.admin_port(), API_VERSIONS), "");
    }
    let text = "a Kafka client connected to the admin port";
    node.wait_for_log(text);
    assert_eq!(lines(&node, text).len(), 1, "{}", node.log_text());
}

/// Encodes just the header of a request, with the client id `old\nclient`.
fn request_header(api_key: u8, version: u8) -> Vec<u8> {
    let name = b"old\nclient";
    let mut frame = vec![0, api_key, 0, version, 0, 0, 0, 1, 0, name.len() as u8];
    frame.extend(name);
    let mut bytes = (frame.len() as u32).to_be_bytes().to_vec();
    bytes.extend(frame);
    bytes
}

#[test]
fn a_client_that_is_too_old_is_logged_once_for_each_api_with_its_client_id() {
    let node = Node::start(Options::default());
    for _ in 0..3 {
        for (api_key, version) in [(2, 0), (1, 2), (1, 3), (3, 77), (72, 0)] {
            assert_eq!(send_raw(node.port(), &request_header(api_key, version)), "");
        }
    }
    let expected = [
        ("too old", r#"api="ListOffsets" version=0 served="1–11""#),
        ("too old", r#"api="Fetch" version=2 served="4–18""#),
        ("too new", r#"api="Metadata" version=77 served="0–13""#),
        ("not supported yet", r#"api="PushTelemetry""#),
    ];
    for (text, details) in expected {
        node.wait_for_log(details);
        let lines = lines(&node, details);
        assert_eq!(lines.len(), 1, "{}", node.log_text());
        assert!(lines[0].contains(text) && lines[0].contains(r#""old\nclient""#), "{}", lines[0]);
    }
}
