//! What a node is doing, as `/readyz` tells it: starting, serving or stopping.

use std::sync::{PoisonError, RwLock};

use tidelog_broker::DamagedPartitions;

/// What a node is doing now, for whoever asks.
pub struct Stage(RwLock<Doing>, RwLock<Option<String>>);

/// What a node does.
pub enum Doing {
    /// It isn't served yet, for this reason.
    Starting(String),
    /// It has recovered and waits for its registration. The reason may change meanwhile.
    Joining(Box<dyn Fn() -> String + Send + Sync>),
    /// Clients are served, as far as its health allows.
    Serving(Health),
    /// It was told to stop.
    Stopping,
}

/// How well a node is that serves.
pub struct Health {
    /// Why nobody should be sent here now, if that is so.
    pub refusal: Box<dyn Fn() -> Option<String> + Send + Sync>,
    /// Which partitions refuse requests because they are damaged. Brings their gauges up to date.
    pub damage: Box<dyn Fn() -> DamagedPartitions + Send + Sync>,
}

impl Stage {
    /// A node that starts.
    pub fn new(why: &str) -> Stage {
        Stage(RwLock::new(Doing::Starting(why.to_owned())), RwLock::default())
    }

    /// Names the nodes that a cluster without a controller lacks, while this node is not ready.
    pub fn name_lacking_nodes(&self, nodes: Option<String>) {
        *self.1.write().unwrap_or_else(PoisonError::into_inner) = nodes;
    }

    /// From now on it does something else.
    pub fn change(&self, doing: Doing) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = doing;
    }

    /// Brings the gauges up to date that nobody else sets.
    pub fn refresh(&self) {
        if let Doing::Serving(health) = &*self.0.read().unwrap_or_else(PoisonError::into_inner) {
            let _ = (health.damage)();
        }
    }

    /// Whether clients should be sent here, and what is wrong.
    ///
    /// A node that refuses all writes is not ready: whoever starts nodes one after the other must
    /// see it before the next. Neither is one whose seeds belong to another cluster. One that
    /// serves some of its partitions is, and says what is wrong with the others: to send nobody
    /// there would only take these away too.
    pub fn readiness(&self) -> (bool, String) {
        let (is_ready, text) = self.own_readiness();
        match &*self.1.read().unwrap_or_else(PoisonError::into_inner) {
            Some(nodes) if !is_ready => (false, format!("{text}{nodes}\n")),
            _ => (is_ready, text),
        }
    }

    fn own_readiness(&self) -> (bool, String) {
        let damage = match &*self.0.read().unwrap_or_else(PoisonError::into_inner) {
            Doing::Starting(why) => return (false, format!("{why}\n")),
            Doing::Joining(why) => return (false, why() + "\n"),
            Doing::Stopping => return (false, "stopping\n".to_owned()),
            Doing::Serving(health) => match (health.refusal)() {
                Some(why) => return (false, why + "\n"),
                None => (health.damage)(),
            },
        };
        let told = damage.sentences().map(|sentence| {
            format!("{sentence}; the node's log and `tidelog wal inspect` say what is damaged\n")
        });
        let told: String = told.collect();
        match damage.are_all_unavailable() {
            true => (false, told),
            false => (true, "ready\n".to_owned() + &told),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_ready_while_it_serves_and_takes_writes() {
        let stage = Stage::new("waiting for others");
        assert_eq!(stage.readiness(), (false, "waiting for others\n".to_owned()));
        for (refusal, expected) in [(None, (true, "ready\n")), (Some("full"), (false, "full\n"))] {
            stage.change(Doing::Serving(Health {
                refusal: Box::new(move || refusal.map(str::to_owned)),
                damage: Box::new(DamagedPartitions::default),
            }));
            assert_eq!(stage.readiness(), (expected.0, expected.1.to_owned()));
        }
        stage.change(Doing::Stopping);
        assert_eq!(stage.readiness(), (false, "stopping\n".to_owned()));
    }

    #[test]
    fn a_node_is_ready_while_it_serves_some_partition_and_names_those_that_it_does_not() {
        for (hosted, is_ready, first) in [(2, true, "ready\n1 of 2 "), (1, false, "1 of 1 ")] {
            let damage = move || {
                let mut found = DamagedPartitions { hosted, ..DamagedPartitions::default() };
                found.unavailable.add("orders", 3);
                found
            };
            let stage = Stage::new("");
            let refusal = Box::new(|| None);
            stage.change(Doing::Serving(Health { refusal, damage: Box::new(damage) }));
            let (found, text) = stage.readiness();
            assert_eq!(found, is_ready, "{text}");
            assert!(text.starts_with(first) && text.contains(": orders-3; "), "{text}");
        }
    }
}
