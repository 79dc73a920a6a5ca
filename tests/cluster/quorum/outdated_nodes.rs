//! Tests how nodes treat one of 0.5.0. A stand-in makes its handshakes, and `scripts/test --full
//! upgrades` uses the real binary.

use std::{
    fs,
    io::{self, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    thread,
    time::SystemTime,
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use tidelog_tests::{
    cluster::Cluster,
    external_programs::{files_below, root, unpack},
    node::{NODE_TIMEOUT, Node, Options},
    ports,
    status::wait_for_findings,
};

const REFUSAL: &str = "runs Tidelog 0.5.0 or earlier";
const WAYS_OUT: [&str; 2] = ["roll all nodes through 0.6.0", "stop all nodes once"];
const HELLO: u8 = 1;
const WELCOME: u8 = 2;

#[test]
fn a_node_exits_beside_a_running_outdated_cluster_and_leaves_its_directory_unchanged() {
    let unpacked = tempfile::tempdir().unwrap();
    unpack(&root().join("tests/formats/ca2bf81/cluster/killed.tar.zst"), unpacked.path());
    let [own, other] = [(); 2].map(|()| format!("127.0.0.1:{}", ports::free()));
    let options = Options::default().listen(&format!("CONTROLLER://{own}")).expect_log(REFUSAL);
    let options = options.set("node.id", "1").set("cluster.seeds", &format!("{own},{other}"));
    let mut member = Node::at(unpacked.path().join("node1"), options.clone());
    OutdatedNode::beside(&member, other).serve();
    let before = contents(member.dir());
    assert_is_refused(&mut member);
    assert!(contents(member.dir()) == before, "the directory has changed");
    // A node without data creates none.
    let mut empty = Node::at(unpacked.path().join("empty"), options);
    assert_is_refused(&mut empty);
    assert_eq!(files_below(empty.dir()), Vec::<PathBuf>::new());
}

#[test]
fn a_running_cluster_refuses_an_outdated_node_and_its_members_still_restart() {
    let options = Options::default().expect_node_failures().expect_log(REFUSAL);
    let mut cluster = Cluster::start(3, options);
    assert!(cluster[3].terminate().success());
    let outdated = OutdatedNode::beside(&cluster[1], cluster.address(3));
    outdated.serve();
    cluster[1].kill();
    cluster[1].restart();
    let response = outdated.greet(&cluster.address(1));
    assert!(WAYS_OUT.iter().all(|way| response.contains(way)), "{response}");
    cluster[1].wait_for_log(REFUSAL);
    wait_for_findings(&format!("-b {}", cluster[1].bootstrap()), |findings| {
        outdated.greet(&cluster.address(1)); // the warning ends once the node has stopped
        findings.iter().any(|finding| finding.kind == "node_too_old")
    });
}

fn assert_is_refused(node: &mut Node) {
    node.spawn();
    assert_eq!(node.wait_for_exit(NODE_TIMEOUT).code(), Some(1));
    let log = node.log_text();
    assert!(log.contains(REFUSAL) && WAYS_OUT.iter().all(|way| log.contains(way)), "{log}");
}

fn contents(dir: &Path) -> Vec<(PathBuf, SystemTime, Vec<u8>)> {
    let read = |path: PathBuf| {
        let modified = path.metadata().and_then(|file| file.modified()).expect("a file");
        let bytes = fs::read(&path).expect("a file");
        (path, modified, bytes)
    };
    files_below(dir).into_iter().map(read).collect()
}

/// Node 3 of a cluster, whose newest version of the peer protocol is 6.
struct OutdatedNode {
    address: String,
    /// The `Introduction` of `peers.proto`.
    introduction: Vec<u8>,
}

impl OutdatedNode {
    fn beside(member: &Node, address: String) -> OutdatedNode {
        let identity = fs::read_to_string(member.dir().join("identity")).expect("a file");
        let cluster_id = identity.lines().find_map(|line| line.strip_prefix("cluster_id="));
        let cluster_id = URL_SAFE_NO_PAD.decode(cluster_id.expect("a cluster id"));
        let introduction = [
            bytes_field(1, &cluster_id.expect("base64")),
            number_field(2, 3),       // node_id
            number_field(3, 33),      // raft_id
            bytes_field(4, &[3; 16]), // directory_id
            bytes_field(5, &[3; 16]), // incarnation_id
            bytes_field(6, address.as_bytes()),
            number_field(8, 0),  // is_new
            number_field(10, 6), // version_max
        ];
        OutdatedNode { address, introduction: introduction.concat() }
    }

    /// Welcomes every hello, until the tests end.
    fn serve(&self) {
        let listener = TcpListener::bind(&self.address).expect("the node's port");
        let welcome = frame(WELCOME, &bytes_field(1, &self.introduction));
        thread::spawn(move || {
            for mut socket in listener.incoming().flatten() {
                // The other node may have given up.
                let _ = read_frame(&mut socket).and_then(|_| socket.write_all(&welcome));
            }
        });
    }

    /// Sends a hello, and returns the response as text.
    fn greet(&self, address: &str) -> String {
        let hello = [number_field(1, 3), number_field(2, 0), bytes_field(3, &self.introduction)];
        let mut socket = TcpStream::connect(address).expect("a running node");
        socket.write_all(&frame(HELLO, &hello.concat())).expect("an open connection");
        String::from_utf8_lossy(&read_frame(&mut socket).expect("a response")).into_owned()
    }
}

fn number_field(field: u8, value: u8) -> Vec<u8> {
    vec![field << 3, value]
}

fn bytes_field(field: u8, bytes: &[u8]) -> Vec<u8> {
    assert!(bytes.len() < 128, "the length must fit in one byte");
    [&[field << 3 | 2, bytes.len() as u8], bytes].concat()
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32 + 1).to_be_bytes()[..], &[kind], body].concat()
}

fn read_frame(socket: &mut TcpStream) -> io::Result<Vec<u8>> {
    socket.set_read_timeout(Some(NODE_TIMEOUT))?;
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    socket.read_exact(&mut frame)?;
    Ok(frame)
}
