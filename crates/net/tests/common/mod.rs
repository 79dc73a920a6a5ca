//! A mock service whose behaviour each request selects, and a raw TCP test client.

#![allow(dead_code, reason = "each test program uses its part")]

use std::{
    collections::BTreeMap,
    future::poll_fn,
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use bytes::Bytes;
use prometheus::Registry;
use tidelog_net::{
    CloseReason, ConnectionInfo, Drained, Handled, Limits, Listener, ListenerSecurity, NetConfig,
    NetMetrics, PendingReply, Phase, Reply, Service, Transport, limits::DescriptorLimits,
};
use tidelog_protocol::{
    RecordChunks, TopicRef,
    encoded_response::Outgoing,
    fetch::{FetchPartitionResponse, FetchResponse, FetchTopicResponse},
};
use tidelog_types::{ErrorCode, FileBytes};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    sync::oneshot,
    task::JoinHandle,
    time::timeout,
};

/// The timeout for every wait in these tests, far longer than any operation should take.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The behaviour that a test request selects in the mock service.
#[derive(Debug, Clone, Copy)]
pub enum Action {
    /// Responds immediately with this many bytes of records.
    Respond(u32),
    /// Responds with two bytes of records from memory, followed by the service's file.
    File,
    /// Responds once the gate is open.
    AtGate,
    /// Responds when its deadline expires, after this many milliseconds.
    After(u32),
    /// Sends no response.
    Nothing,
    /// Closes the connection.
    Close,
    /// Blocks the connection's later requests until the gate is open.
    Wait,
    /// Is charged this many bytes of memory while it is handled, and blocks its thread until
    /// `thread_gate` is open.
    Costly(u32),
    /// Marks the connection as logged in, and responds.
    LogIn,
    /// Responds, and then takes one bare token as the login. Its length is the response's id.
    BareToken,
    /// Responds, and mutes the connection for this many milliseconds.
    Mute(u32),
}

/// Builds a request frame, including its length prefix.
pub fn request(correlation_id: i32, action: Action) -> Vec<u8> {
    padded_request(correlation_id, action, 0)
}

/// Builds a request frame with `padding` extra bytes at its end.
pub fn padded_request(correlation_id: i32, action: Action, padding: usize) -> Vec<u8> {
    let (code, argument) = match action {
        Action::Respond(bytes) => (b'a', bytes),
        Action::File => (b'f', 0),
        Action::AtGate => (b'g', 0),
        Action::After(ms) => (b'd', ms),
        Action::Nothing => (b'n', 0),
        Action::Close => (b'c', 0),
        Action::Wait => (b'w', 0),
        Action::Costly(bytes) => (b'x', bytes),
        Action::LogIn => (b'l', 0),
        Action::BareToken => (b'b', 0),
        Action::Mute(ms) => (b'm', ms),
    };
    let length = 4 + 4 + 1 + 4 + padding;
    let mut frame = (length as u32).to_be_bytes().to_vec();
    frame.extend_from_slice(&[0, 0, 0, 3]); // Produce, version 3
    frame.extend_from_slice(&correlation_id.to_be_bytes());
    frame.push(code);
    frame.extend_from_slice(&argument.to_be_bytes());
    frame.resize(4 + length, 7);
    frame
}

/// A one-shot latch that releases all waiting tasks and threads.
#[derive(Default)]
pub struct Gate {
    open: Mutex<bool>,
    opened: Condvar,
    wakers: Mutex<Vec<Waker>>,
}

impl Gate {
    pub fn open(&self) {
        *self.open.lock().expect("no panic") = true;
        self.opened.notify_all();
        self.wakers.lock().expect("no panic").drain(..).for_each(Waker::wake);
    }

    fn wait(&self) {
        let open = self.open.lock().expect("no panic");
        // Wait with a timeout, so that blocked threads don't hang a failed test.
        drop(self.opened.wait_timeout_while(open, TIMEOUT, |open| !*open).expect("no panic"));
    }

    fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        self.wakers.lock().expect("no panic").push(cx.waker().clone());
        if *self.open.lock().expect("no panic") { Poll::Ready(()) } else { Poll::Pending }
    }
}

/// A service that performs each request's action and records the correlation ids.
#[derive(Default)]
pub struct MockService {
    pub gate: Arc<Gate>,
    /// The gate on which `Costly` requests block their thread.
    pub thread_gate: Gate,
    pub seen: Mutex<Vec<i32>>,
    /// The requests that found their connection closed by the client.
    pub abandoned: Mutex<Vec<i32>>,
    pub frame_bytes: AtomicUsize,
    pub file: Mutex<Option<FileBytes>>,
    /// The transport of the last request.
    pub transport: Mutex<Option<Transport>>,
    pub ip_rates: Mutex<BTreeMap<IpAddr, u32>>,
    spent: Mutex<Vec<(Phase, Duration)>>,
}

impl MockService {
    pub fn seen(&self) -> Vec<i32> {
        self.seen.lock().expect("no panic").clone()
    }

    /// Returns the phases of all requests, in the order in which they ended.
    pub fn phases(&self) -> Vec<Phase> {
        self.spent.lock().expect("no panic").iter().map(|(phase, _)| *phase).collect()
    }

    /// Counts, for each phase, the requests that spent `at_least` or longer in it.
    pub fn spent(&self, at_least: Duration) -> BTreeMap<Phase, usize> {
        let mut counts = BTreeMap::new();
        let spent = self.spent.lock().expect("no panic");
        for (phase, _) in spent.iter().filter(|(_, time)| *time >= at_least) {
            *counts.entry(*phase).or_default() += 1;
        }
        counts
    }
}

impl Service for MockService {
    type ConnectionState = ();

    fn handle(
        &self,
        info: &Arc<ConnectionInfo>,
        _: &Arc<()>,
        frame: Bytes,
        now: Instant,
    ) -> Handled {
        *self.transport.lock().expect("no panic") = Some(info.transport.clone());
        if info.expects_bare_tokens() && !info.is_logged_in() {
            info.mark_logged_in();
            return ready_reply(frame.len() as i32, 0);
        }
        self.frame_bytes.fetch_add(frame.len(), Ordering::SeqCst);
        let number = |position: usize| {
            i32::from_be_bytes(frame[position..position + 4].try_into().expect("four"))
        };
        let (correlation_id, code, argument) = (number(4), frame[8], number(9));
        self.seen.lock().expect("no panic").push(correlation_id);
        if info.is_abandoned() {
            self.abandoned.lock().expect("no panic").push(correlation_id);
        }
        let gate = Arc::clone(&self.gate);
        let pending = |gate, deadline| {
            let reply = Pending { correlation_id, gate, deadline };
            Handled::Reply(Reply::Pending(Box::new(reply)))
        };
        match code {
            b'a' => ready_reply(correlation_id, argument as usize),
            b'f' => {
                let file = self.file.lock().expect("no panic").clone().expect("a file");
                let records = RecordChunks::File(vec![Bytes::from_static(b"ab")], file);
                Handled::Reply(Reply::Ready(response_with(correlation_id, records)))
            }
            b'g' => pending(Some(gate), None),
            b'd' => pending(None, Some(Instant::now() + Duration::from_millis(argument as u64))),
            b'n' => Handled::NoReply,
            b'w' => Handled::Wait(Box::pin(async move {
                poll_fn(|cx| gate.poll(cx)).await;
                ready_reply(correlation_id, 0)
            })),
            b'x' => {
                self.thread_gate.wait();
                ready_reply(correlation_id, 0)
            }
            b'l' => {
                info.mark_logged_in();
                ready_reply(correlation_id, 0)
            }
            b'b' => {
                info.expect_bare_tokens(true);
                ready_reply(correlation_id, 0)
            }
            b'm' => {
                info.mute_until(now + Duration::from_millis(argument as u64));
                ready_reply(correlation_id, 0)
            }
            _ => Handled::Close(CloseReason::Unsupported),
        }
    }

    fn cost(&self, frame: &Bytes) -> u64 {
        if frame[8] != b'x' {
            return 0;
        }
        u64::from(u32::from_be_bytes(frame[9..13].try_into().expect("four")))
    }

    fn record_phase(&self, api_key: i16, phase: Phase, time: Duration) {
        assert!(matches!(api_key, 0 | -1), "these tests send only Produce and bare tokens");
        self.spent.lock().expect("no panic").push((phase, time));
    }

    fn connection_creation_rate(&self, ip: IpAddr) -> Option<u32> {
        self.ip_rates.lock().expect("no panic").get(&ip).copied()
    }
}

struct Pending {
    correlation_id: i32,
    gate: Option<Arc<Gate>>,
    deadline: Option<Instant>,
}

impl PendingReply for Pending {
    fn poll_reply(&mut self, cx: &mut Context<'_>) -> Poll<Result<Outgoing, CloseReason>> {
        let Some(gate) = &self.gate else { return Poll::Pending };
        gate.poll(cx).map(|()| Ok(response(self.correlation_id, 0)))
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn expire(&mut self) -> Poll<Result<Outgoing, CloseReason>> {
        Poll::Ready(Ok(response(self.correlation_id, 0)))
    }

    fn on_shutdown(&mut self) {
        self.deadline = self.deadline.map(|due| due.min(Instant::now()));
    }
}

fn ready_reply(correlation_id: i32, bytes: usize) -> Handled {
    Handled::Reply(Reply::Ready(response(correlation_id, bytes)))
}

fn response(correlation_id: i32, bytes: usize) -> Outgoing {
    response_with(correlation_id, RecordChunks::Bytes(vec![Bytes::from(vec![b'x'; bytes])]))
}

fn response_with(correlation_id: i32, records: RecordChunks) -> Outgoing {
    let partition =
        FetchPartitionResponse { records, ..FetchPartitionResponse::failed(0, ErrorCode::None) };
    let topic = TopicRef::Name("t".into());
    let topics = vec![FetchTopicResponse { topic, partitions: vec![partition] }];
    FetchResponse { topics, ..FetchResponse::failed(ErrorCode::None) }.encode(4, correlation_id)
}

/// A test fixture: a running listener with the mock service.
pub struct NetTest {
    pub service: Arc<MockService>,
    pub address: SocketAddr,
    pub limits: Arc<Limits>,
    pub registry: Registry,
    stop: Option<oneshot::Sender<()>>,
    serving: Option<JoinHandle<io::Result<Drained>>>,
}

impl NetTest {
    pub fn start(config: NetConfig) -> NetTest {
        NetTest::start_secure(config, ListenerSecurity::default())
    }

    pub fn start_secure(config: NetConfig, security: ListenerSecurity) -> NetTest {
        let registry = Registry::new();
        let metrics = NetMetrics::register(&registry).expect("a new registry");
        let limits = Limits::new(config, metrics, DescriptorLimits::default());
        let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
        let listener = Listener::bind("PLAINTEXT", loopback, &limits).expect("a free port");
        let listener = listener.with_security(security).expect("threads start");
        let address = listener.local_addr();
        let service = Arc::new(MockService::default());
        let (stop, stopped) = oneshot::channel::<()>();
        let shutdown = async { stopped.await.unwrap_or(()) };
        let serving = tokio::spawn(listener.serve(Arc::clone(&service), shutdown));
        let (stop, serving) = (Some(stop), Some(serving));
        NetTest { service, address, limits, registry, stop, serving }
    }

    pub async fn connect(&self) -> Peer {
        Peer(TcpStream::connect(self.address).await.expect("a listener"))
    }

    /// Connects from the given local IP address.
    pub async fn connect_from(&self, ip: &str) -> Peer {
        let socket = TcpSocket::new_v4().expect("a descriptor");
        let from = SocketAddr::new(ip.parse().expect("an address"), 0);
        socket.bind(from).expect("an address of this machine");
        Peer(socket.connect(self.address).await.expect("a listener"))
    }

    /// Signals the listener to shut down.
    pub fn stop(&mut self) {
        self.stop.take().expect("stopped once").send(()).expect("a listener");
    }

    pub async fn stopped(&mut self) -> Drained {
        let serving = self.serving.take().expect("waited for once");
        with_timeout(serving).await.expect("no panic").expect("a good socket")
    }

    /// Sums a metric over the series that have `label` as a label value. An empty `label` matches
    /// all series.
    pub fn metric(&self, name: &str, label: &str) -> f64 {
        let families = self.registry.gather();
        let family = families.iter().find(|family| family.name() == name);
        let metrics = family.expect("a metric of this name").get_metric();
        let labelled = |metric: &&prometheus::proto::Metric| {
            label.is_empty() || metric.get_label().iter().any(|pair| pair.value() == label)
        };
        let value = |metric: &prometheus::proto::Metric| {
            metric.get_counter().get_value() + metric.get_gauge().get_value()
        };
        metrics.iter().filter(labelled).map(value).sum()
    }

    /// Waits until exactly `count` connections were closed for this reason.
    pub async fn until_closed(&self, reason: &str, count: usize) {
        let closed = |test: &NetTest| test.metric("tidelog_connections_closed_total", reason);
        self.until(reason, |test| closed(test) == count as f64).await;
    }

    pub async fn until(&self, what: &str, condition: impl Fn(&NetTest) -> bool) {
        let start = Instant::now();
        while !condition(self) {
            assert!(start.elapsed() < TIMEOUT, "in vain: {what}");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

/// The client side of a test connection.
pub struct Peer<S = TcpStream>(pub S);

impl<S: AsyncRead + AsyncWrite + Unpin> Peer<S> {
    pub async fn send(&mut self, bytes: &[u8]) {
        with_timeout(self.0.write_all(bytes)).await.expect("an open connection");
        with_timeout(self.0.flush()).await.expect("an open connection");
    }

    /// Reads the next response and returns its correlation id and length.
    pub async fn receive(&mut self) -> (i32, usize) {
        let body = self.receive_body().await;
        (i32::from_be_bytes(body[..4].try_into().expect("four")), body.len())
    }

    pub async fn receive_body(&mut self) -> Vec<u8> {
        let length = with_timeout(self.0.read_u32()).await.expect("a response");
        let mut body = vec![0; length as usize];
        with_timeout(self.0.read_exact(&mut body)).await.expect("a whole response");
        body
    }

    pub async fn receive_ids(&mut self, count: usize) -> Vec<i32> {
        let mut ids = Vec::new();
        for _ in 0..count {
            ids.push(self.receive().await.0);
        }
        ids
    }

    /// Sends a request and returns whether a response arrives.
    pub async fn is_served(&mut self) -> bool {
        let sent = self.0.write_all(&request(7, Action::Respond(0))).await;
        sent.is_ok() && matches!(with_timeout(self.0.read_u32()).await, Ok(length) if length > 0)
    }

    /// Returns whether the server closes the connection without sending more bytes.
    pub async fn ended(&mut self) -> bool {
        match with_timeout(self.0.read_u8()).await {
            Ok(_) => false,
            Err(error) => {
                let ends = [io::ErrorKind::UnexpectedEof, io::ErrorKind::ConnectionReset];
                ends.contains(&error.kind())
            }
        }
    }
}

pub async fn with_timeout<F: Future>(future: F) -> F::Output {
    timeout(TIMEOUT, future).await.expect("in time")
}
