//! Tests that a new node logs which seeds it is waiting for, whenever that changes.
//!
//! This test needs its own process, because it installs the global tracing subscriber.

use std::{
    fmt::{self, Write as _},
    net::TcpListener,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use prometheus::Registry;
use tidelog_base::lock;
use tidelog_peers::{FormError, NodeInfo, PeerMetrics, Peers};
use tidelog_types::{BrokerId, Uuid};
use tokio::{net::TcpSocket, runtime::Builder};
use tracing::{
    Event, Metadata, Subscriber,
    field::{Field, Visit},
    span,
};

/// A tracing subscriber that collects the "waiting for" log lines.
#[derive(Debug, Clone, Default)]
struct Log {
    lines: Arc<Mutex<Vec<String>>>,
}

impl Log {
    fn lines(&self) -> Vec<String> {
        lock(&self.lines).clone()
    }

    fn assert_lines(&self, expected: &[String]) {
        let began = Instant::now();
        while self.lines().len() < expected.len() {
            assert!(began.elapsed() < Duration::from_secs(9), "{:?}", self.lines());
            thread::sleep(Duration::from_millis(2));
        }
        assert_eq!(self.lines(), expected);
    }
}

impl Subscriber for Log {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut message = Message::default();
        event.record(&mut message);
        if message.0.starts_with("waiting for ") {
            lock(&self.lines).push(message.0);
        }
    }

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

/// An event's text, without its fields.
#[derive(Default)]
struct Message(String);

impl Visit for Message {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            write!(self.0, "{value:?}").expect("writing to a String cannot fail");
        }
    }
}

fn start(number: u8, node_id: i32, listener: &TcpListener, seeds: &[&str]) -> Peers {
    let me = NodeInfo {
        cluster_id: None,
        node_id: BrokerId(node_id),
        raft_id: 100 + u64::from(number),
        directory_id: Uuid([number; 16]),
        incarnation_id: Uuid([number; 16]),
        address: listener.local_addr().expect("a bound socket").to_string(),
        seeds: seeds.iter().map(|seed| (*seed).to_owned()).collect(),
        is_new: true,
        generation: 0,
        version_max: tidelog_peers::PROTOCOL_VERSION,
    };
    let metrics = PeerMetrics::register(&Registry::new()).expect("new names");
    Peers::start(me, listener.try_clone().expect("a socket"), None, metrics).expect("a thread")
}

#[test]
fn a_new_node_logs_what_it_waits_for_whenever_that_changes() {
    let log = Log::default();
    tracing::subscriber::set_global_default(log.clone()).expect("the only one");
    let [one, two] = [1, 2].map(|_| TcpListener::bind("127.0.0.1:0").expect("a free port"));
    // This address refuses connections until the third node starts listening.
    let three = TcpSocket::new_v4().expect("a socket");
    three.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    let addresses = [one.local_addr(), two.local_addr(), three.local_addr()];
    let addresses = addresses.map(|address| address.expect("a bound socket").to_string());
    let seeds = addresses.each_ref().map(String::as_str);
    let [first, second, third] = seeds;
    let node = start(1, 1, &one, &seeds);
    let waiting = node.clone();
    let waiting = thread::spawn(move || waiting.form(&mut || Uuid::ZERO));
    let mut expected = vec![format!("waiting for the seeds {second}, {third}")];
    log.assert_lines(&expected);

    let namesake = start(4, 1, &two, &seeds);
    expected.push(format!(
        "waiting for the seeds {second} (node.id 1 is taken: the nodes at {second} and {first} \
         both use it, with different data directories. Change the node.id of one of them), \
         {third}"
    ));
    log.assert_lines(&expected);
    namesake.stop();
    expected.push(expected[0].clone());
    log.assert_lines(&expected);

    let other = start(2, 2, &two, &seeds);
    expected.push(format!("waiting for the seeds {third}"));
    log.assert_lines(&expected);
    let runtime = Builder::new_current_thread().enable_io().build().expect("a runtime");
    let three = runtime.block_on(async { three.listen(16)?.into_std() }).expect("a listener");
    let disagrees = start(3, 3, &three, &[third]);
    expected.push(format!(
        "waiting for the same cluster.seeds everywhere: {third} has [{third}], but this node has \
         [{}]",
        seeds.join(", ")
    ));
    log.assert_lines(&expected);

    node.stop();
    assert_eq!(waiting.join().expect("no panic"), Err(FormError::Stopped));
    other.stop();
    disagrees.stop();
}
