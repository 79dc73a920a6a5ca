//! The clients of a scenario with transactions.

mod call;
mod copier;
mod late_requests;
mod offsets;
mod producer;
pub mod read_committed;

use std::{collections::BTreeMap, time::Duration};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tidelog_metadata::MetadataImage;
use tidelog_types::{TopicIdPartition, Uuid};

use self::{
    copier::Copier, late_requests::LateRequests, offsets::OffsetClient,
    read_committed::ReadCommittedConsumer,
};
use super::CopierId;
use crate::{invariants::ClusterModel, node::Node, scenario_config::TransactionPlan};

/// Producer ids of copiers start above those of all other producers.
const FIRST_NUMBER: i64 = 1_000_000;

/// The copiers, the clients that read what they write, and their random stream.
pub struct TransactionClients {
    random: StdRng,
    copiers: Vec<Copier>,
    consumers: BTreeMap<TopicIdPartition, ReadCommittedConsumer>,
    offset_client: OffsetClient,
    shared: SharedState,
    healed_at: Option<Duration>,
}

/// The state that all clients use.
#[derive(Default)]
struct SharedState {
    late_requests: LateRequests,
    /// The input from which each copier fills each output.
    inputs: BTreeMap<(CopierId, TopicIdPartition), i32>,
    numbers_used: i64,
    /// See [`TransactionPlan::idle_max`].
    idle_max: Duration,
    /// See [`TransactionPlan::has_steady_clients`].
    is_steady: bool,
    /// Whether the next EndTxn of version 1 arrives late, even if the clients are steady.
    delays_end_txn: bool,
}

/// What a client needs during one step.
struct ClientContext<'a> {
    nodes: &'a [Node],
    model: &'a mut ClusterModel,
    random: &'a mut StdRng,
    shared: &'a mut SharedState,
    /// Whether clients crash and requests arrive late.
    has_faults: bool,
}

impl TransactionClients {
    pub fn new(seed: u64, plan: &TransactionPlan) -> TransactionClients {
        TransactionClients {
            random: StdRng::seed_from_u64(seed ^ 0xc091e5),
            copiers: CopierId::all().map(Copier::new).collect(),
            consumers: BTreeMap::new(),
            offset_client: OffsetClient::default(),
            shared: SharedState {
                idle_max: plan.idle_max,
                is_steady: plan.has_steady_clients,
                ..SharedState::default()
            },
            healed_at: None,
        }
    }

    /// Steps every client. All topics but the temporary one must exist.
    pub fn step(&mut self, nodes: &[Node], model: &mut ClusterModel) {
        let TransactionClients { random, shared, consumers, .. } = self;
        let now = model.time.now;
        shared.late_requests.step(nodes, model, now);
        consumers.retain(|id, _| model.partitions.contains_key(id));
        for id in model.partitions.keys() {
            let consumer = consumers.entry(*id).or_insert_with(|| ReadCommittedConsumer::new(*id));
            consumer.step(nodes, model, random);
        }
        let has_faults = self.healed_at.is_none() && !shared.is_steady;
        let context = &mut ClientContext { nodes, model, random, shared, has_faults };
        self.copiers.iter_mut().for_each(|copier| copier.step(context, self.healed_at));
        self.offset_client.step(context);
        self.healed_at.into_iter().for_each(|at| model.transactions.check_timeouts(at, now));
    }

    /// Ends the clients' faults. Call it when the cluster's faults end.
    pub fn heal(&mut self, nodes: &[Node], model: &mut ClusterModel) {
        let TransactionClients { random, shared, .. } = self;
        self.healed_at = Some(model.time.now);
        let context = &mut ClientContext { nodes, model, random, shared, has_faults: false };
        self.copiers.iter_mut().for_each(|copier| copier.heal(context));
    }

    /// Makes the copiers send nothing before this time.
    pub fn stall(&mut self, until: Duration) {
        self.copiers.iter_mut().for_each(|copier| copier.stall(until));
    }

    /// Breaks the connection of the next EndTxn of version 1, which then arrives late.
    pub fn delay_next_end_txn(&mut self) {
        self.shared.delays_end_txn = true;
    }

    /// Checks that all copiers have stopped, and that none of their requests is left.
    ///
    /// # Errors
    /// Names what is still running.
    pub fn are_done(&self) -> Result<(), String> {
        self.copiers.iter().try_for_each(Copier::is_done)?;
        let is_quiet = self.shared.late_requests.is_empty();
        is_quiet.then_some(()).ok_or_else(|| "a late request has no response".to_owned())
    }

    /// Returns the input from which each copier fills each output.
    pub fn inputs(&self) -> &BTreeMap<(CopierId, TopicIdPartition), i32> {
        &self.shared.inputs
    }

    /// Checks that each output has as many records as its input's committed offset says. All
    /// transactions must have ended.
    pub fn check_offsets_match_outputs(&self, model: &ClusterModel) {
        for ((copier, output), input) in &self.shared.inputs {
            if model.partitions.contains_key(output) {
                model.transactions.check_offset_matches(*copier, *input, *output);
            }
        }
    }
}

impl SharedState {
    /// Returns a number that is higher than all before, for an id or an offset.
    fn next_number(&mut self) -> i64 {
        self.numbers_used += 1;
        FIRST_NUMBER + self.numbers_used
    }

    /// Returns the partition index under which a copier commits its progress for an output.
    fn input(&mut self, copier: CopierId, output: TopicIdPartition) -> i32 {
        let unused = offsets::SHARED_INPUT + 1 + self.inputs.len() as i32;
        *self.inputs.entry((copier, output)).or_insert(unused)
    }
}

impl ClientContext<'_> {
    /// Returns the process that leads a partition according to a random node, which may be wrong.
    fn leader_of(&mut self, id: TopicIdPartition) -> Option<Uuid> {
        let metadata = self.nodes.choose(self.random)?.running.as_ref()?.broker.published();
        self.leader_in(&metadata, id)
    }

    fn leader_in(&self, metadata: &MetadataImage, id: TopicIdPartition) -> Option<Uuid> {
        let leader = metadata.topics().partition(id)?.leader?;
        let node = self.nodes.iter().find(|node| node.id == leader)?;
        Some(node.running.as_ref()?.incarnation_id)
    }

    fn delay_up_to(&mut self, max: Duration) -> Duration {
        self.random.random_range(Duration::ZERO..=max)
    }
}
