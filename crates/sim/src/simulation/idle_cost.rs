//! Counts the messages and Raft timer wakeups of an idle cluster without topics.
//!
//! Pings are not counted, because the simulator has no connections.

use std::{fmt::Write as _, time::Duration};

use super::Simulation;
use crate::violation::Check;

/// The time between the last membership change and the start of the count.
const SETTLE_TIME: Duration = Duration::from_secs(1);
const COUNTED_SECONDS: u64 = 6;

impl Simulation {
    /// Forms the cluster, and returns a table of the busiest node's rates for each role.
    pub fn count_idle_cost(mut self) -> String {
        self.creates_topics = false;
        self.run_until(Check::Convergence, "all nodes have joined", |world| {
            let members = world.controllers().next().map_or(0, |it| it.group().peers.len() + 1);
            let joined = members.min(world.alive());
            (joined == world.nodes.len()).then_some(()).ok_or(format!("{joined} have joined"))?;
            world.voters().map(drop)
        });
        self.run_to(self.now + SETTLE_TIME);
        let before = self.counts();
        self.run_to(self.now + Duration::from_secs(COUNTED_SECONDS));
        let (after, voters) =
            (self.counts(), self.voters().expect("the Raft voters must be stable"));
        let role = |index: usize| match self.nodes[index].as_controller() {
            Some(_) => "controller",
            None if voters.contains(&index) => "voter",
            None => "learner",
        };
        let mut table = "each second  messages  Raft timer wakeups\n".to_owned();
        for name in ["controller", "voter", "learner"] {
            let [messages, wakeups] = [0, 1].map(|kind| {
                let nodes = (0..self.nodes.len()).filter(|index| role(*index) == name);
                let counts = nodes.map(|index| after[index][kind] - before[index][kind]);
                counts.max().unwrap_or(0).div_ceil(COUNTED_SECONDS)
            });
            writeln!(table, "{name:<11} {messages:>9} {wakeups:>19}")
                .expect("writing to a string must not fail");
        }
        table
    }

    /// Returns each node's messages and Raft timer wakeups so far.
    fn counts(&self) -> Vec<[u64; 2]> {
        let counts = self.nodes.iter().map(|node| {
            let running = node.running.as_ref().expect("the simulated node must be running");
            [self.network.message_count(node.raft_id), running.raft_timer_wakeups]
        });
        counts.collect()
    }
}
