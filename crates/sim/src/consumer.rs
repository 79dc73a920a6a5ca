//! Simulated consumers that verify what they read, and helpers that find a partition on a node.

use std::{
    sync::{Arc, mpsc},
    time::Duration,
};

use rand::{Rng as _, rngs::StdRng};
use tidelog_broker::partition::Partition;
use tidelog_protocol::batch::validation;
use tidelog_types::{Entry, LeaderEpoch, Offset, TopicIdPartition, Uuid};
use tidelog_wal::{ReadError, ReadOutcome};

use crate::{
    invariants::ClusterModel,
    node::Node,
    planted_bugs::{self, PlantedBug},
    tiering::reads::{self, Tier},
};

/// The maximum number of bytes in one consumer fetch.
pub const READ_BYTES: usize = 8 << 10;

/// Delivers the result of a read, at once or when the node's reader has run.
pub type PendingRead = mpsc::Receiver<Result<Vec<Entry>, ReadError>>;

/// A consumer of one partition.
pub struct Consumer {
    id: TopicIdPartition,
    next: Offset,
    /// The read in flight, and the process that serves it.
    reading: Option<(Uuid, PendingRead)>,
}

impl Consumer {
    pub fn new(id: TopicIdPartition) -> Consumer {
        Consumer { id, next: Offset::ZERO, reading: None }
    }

    /// Fetches from a random replica, leader or follower, and occasionally seeks back.
    pub fn step(
        &mut self,
        nodes: &[Node],
        model: &ClusterModel,
        random: &mut StdRng,
        now: Duration,
    ) {
        self.receive(nodes, model);
        if self.reading.is_some() {
            return;
        }
        match random.random_range(0..500) {
            0 if model.tiering.is_some() => {
                self.next = Offset(random.random_range(0..=self.next.0))
            }
            0 => self.next = Offset::ZERO,
            1..150 => {}
            _ => return, // the consumer is busy processing records
        }
        let node = &nodes[random.random_range(0..nodes.len())];
        let Some(partition) = local_partition(node, self.id).filter(|_| !node.is_paused(now))
        else {
            return;
        };
        node.clock.install(now);
        let Ok(view) = partition.local_offsets(LeaderEpoch::NONE) else { return };
        self.next = self.next.max(view.log_start_offset);
        let end = planted_bugs::readable_end(&view);
        if self.next >= end {
            return;
        }
        match reads::read(node, &partition, self.next, model) {
            Tier::Local => {
                let running =
                    node.running.as_ref().expect("a node that serves a replica must be running");
                self.reading = Some((running.incarnation_id, read(&partition, self.next, end)));
                self.receive(nodes, model);
            }
            Tier::Remote(Some(block)) => {
                self.check(node, &block.read(self.next..end, READ_BYTES, true), model);
            }
            Tier::Remote(None) => {}
        }
    }

    fn receive(&mut self, nodes: &[Node], model: &ClusterModel) {
        let Some((process_id, reading)) = self.reading.take() else { return };
        let Some(node) = node_of_process(nodes, process_id) else { return };
        match reading.try_recv() {
            Err(mpsc::TryRecvError::Empty) => self.reading = Some((process_id, reading)),
            Err(mpsc::TryRecvError::Disconnected) => {} // the log was removed
            Ok(Ok(entries)) => self.check(node, &entries, model),
            Ok(Err(error)) if self.is_outdated(node, &error) => {}
            Ok(Err(error)) => model.damage.check_error(node, self.id, &error),
        }
    }

    fn check(&mut self, node: &Node, entries: &[Entry], model: &ClusterModel) {
        for entry in entries {
            model.partitions[&self.id].check_read(node.id, self.next, entry, model.time);
            self.next = self.next.max(entry.batch_header().next_offset());
        }
    }

    /// Whether retention, a reset or a reassignment removed the offset while the read was queued.
    fn is_outdated(&self, node: &Node, error: &ReadError) -> bool {
        let has_offset = local_partition(node, self.id).is_some_and(|partition| {
            let log = partition.log();
            (log.log_start_offset()..log.durable_end_offset()).contains(&self.next)
        });
        !has_offset && matches!(error, ReadError::OffsetOutOfRange { .. } | ReadError::Closed)
    }
}

/// Starts a read as a Fetch request does.
pub fn read(partition: &Partition, from: Offset, to: Offset) -> PendingRead {
    let (sender, receiver) = mpsc::sync_channel(1);
    let result = match partition.read(from, to, READ_BYTES, true) {
        Ok(ReadOutcome::Entries(entries)) => Ok(entries),
        Ok(ReadOutcome::Cold(cold)) => {
            let sender = sender.clone();
            let done = move |pieces: Result<Vec<_>, _>| {
                let split = |pieces: Vec<_>| pieces.into_iter().flat_map(validation::split);
                // The consumer's topic may have been deleted.
                let _ = sender.send(pieces.map(|pieces| split(pieces).collect()));
            };
            match partition.log().read_cold(cold, Box::new(done)) {
                Ok(()) => return receiver,
                Err(error) => Err(error),
            }
        }
        Err(error) => Err(error),
    };
    sender.send(result).expect("the fetch result's receiver must be open");
    receiver
}

/// Returns the partition if this node is running and has a replica of it.
pub fn local_partition(node: &Node, id: TopicIdPartition) -> Option<Arc<Partition>> {
    let topics = node.running.as_ref()?.broker.replicas().topics();
    topics.with_id(id.topic_id)?.log(id.partition).cloned()
}

/// Returns the partition if this node serves clients as its leader. Install the node's clock first.
pub fn leader_partition(node: &Node, id: TopicIdPartition) -> Option<Arc<Partition>> {
    let topics = node.running.as_ref()?.broker.replicas().topics();
    let topic = topics.with_id(id.topic_id)?;
    match planted_bugs::is_enabled(PlantedBug::LeaseIgnored) {
        true => topic.partition(id.partition).ok().cloned(),
        false => topic.partition_for_client(id.partition).ok().cloned(),
    }
}

/// Returns the node that runs the process with this incarnation id.
pub fn node_of_process(nodes: &[Node], incarnation_id: Uuid) -> Option<&Node> {
    let is_it = |node: &&Node| {
        node.running.as_ref().is_some_and(|running| running.incarnation_id == incarnation_id)
    };
    nodes.iter().find(is_it)
}
