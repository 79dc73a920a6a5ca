//! Starts a Kafka cluster in which every node is a broker and a voter, as in Tidelog.

use std::thread;

use super::{ApacheKafka, NEWEST_VERSION};
use crate::ports;

impl ApacheKafka {
    /// Starts a node for each of these Java agents, numbered from 1, and waits until all serve
    /// clients. An agent is the value of `-javaagent:`.
    ///
    /// # Panics
    /// As [`ApacheKafka::start`].
    #[must_use]
    pub fn start_quorum(agents: &[String]) -> Vec<ApacheKafka> {
        let mut nodes = Vec::new();
        let mut voters = Vec::new();
        for (id, agent) in (1..).zip(agents) {
            let mut node = ApacheKafka::new(NEWEST_VERSION, ports::free());
            node.agent = Some(agent.clone());
            voters.push(format!("{id}@127.0.0.1:{}", node.controller_port));
            nodes.push(node);
        }
        // A node serves clients only once a majority runs.
        thread::scope(|scope| {
            for (id, node) in (1..).zip(&mut nodes) {
                let settings =
                    [("node.id", format!("{id}")), ("controller.quorum.voters", voters.join(","))];
                // Node 1 is the one with both roles. The settings override its id.
                scope.spawn(move || node.start_broker(1, "", &settings));
            }
        });
        nodes
    }
}
