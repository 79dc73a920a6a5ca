//! The cluster and topic configuration of a simulation, derived from its seed and mode.

use std::time::Duration;

use clap::ValueEnum;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tidelog_metadata::{CreateTopic, ReplicaAssignment};
use tidelog_types::{BrokerId, Uuid};

use crate::{
    consumer_group::OFFSETS_TOPIC,
    planted_bugs::{self, PlantedBug},
    tiering::TieringPlan,
    transactions::{COPIERS, STATE_TOPIC},
};

/// The topic that exists in every simulation.
pub const TOPIC: &str = "orders";
/// The Streams group for which retention may wait.
pub const NAMED_GROUP: &str = "billing";
/// The topic that is deleted and created again.
pub const TEMPORARY_TOPIC: &str = "scratch";
/// The name under which an operator restores a topic.
pub const RESTORED_TOPIC: &str = "restored";
/// The compacted topic of clients.
pub const COMPACTED: TopicPlan =
    TopicPlan { name: "prices", partitions: 1, cleanup: Cleanup::Compact };
/// The number of racks in a rack-aware scenario.
pub const RACKS: usize = 3;
/// `retention.ms` of a topic with [`Cleanup::Age`].
pub const RETENTION: Duration = Duration::from_millis(1500);
/// `retention.bytes` of a topic with [`Cleanup::Size`].
pub const RETENTION_BYTES: i64 = 24 << 10;
/// `delete.retention.ms` of a topic with [`Cleanup::Compact`].
pub const DELETE_RETENTION: Duration = Duration::from_millis(300);

/// The replicas of partitions that may lose records, so that the seed decides which ones lose them
/// together. Half of the pairs avoid the first controller.
static LOSING_PAIRS: [[i32; 2]; 4] = [[2, 3], [3, 2], [1, 2], [3, 1]];

/// The kinds of faults that a simulation injects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Many short faults of all kinds. No acknowledged record may be lost.
    #[default]
    Safety,
    /// Permanent faults, or only mild slowness. Writes must also continue.
    Liveness,
}

/// All parameters of a simulation except its faults.
#[derive(Debug, Clone)]
pub struct Scenario {
    pub seed: u64,
    pub mode: Mode,
    /// Whether the only faults are short pauses and slightly slow disks.
    pub is_mild: bool,
    pub nodes: usize,
    pub has_racks: bool,
    pub timings: Timings,
    /// The size of the tail cache, which holds records that aren't in a segment yet.
    pub tail_bytes_max: u64,
    pub topics: Vec<TopicPlan>,
    pub replicas: i16,
    pub min_insync: u32,
    pub transactions: Option<TransactionPlan>,
    /// Whether `auto.balance.enable` is on.
    pub auto_balances: bool,
    /// Whether an operator decommissions a node.
    pub decommissions: bool,
    /// Whether a consumer group (KIP-848) and a share group read the topic.
    pub has_modern_groups: bool,
    /// Whether [`TOPIC`] has [`NAMED_GROUP`] in `retention.groups`.
    pub has_named_group: bool,
    /// Whether unclean elections lose records. See `unclean_elections.rs`.
    pub loses_records: bool,
    /// Set if the nodes share a store.
    pub tiering: Option<TieringPlan>,
    /// `backup.interval.ms`, if backups are on.
    pub backup_interval: Option<Duration>,
    /// Whether this is the new cluster into which a run restores its own. It has no clients.
    pub is_restore_target: bool,
    /// Whether an operator creates and promotes a mirror.
    pub has_mirror: bool,
    /// Whether the plain producers are idempotent. If not, nothing may fail.
    pub has_idempotence: bool,
    /// Whether a further producer writes with `acks=1`.
    pub has_leader_acks: bool,
    /// Whether the only random faults are slow links and an operator's planned changes.
    pub has_only_planned_changes: bool,
    /// Set in a written scenario. Otherwise the controller places the replicas.
    pub placement: Option<Placement>,
}

/// The node ids of the replicas of every partition, with the preferred leader first.
#[derive(Debug, Clone, Copy)]
pub struct Placement {
    client_topics: &'static [i32],
    internal_topics: &'static [i32],
}

/// The parameters of a scenario with transactions.
#[derive(Debug, Clone, Copy)]
pub struct TransactionPlan {
    /// The number of partitions of `__transaction_state`.
    pub state_partitions: i32,
    /// Whether each copier starts with nearly exhausted epochs.
    pub starts_exhausted: [bool; COPIERS],
    /// The maximum time between two transactions of a producer.
    pub idle_max: Duration,
    /// Whether the copiers have no faults of their own, and wait for an outage to end. A producer
    /// of version 1 then keeps its epoch through an election.
    pub has_steady_clients: bool,
}

/// The timeouts of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timings {
    /// Short timeouts, so that short faults exceed them.
    Short,
    /// The defaults. Without real-time scheduling the server chooses longer Raft ticks.
    Default { is_real_time: bool },
}

/// A topic that clients write to.
#[derive(Debug, Clone, Copy)]
pub struct TopicPlan {
    pub name: &'static str,
    pub partitions: i32,
    pub cleanup: Cleanup,
}

/// The cleanup policy of a simulated topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cleanup {
    /// Nothing is removed: the default retention of a week is longer than any run.
    Keep,
    /// Retention deletes records older than [`RETENTION`].
    Age,
    /// Retention deletes records beyond [`RETENTION_BYTES`].
    Size,
    /// Compaction removes superseded records, and tombstones after [`DELETE_RETENTION`].
    Compact,
}

impl Scenario {
    /// Returns the scenario of a seed, without tiered storage.
    pub fn new(seed: u64, mode: Mode) -> Scenario {
        let random = &mut StdRng::seed_from_u64(seed ^ 0x5ce9);
        let is_liveness = mode == Mode::Liveness;
        let is_large = random.random_bool(if is_liveness { 0.4 } else { 0.3 });
        let timings = match is_liveness || random.random_bool(0.25) {
            true => Timings::Default { is_real_time: random.random() },
            false => Timings::Short,
        };
        let mut scenario = Scenario {
            seed,
            mode,
            is_mild: is_liveness && random.random_bool(0.25),
            nodes: if is_large { random.random_range(4..=6) } else { 3 },
            has_racks: random.random_bool(if is_large { 0.6 } else { 0.2 }),
            timings,
            tail_bytes_max: if random.random() { 64 << 10 } else { 512 << 10 },
            topics: topics(mode, random),
            replicas: if random.random_bool(0.25) { 2 } else { 3 },
            min_insync: random.random_range(1..=2),
            has_modern_groups: StdRng::seed_from_u64(seed ^ 0x932).random_ratio(1, 4),
            placement: None,
            ..Scenario::plain(seed)
        };
        let random = &mut StdRng::seed_from_u64(seed ^ 0x7a25);
        if seed % 12 == 8 {
            return scenario.with_unclean_elections(random);
        }
        if !is_liveness && seed % 4 == 1 {
            scenario.has_leader_acks = true;
            scenario.has_only_planned_changes = seed % 8 == 1;
            // The check of retention by size must know the fate of every batch.
            for topic in scenario.topics.iter_mut().filter(|it| it.cleanup == Cleanup::Size) {
                topic.cleanup = Cleanup::Age;
            }
        }
        // Transactions make a run up to three times as expensive.
        if random.random_ratio(1, if is_liveness { 16 } else { 8 }) {
            scenario.add_transactions(random);
        }
        let random = &mut StdRng::seed_from_u64(seed ^ 0xba1a);
        if is_large && !scenario.is_mild && random.random() {
            scenario.decommissions = !is_liveness && random.random();
            scenario.auto_balances = !scenario.decommissions || random.random();
        }
        scenario
    }

    /// Returns the cluster from which written scenarios start: three nodes, one partition and no
    /// optional feature. Node 1 is the first controller and leads the internal topics. Node 2 leads
    /// the clients' partitions, so that its requests to both cross the network.
    pub fn plain(seed: u64) -> Scenario {
        Scenario {
            seed,
            mode: Mode::Safety,
            is_mild: false,
            nodes: 3,
            has_racks: false,
            timings: Timings::Short,
            tail_bytes_max: 512 << 10,
            topics: vec![TopicPlan { name: TOPIC, partitions: 1, cleanup: Cleanup::Keep }],
            replicas: 3,
            min_insync: 2,
            transactions: None,
            auto_balances: false,
            decommissions: false,
            has_modern_groups: false,
            loses_records: false,
            tiering: None,
            backup_interval: None,
            is_restore_target: false,
            has_mirror: false,
            has_named_group: false,
            has_idempotence: true,
            has_leader_acks: false,
            has_only_planned_changes: false,
            placement: Some(Placement { client_topics: &[2, 3, 1], internal_topics: &[1, 3, 2] }),
        }
    }

    /// Returns a cluster of this many nodes with default settings, which all start together.
    pub fn idle(seed: u64, nodes: usize) -> Scenario {
        Scenario {
            nodes,
            timings: Timings::Default { is_real_time: true },
            has_racks: false,
            transactions: None,
            auto_balances: false,
            loses_records: false,
            ..Scenario::new(seed, Mode::Liveness)
        }
    }

    /// Adds a store and backups. Half of these scenarios have tiered topics, or else all of them.
    pub fn with_backups(mut self, is_tiered: bool) -> Scenario {
        let random = &mut StdRng::seed_from_u64(self.seed ^ 0xbac2);
        // Only transactions show whether the cuts are consistent.
        if self.transactions.is_none() && random.random_ratio(1, 4) {
            self.add_transactions(random);
        }
        // A restore drops the copiers' offsets for inputs that are no partitions of this topic.
        for topic in self.topics.iter_mut().filter(|topic| topic.name == TOPIC) {
            topic.partitions = topic.partitions.max(1 + i32::from(self.transactions.is_some()));
        }
        let tiering = TieringPlan::new(&self).for_backups(is_tiered, random);
        let interval = Duration::from_millis(random.random_range(200..900));
        Scenario { tiering: Some(tiering), backup_interval: Some(interval), ..self }
    }

    /// Adds a mirror. The other clients keep one partition, because the mirror brings up to six.
    pub fn with_mirror(self) -> Scenario {
        Scenario {
            topics: vec![TopicPlan { name: TOPIC, partitions: 1, cleanup: Cleanup::Keep }],
            transactions: None,
            auto_balances: false,
            decommissions: false,
            has_modern_groups: false,
            loses_records: false,
            has_mirror: true,
            ..self
        }
    }

    /// Returns an empty cluster of another size, with the same kind of store.
    pub fn restore_target(&self) -> Scenario {
        let random = &mut StdRng::seed_from_u64(self.seed ^ 0x7a26e7);
        let sizes = Vec::from_iter([1, 2, 3, 4, 5].into_iter().filter(|it| *it != self.nodes));
        Scenario {
            mode: Mode::Safety,
            nodes: *sizes.choose(random).expect("the list of random choices must not be empty"),
            timings: Timings::Short,
            topics: Vec::new(),
            transactions: None,
            auto_balances: false,
            decommissions: false,
            loses_records: false,
            backup_interval: self.backup_interval.filter(|_| random.random_ratio(1, 3)),
            is_restore_target: true,
            placement: None,
            ..self.clone()
        }
    }

    pub fn cluster_id(&self) -> Uuid {
        Uuid([7 + u8::from(self.is_restore_target); 16])
    }

    /// Whether the nodes after the first three join while faults are being injected.
    pub fn has_late_nodes(&self) -> bool {
        self.mode == Mode::Safety && self.placement.is_none()
    }

    /// Whether the controller may move replicas by itself.
    pub fn has_automatic_moves(&self) -> bool {
        self.auto_balances || self.decommissions
    }

    /// Whether this topic is tiered, at once or later.
    pub fn tiers(&self, topic: &TopicPlan) -> bool {
        self.tiering.is_some_and(|plan| plan.tiers_topics) && topic.cleanup != Cleanup::Compact
    }

    /// With two replicas and a minimum ISR of one, records can be lost while a quorum runs.
    fn with_unclean_elections(self, random: &mut StdRng) -> Scenario {
        let transactions = TransactionPlan {
            state_partitions: random.random_range(1..=2),
            starts_exhausted: [false; COPIERS],
            idle_max: Duration::from_millis(40),
            has_steady_clients: random.random(),
        };
        let topic = TopicPlan { name: TOPIC, partitions: 2, cleanup: Cleanup::Keep };
        Scenario {
            is_mild: false,
            topics: vec![topic, COMPACTED],
            replicas: 2,
            min_insync: 1,
            transactions: Some(transactions),
            has_modern_groups: true,
            loses_records: true,
            ..self
        }
    }

    fn add_transactions(&mut self, random: &mut StdRng) {
        let (state_partitions, starts_exhausted) = (random.random_range(1..=2), random.random());
        let idle_max = Duration::from_millis(if self.mode == Mode::Safety { 40 } else { 600 });
        self.transactions = Some(TransactionPlan {
            state_partitions,
            starts_exhausted,
            idle_max,
            has_steady_clients: false,
        });
        if self.topic(COMPACTED.name).is_none() && random.random() {
            self.topics[0].partitions = (self.topics[0].partitions - 1).max(1);
            self.topics.push(COMPACTED);
        }
    }

    /// Returns the rack of a node, both numbered from 0. Adjacent nodes share a rack, so that the
    /// initial voters aren't already spread over the racks.
    pub fn rack(&self, node: usize) -> Option<usize> {
        self.has_racks.then_some(node * RACKS / self.nodes)
    }

    pub fn topic(&self, name: &str) -> Option<&TopicPlan> {
        self.topics.iter().find(|topic| topic.name == name)
    }

    /// All topics, the internal ones included.
    pub fn all_topics(&self) -> impl Iterator<Item = TopicPlan> {
        let internal = |name, partitions| TopicPlan { name, partitions, cleanup: Cleanup::Compact };
        let state = self.transactions.map(|plan| internal(STATE_TOPIC, plan.state_partitions));
        self.topics.iter().copied().chain([internal(OFFSETS_TOPIC, 1)]).chain(state)
    }

    /// The requests that create all topics.
    pub fn create_requests(&self) -> Vec<CreateTopic> {
        let random = &mut StdRng::seed_from_u64(self.seed ^ 0x1055);
        let place = |request: CreateTopic| match self.placement {
            Some(it) if request.is_internal => assigned(request, || it.internal_topics),
            Some(it) => assigned(request, || it.client_topics),
            None if self.loses_records => {
                assigned(request, || &LOSING_PAIRS[random.random_range(0..LOSING_PAIRS.len())])
            }
            None => request,
        };
        self.all_topics().map(|topic| self.create_request(&topic)).map(place).collect()
    }

    fn create_request(&self, topic: &TopicPlan) -> CreateTopic {
        let is_unclean =
            self.loses_records || planted_bugs::is_enabled(PlantedBug::ElectedOutsideIsr);
        let mut configs = vec![
            ("min.insync.replicas", self.min_insync.to_string()),
            ("segment.bytes", "8192".to_owned()),
            ("file.delete.delay.ms", "100".to_owned()),
            ("unclean.leader.election.enable", is_unclean.to_string()),
        ];
        match topic.cleanup {
            Cleanup::Keep => {}
            Cleanup::Age => configs.push(("retention.ms", RETENTION.as_millis().to_string())),
            Cleanup::Size => configs.push(("retention.bytes", RETENTION_BYTES.to_string())),
            Cleanup::Compact => configs.extend([
                ("cleanup.policy", "compact".to_owned()),
                ("min.cleanable.dirty.ratio", "0.1".to_owned()),
                ("delete.retention.ms", DELETE_RETENTION.as_millis().to_string()),
            ]),
        }
        if self.has_named_group && topic.name == TOPIC {
            configs.push(("retention.groups", NAMED_GROUP.to_owned()));
        }
        let tiering = self.tiering.iter().filter(|_| self.tiers(topic));
        configs.extend(tiering.flat_map(TieringPlan::topic_settings));
        CreateTopic {
            name: topic.name.to_owned(),
            num_partitions: topic.partitions,
            replication_factor: self.replicas,
            assignments: Vec::new(),
            configs: configs.into_iter().map(|(key, value)| (key.into(), Some(value))).collect(),
            is_internal: self.topic(topic.name).is_none(),
        }
    }
}

/// The parts from which written scenarios build their clusters.
impl Scenario {
    pub fn with_topic(self, partitions: i32, cleanup: Cleanup) -> Scenario {
        Scenario { topics: vec![TopicPlan { name: TOPIC, partitions, cleanup }], ..self }
    }

    pub fn with_leader_acks(self) -> Scenario {
        Scenario { has_leader_acks: true, ..self }
    }

    /// Adds the topic that an operator may delete.
    pub fn with_temporary_topic(mut self) -> Scenario {
        self.topics.push(TopicPlan {
            name: TEMPORARY_TOPIC,
            partitions: 1,
            cleanup: Cleanup::Keep,
        });
        self
    }

    pub fn placed_on(
        self,
        client_topics: &'static [i32],
        internal_topics: &'static [i32],
    ) -> Scenario {
        let placement = Some(Placement { client_topics, internal_topics });
        Scenario { replicas: client_topics.len() as i16, placement, ..self }
    }

    pub fn with_default_timings(self) -> Scenario {
        Scenario { timings: Timings::Default { is_real_time: true }, ..self }
    }

    /// Adds the availability rule, and the default timeouts under which it holds.
    pub fn in_liveness_mode(self) -> Scenario {
        Scenario { mode: Mode::Liveness, ..self.with_default_timings() }
    }

    /// Adds copiers that have no faults of their own.
    pub fn with_transactions(self) -> Scenario {
        let transactions = Some(TransactionPlan {
            state_partitions: 1,
            starts_exhausted: [false; COPIERS],
            idle_max: Duration::from_millis(10),
            has_steady_clients: true,
        });
        Scenario { transactions, ..self }
    }

    /// Allows unclean elections. The internal topics have no replica on the clients' leader.
    pub fn with_losses(self) -> Scenario {
        let cluster = self.with_transactions().placed_on(&[2, 3], &[1, 3]);
        Scenario { min_insync: 1, has_modern_groups: true, loses_records: true, ..cluster }
    }

    /// Tiers the topic. A sweep epoch lasts a quarter of `backup_retention`.
    pub fn with_tiering(self, backup_retention: Duration) -> Scenario {
        Scenario { tiering: Some(TieringPlan::plain(backup_retention)), ..self }
    }

    /// Takes a restore point five times a second.
    pub fn with_points(self, backup_retention: Duration) -> Scenario {
        let plan = TieringPlan::plain(backup_retention);
        let tiering = Some(TieringPlan { tiers_topics: false, ..plan });
        Scenario { tiering, backup_interval: Some(Duration::from_millis(200)), ..self }
    }
}

/// Assigns each partition to the nodes that `choose` returns.
fn assigned(request: CreateTopic, mut choose: impl FnMut() -> &'static [i32]) -> CreateTopic {
    let assign = |partition| {
        let broker_ids = choose().iter().copied().map(BrokerId).collect();
        ReplicaAssignment { partition, broker_ids }
    };
    let assignments = (0..request.num_partitions).map(assign).collect();
    CreateTopic { num_partitions: -1, replication_factor: -1, assignments, ..request }
}

fn topics(mode: Mode, random: &mut StdRng) -> Vec<TopicPlan> {
    if mode == Mode::Liveness {
        return vec![TopicPlan { name: TOPIC, partitions: 3, cleanup: Cleanup::Keep }];
    }
    let cleanups = [Cleanup::Keep, Cleanup::Keep, Cleanup::Age, Cleanup::Size];
    let cleanup = *cleanups.choose(random).expect("the list of random choices must not be empty");
    let mut topics = Vec::new();
    if random.random_bool(0.35) {
        topics.push(COMPACTED);
    }
    if random.random_bool(0.2) {
        topics.push(TopicPlan { name: TEMPORARY_TOPIC, partitions: 1, cleanup });
    }
    let partitions = random.random_range(1..=3 - topics.len() as i32);
    topics.push(TopicPlan { name: TOPIC, partitions, cleanup });
    topics
}
