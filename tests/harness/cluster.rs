//! Several nodes as one cluster, each a process of its own: formed, watched, and broken one by one.
//!
//! Nodes are counted from 1, as their `node.id`s are.

use std::{
    ops::{Index, IndexMut, RangeInclusive},
    path::PathBuf,
    thread,
    time::Duration,
};

use rustix::process::Signal;
use tempfile::TempDir;

use crate::{
    links::Links,
    node::{Node, Options},
    ports,
    programs::wait_until,
};

/// How long a cluster may take to form, or to be whole again.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// What nodes say of another one that is gone, cut off or slow.
const OF_THE_ABSENT: [&str; 9] = [
    "not connected to another node; trying again",
    "a broker counts as dead: others lead what it led",
    "the cluster had not heard of this broker for too long",
    "the metadata leader does not hear this broker",
    "not registered with the cluster yet; trying again",
    "out of touch with the cluster: others may lead by now",
    "a snapshot of the metadata did not reach another node",
    // A node is paused during a handshake, or connections queue up while it is paused.
    "no sign of life for",
    "too many connections say nothing",
];

impl Options {
    /// Another node will be away: whoever misses it may say so.
    #[must_use]
    pub fn expect_absences(self) -> Options {
        OF_THE_ABSENT.iter().fold(self, |options, said| options.expect_log(said))
    }
}

/// Lets a node say in which terms it leads the metadata.
const LOG_LEVEL: &str = "info,tidelog_broker::metadata::metadata_loop=debug";
const LEADS: &str = "DEBUG leads the metadata term=";

/// Some nodes, and where they find each other.
///
/// At its end no term may have had two metadata leaders.
pub struct Cluster {
    nodes: Vec<Node>,
    /// How many of the first nodes have left for good.
    removed: usize,
    /// Where each node listens for the others.
    controller_ports: Vec<u16>,
    links: Option<Links>,
    /// Whether a test took votes away from nodes.
    has_forgotten: bool,
    /// Holds all data directories.
    dir: TempDir,
}

impl Cluster {
    /// Starts new nodes on new directories and waits until they are one cluster.
    #[must_use]
    pub fn start(nodes: usize, options: Options) -> Cluster {
        let mut cluster = Cluster::new(nodes, options);
        cluster.restart();
        cluster
    }

    /// As [`Cluster::start`], over links that a test can break.
    #[must_use]
    pub fn start_linked(nodes: usize, options: Options) -> Cluster {
        let mut cluster = Cluster::new_linked(nodes, options);
        cluster.restart();
        cluster
    }

    /// Nodes that are not started yet.
    #[must_use]
    pub fn new(nodes: usize, options: Options) -> Cluster {
        Cluster::with(nodes, options, None)
    }

    /// As [`Cluster::new`], over links that a test can break. One more node may join.
    #[must_use]
    pub fn new_linked(nodes: usize, options: Options) -> Cluster {
        let options = options.expect_log("no sign of life for");
        Cluster::with(nodes, options, Some(Links::start(nodes + 1)))
    }

    fn with(nodes: usize, options: Options, links: Option<Links>) -> Cluster {
        let dir = tempfile::Builder::new().prefix("tidelog-cluster-").tempdir();
        let dir = dir.expect("a temporary directory");
        let node = |number| Node::at(data_dir(&dir, number), options.clone());
        let mut cluster = Cluster {
            nodes: (1..=nodes).map(node).collect(),
            removed: 0,
            controller_ports: (0..nodes).map(|_| ports::free()).collect(),
            links,
            has_forgotten: false,
            dir,
        };
        (1..=nodes).for_each(|number| cluster.introduce(number));
        cluster
    }

    /// Another node joins. Returns its number once it serves clients.
    ///
    /// # Panics
    /// If the nodes have links, and one has joined before: links are made for a fixed number.
    pub fn join(&mut self, options: Options) -> usize {
        let number = self.nodes.len() + 1;
        self.nodes.push(Node::at(data_dir(&self.dir, number), options));
        self.controller_ports.push(ports::free());
        self.introduce(number);
        self[number].restart();
        number
    }

    /// The first node has stopped and was unregistered. It is never started again, and is no seed
    /// of the others from their next start on. Waits until the metadata does without its vote.
    pub fn remove_first(&mut self) {
        assert!(!self.nodes[self.removed].has_process(), "the node has stopped");
        self.removed += 1;
        self.numbers().for_each(|number| self.introduce(number));
        let members = |node: &Node| {
            let count = |kind| node.metric(&format!("tidelog_raft_{kind}")).ok();
            Some((count("voters")? + count("learners")?) as usize)
        };
        wait_until("the metadata's group has lost a member", PATIENCE, || {
            self.members().iter().all(|node| members(node) == Some(self.members().len()))
        });
        self.wait_until_whole();
    }

    /// Tells a node who it is and where the others are, from its next start on.
    pub fn introduce(&mut self, number: usize) {
        let seeds: Vec<String> = self.numbers().map(|node| self.address(node)).collect();
        let listens = format!("CONTROLLER://127.0.0.1:{}", self.controller_ports[number - 1]);
        let (clients, others) = (self[number].bootstrap(), self.address(number));
        let advertised = format!("PLAINTEXT://{clients},CONTROLLER://{others}");
        if let Some(links) = &self.links {
            links.lead_to(number, self.controller_ports[number - 1]);
        }
        self[number].change(|options| {
            let options = options.set("node.id", &number.to_string()).listen(&listens);
            let options = options.env("TIDELOG_LOG", LOG_LEVEL);
            options.set("advertised.listeners", &advertised).set("cluster.seeds", &seeds.join(","))
        });
    }

    /// Where other nodes find this one.
    #[must_use]
    pub fn address(&self, number: usize) -> String {
        let port = self.links.as_ref().map(|links| links.port(number));
        format!("127.0.0.1:{}", port.unwrap_or(self.controller_ports[number - 1]))
    }

    /// Gives a node that is down another port for each of its listeners. Nobody is told.
    pub fn change_ports(&mut self, number: usize) {
        self[number].change_ports();
        self.controller_ports[number - 1] = ports::free();
    }

    /// Makes nodes that are not started yet listen for each other on these ports, once all are
    /// free.
    pub fn use_controller_ports(&mut self, wanted: &[u16]) {
        wait_until("the ports are free", PATIENCE, || wanted.iter().copied().all(ports::can_bind));
        self.controller_ports = wanted.to_vec();
        self.numbers().for_each(|number| self.introduce(number));
    }

    /// Starts every node that is down, and waits until all are ready and the metadata has all the
    /// voters that it can have.
    pub fn restart(&mut self) {
        self.spawn();
        self.wait_until_ready();
        self.wait_until_whole();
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

    /// Waits until every node follows the same leader, and as many vote as can.
    pub fn wait_until_whole(&self) {
        // Three at most, and never an even number.
        let voters = if self.members().len() < 3 { 1.0 } else { 3.0 };
        let leader = |node: &Node| {
            let has_voters = node.metric("tidelog_raft_voters").ok()? == voters;
            node.metric("tidelog_raft_leader_id").ok().filter(|leader| has_voters && *leader != 0.0)
        };
        wait_until("the cluster is whole", PATIENCE, || {
            let first = leader(&self.members()[0]);
            first.is_some() && self.members().iter().all(|node| leader(node) == first)
        });
    }

    /// The node that leads the metadata, once there is one.
    #[must_use]
    pub fn leader(&self) -> usize {
        let mut found = None;
        wait_until("a metadata leader", PATIENCE, || {
            found = self.leader_now();
            found.is_some()
        });
        found.expect("it was waited for")
    }

    /// One that does not lead the metadata.
    #[must_use]
    pub fn follower(&self) -> usize {
        (self.leader() % self.nodes.len()).max(self.removed) + 1
    }

    /// The node that leads the metadata, as far as nodes that run know.
    #[must_use]
    pub fn leader_now(&self) -> Option<usize> {
        let term = |number: usize| {
            let node = &self[number];
            let leads = node.is_running() && node.metric("tidelog_controller_active").ok()? == 1.0;
            let term = if leads { node.metric("tidelog_raft_term").ok()? } else { return None };
            Some((term as u64, number))
        };
        // One that has been replaced may not have heard of it.
        self.numbers().filter_map(term).max().map(|(_, number)| number)
    }

    /// Power loss, where nodes hold writes back; else `kill -9`. All at the same moment.
    pub fn kill(&mut self) {
        self.freeze();
        self.nodes.iter_mut().for_each(Node::kill);
    }

    /// SIGTERM to all, and waits until each has stopped cleanly.
    pub fn terminate(&mut self) {
        let running = || self.nodes.iter().filter(|node| node.is_running());
        running().for_each(|node| node.signal(Signal::TERM));
        for node in self.nodes.iter_mut().filter(|node| node.is_running()) {
            let status = node.wait_for_exit(PATIENCE);
            assert!(status.success(), "{status}:\n{}", node.log_text());
        }
    }

    fn freeze(&mut self) {
        self.nodes.iter_mut().filter(|node| node.is_running()).for_each(Node::pause);
    }

    /// Nodes are about to forget how they voted: terms may have a second leader.
    pub fn forget_votes(&mut self) {
        self.has_forgotten = true;
    }

    /// The links between the nodes.
    ///
    /// # Panics
    /// If the cluster was started without.
    #[must_use]
    pub fn links(&self) -> &Links {
        self.links.as_ref().expect("started with links")
    }

    /// Every node's number.
    pub fn numbers(&self) -> RangeInclusive<usize> {
        self.removed + 1..=self.nodes.len()
    }

    fn members(&self) -> &[Node] {
        &self.nodes[self.removed..]
    }

    /// Where clients find the cluster: every node.
    #[must_use]
    pub fn bootstrap(&self) -> String {
        self.members().iter().map(Node::bootstrap).collect::<Vec<_>>().join(",")
    }

    /// A place beside the data directories.
    #[must_use]
    pub fn beside(&self, name: &str) -> PathBuf {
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
            return;
        }
        // At the same moment, so that nobody complains of the others' end.
        self.freeze();
        let log = self.nodes.iter().flat_map(Node::log);
        let terms = log.filter_map(|line| Some(line.split_once(LEADS)?.1.to_owned()));
        let mut terms: Vec<String> = terms.collect();
        assert!(!terms.is_empty(), "somebody led the metadata");
        terms.sort_unstable();
        let shared = terms.windows(2).find(|pair| pair[0] == pair[1]);
        assert!(
            shared.is_none() || self.has_forgotten,
            "a term has one metadata leader: {terms:?}"
        );
    }
}

fn data_dir(dir: &TempDir, number: usize) -> PathBuf {
    dir.path().join(format!("node-{number}"))
}
