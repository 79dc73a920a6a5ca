//! A test cluster of broker processes, which a test can start, monitor and fail one by one.
//!
//! Nodes are numbered from 1, like their `node.id`s.

use std::{
    ops::{Index, IndexMut, RangeInclusive},
    path::PathBuf,
    thread,
    time::Duration,
};

use rustix::process::Signal;
use tempfile::TempDir;

use crate::{
    external_programs::{wait_until, wait_with_backoff},
    machine,
    network_faults::Links,
    node::{Node, Options, SLOW_PEER_WARNINGS},
    ports,
};

/// The timeout for a cluster to form or to recover.
pub const CLUSTER_TIMEOUT: Duration = Duration::from_secs(60);

/// The warnings that nodes log when a broker is fenced.
const FENCING_WARNINGS: [&str; 3] = [
    "fencing a broker: moving its partition leaderships to other brokers",
    "the controller fenced this broker: its heartbeats were missing for too long",
    "lease expired: other brokers may lead this broker's partitions by now",
];

impl Options {
    /// Allows the warnings that nodes log while a peer is unavailable.
    #[must_use]
    pub fn expect_node_failures(self) -> Options {
        FENCING_WARNINGS.into_iter().chain(SLOW_PEER_WARNINGS).fold(self, Options::expect_log)
    }

    /// Uses [real timeouts](Options::real_timeouts) with a short broker session, so that a silent
    /// node is fenced quickly.
    pub fn short_sessions(self) -> Options {
        let options = self.real_timeouts().set("broker.session.timeout.ms", "1500");
        options.set("broker.heartbeat.interval.ms", "300")
    }

    /// Leaves a leadership where a failure has moved it, for a test that acts on a known leader.
    pub fn keep_leaders(self) -> Options {
        self.set("auto.leader.rebalance.enable", "false")
    }
}

/// The log filter under which a node logs each term in which it is the active controller.
const LOG_LEVEL: &str = "info,tidelog_broker::metadata::metadata_loop=debug";
const LEADS: &str = "DEBUG became the active controller term=";

/// A set of broker processes that form one cluster.
///
/// Dropping it asserts that no Raft term had two leaders.
pub struct Cluster {
    nodes: Vec<Node>,
    /// The number of nodes, counted from the first, that were permanently removed.
    removed: usize,
    /// The port of each node's controller listener.
    controller_ports: Vec<u16>,
    links: Option<Links>,
    /// Whether the test erased nodes' Raft votes, so that a term may have two leaders.
    votes_erased: bool,
    /// The parent of all data directories.
    dir: TempDir,
}

impl Cluster {
    /// Starts new nodes on new directories and waits until they form a cluster.
    #[must_use]
    pub fn start(nodes: usize, options: Options) -> Cluster {
        let mut cluster = Cluster::new(nodes, options);
        cluster.restart();
        cluster
    }

    /// Like [`Cluster::start`], with network links that a test can break.
    #[must_use]
    pub fn start_linked(nodes: usize, options: Options) -> Cluster {
        let mut cluster = Cluster::new_linked(nodes, options);
        cluster.restart();
        cluster
    }

    /// Creates the nodes without starting them.
    #[must_use]
    pub fn new(nodes: usize, options: Options) -> Cluster {
        Cluster::with(nodes, options, None)
    }

    /// Like [`Cluster::new`], with network links that a test can break. One more node may join.
    #[must_use]
    pub fn new_linked(nodes: usize, options: Options) -> Cluster {
        let options = options.expect_log("the peer timed out after");
        Cluster::with(nodes, options, Some(Links::start(nodes + 1)))
    }

    fn with(nodes: usize, options: Options, links: Option<Links>) -> Cluster {
        machine::take_share_for_nodes(nodes);
        let dir = tempfile::Builder::new().prefix("tidelog-cluster-").tempdir();
        let dir = dir.expect("a temporary directory");
        let node = |number| Node::at(data_dir(&dir, number), options.clone());
        let mut cluster = Cluster {
            nodes: (1..=nodes).map(node).collect(),
            removed: 0,
            controller_ports: (0..nodes).map(|_| ports::free()).collect(),
            links,
            votes_erased: false,
            dir,
        };
        (1..=nodes).for_each(|number| cluster.configure_node(number));
        cluster
    }

    /// Adds a node to the cluster. Returns its number once it serves clients.
    ///
    /// # Panics
    /// If the cluster has links and a node has already joined: the number of links is fixed.
    pub fn join(&mut self, options: Options) -> usize {
        let number = self.add(options);
        self[number].restart();
        number
    }

    /// Like [`Cluster::join`], but doesn't start the node.
    pub fn add(&mut self, options: Options) -> usize {
        let number = self.nodes.len() + 1;
        self.nodes.push(Node::at(data_dir(&self.dir, number), options));
        self.controller_ports.push(ports::free());
        self.configure_node(number);
        number
    }

    /// Removes the first node, which must be stopped and unregistered, from the harness and from
    /// the other nodes' seeds at their next start. Waits until it has left the metadata quorum.
    pub fn remove_first(&mut self) {
        assert!(!self.nodes[self.removed].has_process(), "the node has stopped");
        self.removed += 1;
        self.numbers().for_each(|number| self.configure_node(number));
        let members = |node: &Node| {
            let count = |kind| node.metric(&format!("tidelog_raft_{kind}")).ok();
            Some((count("voters")? + count("learners")?) as usize)
        };
        wait_with_backoff("the metadata's group has lost a member", CLUSTER_TIMEOUT, || {
            self.members().iter().all(|node| members(node) == Some(self.members().len()))
        });
        self.wait_for_full_quorum();
    }

    /// Sets a node's id, listeners and seeds for its next start.
    pub fn configure_node(&mut self, number: usize) {
        let seeds: Vec<String> = self.numbers().map(|node| self.address(node)).collect();
        let listens = format!("CONTROLLER://127.0.0.1:{}", self.controller_ports[number - 1]);
        let (clients, others) = (self[number].bootstrap(), self.address(number));
        let advertised = format!("PLAINTEXT://{clients},CONTROLLER://{others}");
        if let Some(links) = &self.links {
            links.set_target(number, self.controller_ports[number - 1]);
        }
        self[number].change(|options| {
            let options = options.set("node.id", &number.to_string()).listen(&listens);
            let options = options.env("TIDELOG_LOG", LOG_LEVEL);
            options.set("advertised.listeners", &advertised).set("cluster.seeds", &seeds.join(","))
        });
    }

    /// Returns the address at which other nodes reach this node.
    #[must_use]
    pub fn address(&self, number: usize) -> String {
        let port = self.links.as_ref().map(|links| links.port(number));
        format!("127.0.0.1:{}", port.unwrap_or(self.controller_ports[number - 1]))
    }

    /// Gives a stopped node a SASL_PLAINTEXT listener too, and returns its port.
    pub fn add_sasl_listener(&mut self, number: usize) -> u16 {
        let (controller, port) = (self.address(number), ports::free());
        let more = format!("CONTROLLER://{controller},SASL_PLAINTEXT://127.0.0.1:{port}");
        let advertised = format!("PLAINTEXT://{},{more}", self[number].bootstrap());
        self[number].change(|it| it.listen(&more).set("advertised.listeners", &advertised));
        port
    }

    /// Gives a stopped node a new port for each listener, without reconfiguring any seeds.
    pub fn change_ports(&mut self, number: usize) {
        self[number].change_ports();
        self.controller_ports[number - 1] = ports::free();
    }

    /// Waits until these ports are free, then assigns them as the controller ports of nodes that
    /// have not started yet.
    pub fn use_controller_ports(&mut self, wanted: &[u16]) {
        wait_until("the ports are free", CLUSTER_TIMEOUT, || {
            wanted.iter().copied().all(ports::can_bind)
        });
        self.controller_ports = wanted.to_vec();
        self.numbers().for_each(|number| self.configure_node(number));
    }

    /// Starts every node that is down, and waits until all are ready and the quorum has its full
    /// number of voters.
    pub fn restart(&mut self) {
        self.spawn();
        self.wait_until_ready();
        self.wait_for_full_quorum();
    }

    /// Starts every node that is down.
    pub fn spawn(&mut self) {
        let members = self.nodes[self.removed..].iter_mut();
        members.filter(|node| !node.has_process()).for_each(Node::spawn);
    }

    /// Waits until every node serves clients.
    pub fn wait_until_ready(&mut self) {
        self.nodes[self.removed..].iter_mut().for_each(Node::wait_until_ready);
    }

    /// Waits until all nodes agree on the Raft leader and the quorum has its full number of voters.
    pub fn wait_for_full_quorum(&self) {
        // The quorum has at most three voters, and never an even number.
        let voters = if self.members().len() < 3 { 1.0 } else { 3.0 };
        let leader = |node: &Node| {
            let has_voters = node.metric("tidelog_raft_voters").ok()? == voters;
            node.metric("tidelog_raft_leader_id").ok().filter(|leader| has_voters && *leader != 0.0)
        };
        wait_with_backoff("the cluster is whole", CLUSTER_TIMEOUT, || {
            let first = leader(&self.members()[0]);
            first.is_some() && self.members().iter().all(|node| leader(node) == first)
        });
    }

    /// Waits for an active controller and returns its node number.
    #[must_use]
    pub fn leader(&self) -> usize {
        let mut found = None;
        wait_until("a metadata leader", CLUSTER_TIMEOUT, || {
            found = self.leader_now();
            found.is_some()
        });
        found.expect("it was waited for")
    }

    /// Returns a node that is not the active controller.
    #[must_use]
    pub fn follower(&self) -> usize {
        (self.leader() % self.nodes.len()).max(self.removed) + 1
    }

    /// Returns the active controller according to the running nodes, without waiting.
    #[must_use]
    pub fn leader_now(&self) -> Option<usize> {
        let term = |number: usize| {
            let node = &self[number];
            let leads = node.is_running() && node.metric("tidelog_controller_active").ok()? == 1.0;
            let term = if leads { node.metric("tidelog_raft_term").ok()? } else { return None };
            Some((term as u64, number))
        };
        // A deposed controller may not know it yet, so take the highest term.
        self.numbers().filter_map(term).max().map(|(_, number)| number)
    }

    /// Kills all nodes at the same instant. With [`Options::power_loss`] this simulates a power
    /// loss.
    pub fn kill(&mut self) {
        self.freeze();
        self.nodes.iter_mut().for_each(Node::kill);
    }

    /// Sends SIGTERM to all nodes and waits until each has stopped cleanly.
    pub fn terminate(&mut self) {
        let running = || self.nodes.iter().filter(|node| node.is_running());
        running().for_each(|node| node.signal(Signal::TERM));
        for node in self.nodes.iter_mut().filter(|node| node.is_running()) {
            let status = node.wait_for_exit(CLUSTER_TIMEOUT);
            assert!(status.success(), "{status}:\n{}", node.log_text());
        }
    }

    fn freeze(&mut self) {
        self.nodes.iter_mut().filter(|node| node.is_running()).for_each(Node::pause);
    }

    /// Declares that the test erases Raft votes, which disables the check for one leader per term.
    pub fn forget_votes(&mut self) {
        self.votes_erased = true;
    }

    /// Returns the network links between the nodes.
    ///
    /// # Panics
    /// If the cluster was started without links.
    #[must_use]
    pub fn links(&self) -> &Links {
        self.links.as_ref().expect("started with links")
    }

    /// Returns the numbers of all current nodes.
    pub fn numbers(&self) -> RangeInclusive<usize> {
        self.removed + 1..=self.nodes.len()
    }

    fn members(&self) -> &[Node] {
        &self.nodes[self.removed..]
    }

    /// Returns a `bootstrap.servers` value that lists every node.
    #[must_use]
    pub fn bootstrap(&self) -> String {
        self.members().iter().map(Node::bootstrap).collect::<Vec<_>>().join(",")
    }

    /// Returns a path next to the data directories, for a test's own files.
    #[must_use]
    pub fn scratch_path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

impl Index<usize> for Cluster {
    type Output = Node;

    fn index(&self, number: usize) -> &Node {
        &self.nodes[number - 1]
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, number: usize) -> &mut Node {
        &mut self.nodes[number - 1]
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if thread::panicking() {
            // Each log then ends at the failure, and not with the deaths of the other nodes.
            self.nodes.iter_mut().for_each(Node::pause_after_failure);
            return;
        }
        // Pause all nodes first, so that none logs a warning when another is killed.
        self.freeze();
        let log = self.nodes.iter().flat_map(Node::log);
        let terms = log.filter_map(|line| Some(line.split_once(LEADS)?.1.to_owned()));
        let mut terms: Vec<String> = terms.collect();
        assert!(!terms.is_empty(), "no node logged {LEADS:?}");
        terms.sort_unstable();
        let shared = terms.windows(2).find(|pair| pair[0] == pair[1]);
        assert!(shared.is_none() || self.votes_erased, "a term had two controllers: {terms:?}");
    }
}

fn data_dir(dir: &TempDir, number: usize) -> PathBuf {
    dir.path().join(format!("node-{number}"))
}
