//! The planner's input: the brokers, and where each partition's replicas are.

use tidelog_types::BrokerId;

/// A cluster as the planner sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layout {
    /// Every registered broker. A replica's broker that is missing here counts as down.
    pub brokers: Vec<Broker>,
    /// Every partition, also those that must not move: they count as load.
    pub partitions: Vec<Partition>,
}

/// A registered broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Broker {
    /// The broker's id.
    pub id: BrokerId,
    /// The broker's rack. Brokers without a rack count as one rack.
    pub rack: Option<String>,
    /// Whether the broker is unfenced. One that is down gets no new replicas.
    pub is_alive: bool,
    /// Whether the broker takes new replicas and keeps its own.
    pub placement: Placement,
    /// The free disk space, if it is known.
    pub free_bytes: Option<u64>,
}

/// Whether a broker takes new replicas and keeps its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    /// It takes new replicas.
    Open,
    /// It gets no new replicas.
    Cordoned,
    /// All its replicas move to other brokers.
    Draining,
}

/// One partition and its replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Partition {
    /// The topic's name.
    pub topic: String,
    /// The partition index.
    pub index: i32,
    /// The replicas, with the preferred leader first. During a reassignment, its target replicas.
    pub replicas: Vec<BrokerId>,
    /// The in-sync replicas.
    pub isr: Vec<BrokerId>,
    /// The leader. Nothing can be copied from a partition without one.
    pub leader: Option<BrokerId>,
    /// The size of the largest replica.
    pub size_bytes: u64,
    /// The number of replicas that the partition should have.
    pub replication_factor: usize,
    /// Whether the plan may change the partition.
    pub is_movable: bool,
}
