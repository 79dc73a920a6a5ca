//! The node's lifecycle state and readiness, as `/readyz` reports them.

use std::sync::{PoisonError, RwLock};

use tidelog_broker::DamagedPartitions;

/// The node's current lifecycle state, shared with the admin server.
pub struct NodeStatus(RwLock<LifecycleState>, RwLock<Option<String>>);

/// A phase of a node's lifecycle.
pub enum LifecycleState {
    /// The node reads its data directory. Holds the reason why it isn't ready yet.
    Starting(String),
    /// The node waits for other nodes, to form a cluster or to register. The callback returns the
    /// current reason.
    Joining(Box<dyn Fn() -> JoinDelay + Send + Sync>),
    /// The node serves clients, subject to its health checks.
    Serving(Health),
    /// The node is shutting down.
    Stopping,
}

/// Why a node has not joined its cluster yet.
#[derive(Clone)]
pub enum JoinDelay {
    /// Starting the other nodes in `cluster.seeds` may help.
    Seeds(String),
    /// The text has another cause or remedy.
    Other(String),
}

impl LifecycleState {
    /// Returns the state of a node that waits for other nodes, for a reason that doesn't change.
    pub fn joining(why: JoinDelay) -> LifecycleState {
        LifecycleState::Joining(Box::new(move || why.clone()))
    }
}

/// The health checks of a serving node.
pub struct Health {
    /// Returns the reason why the node is not ready, if any.
    pub unready_reason: Box<dyn Fn() -> Option<String> + Send + Sync>,
    /// Returns the partitions that reject requests because of damage.
    pub damage: Box<dyn Fn() -> DamagedPartitions + Send + Sync>,
    /// Updates the broker's metrics before a scrape.
    pub refresh_metrics: Box<dyn Fn() + Send + Sync>,
}

impl NodeStatus {
    /// Creates the status of a starting node, with the reason why it isn't ready.
    pub fn new(why: &str) -> NodeStatus {
        NodeStatus(RwLock::new(LifecycleState::Starting(why.to_owned())), RwLock::default())
    }

    /// Sets the list of missing nodes that `/readyz` appends while the cluster has no controller.
    pub fn set_missing_nodes(&self, nodes: Option<String>) {
        *self.1.write().unwrap_or_else(PoisonError::into_inner) = nodes;
    }

    /// Moves to another lifecycle state.
    pub fn set_state(&self, state: LifecycleState) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = state;
    }

    /// Returns whether the start can't go on without other nodes.
    pub fn is_waiting_for_cluster(&self) -> bool {
        matches!(*self.0.read().unwrap_or_else(PoisonError::into_inner), LifecycleState::Joining(_))
    }

    /// Returns whether the node waits for the other nodes in `cluster.seeds`.
    pub fn waits_for_seeds(&self) -> bool {
        let state = self.0.read().unwrap_or_else(PoisonError::into_inner);
        matches!(&*state, LifecycleState::Joining(why) if matches!(why(), JoinDelay::Seeds(_)))
    }

    /// Returns whether the node has started and is not stopping.
    pub fn is_serving(&self) -> bool {
        matches!(*self.0.read().unwrap_or_else(PoisonError::into_inner), LifecycleState::Serving(_))
    }

    /// Updates the broker's metrics that are computed only for a scrape.
    pub fn refresh(&self) {
        if let LifecycleState::Serving(health) =
            &*self.0.read().unwrap_or_else(PoisonError::into_inner)
        {
            (health.refresh_metrics)();
        }
    }

    /// Returns whether the node is ready for clients, and a description of any problem.
    ///
    /// A node that rejects all writes is not ready, so that a rolling restart stops before the next
    /// node. Neither is a node whose seeds belong to another cluster. A node that still serves some
    /// of its partitions is ready and lists the damaged ones: taking it out of service would make
    /// the healthy ones unavailable too.
    pub fn readiness(&self) -> (bool, String) {
        let (is_ready, text) = self.own_readiness();
        match &*self.1.read().unwrap_or_else(PoisonError::into_inner) {
            Some(nodes) if !is_ready => (false, format!("{text}{nodes}\n")),
            _ => (is_ready, text),
        }
    }

    fn own_readiness(&self) -> (bool, String) {
        let damage = match &*self.0.read().unwrap_or_else(PoisonError::into_inner) {
            LifecycleState::Starting(why) => return (false, format!("{why}\n")),
            LifecycleState::Joining(why) => {
                let (JoinDelay::Seeds(text) | JoinDelay::Other(text)) = why();
                return (false, text + "\n");
            }
            LifecycleState::Stopping => return (false, "stopping\n".to_owned()),
            LifecycleState::Serving(health) => match (health.unready_reason)() {
                Some(why) => return (false, why + "\n"),
                None => (health.damage)(),
            },
        };
        let report = damage.sentences().map(|sentence| {
            format!("{sentence}; the node's log and `tidelog wal inspect` say what is damaged\n")
        });
        let report: String = report.collect();
        match damage.are_all_unavailable() {
            true => (false, report),
            false => (true, "ready\n".to_owned() + &report),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_ready_while_it_serves_and_takes_writes() {
        let stage = NodeStatus::new("waiting for others");
        assert_eq!(stage.readiness(), (false, "waiting for others\n".to_owned()));
        for (refusal, expected) in [(None, (true, "ready\n")), (Some("full"), (false, "full\n"))] {
            stage.set_state(LifecycleState::Serving(Health {
                unready_reason: Box::new(move || refusal.map(str::to_owned)),
                damage: Box::new(DamagedPartitions::default),
                refresh_metrics: Box::new(|| {}),
            }));
            assert_eq!(stage.readiness(), (expected.0, expected.1.to_owned()));
        }
        stage.set_state(LifecycleState::Stopping);
        assert_eq!(stage.readiness(), (false, "stopping\n".to_owned()));
    }

    #[test]
    fn a_node_is_ready_while_it_serves_any_partition_and_lists_the_damaged_ones() {
        for (hosted, is_ready, first) in [(2, true, "ready\n1 of 2 "), (1, false, "1 of 1 ")] {
            let damage = move || {
                let mut found = DamagedPartitions { hosted, ..DamagedPartitions::default() };
                found.unavailable.add("orders", 3);
                found
            };
            let stage = NodeStatus::new("");
            let unready_reason = Box::new(|| None);
            stage.set_state(LifecycleState::Serving(Health {
                unready_reason,
                damage: Box::new(damage),
                refresh_metrics: Box::new(|| {}),
            }));
            let (found, text) = stage.readiness();
            assert_eq!(found, is_ready, "{text}");
            assert!(text.starts_with(first) && text.contains(": orders-3; "), "{text}");
        }
    }
}
