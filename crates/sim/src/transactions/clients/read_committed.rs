//! A `read_committed` consumer that checks what any replica serves from any offset.

use std::{
    ops::Range,
    sync::mpsc::{self, TryRecvError},
};

use rand::{Rng as _, rngs::StdRng, seq::IndexedRandom as _};
use tidelog_broker::partition::Partition;
use tidelog_protocol::batch::validation;
use tidelog_remote::Block;
use tidelog_replica::StableRange;
use tidelog_types::{
    Entry, LeaderEpoch, Offset, TopicIdPartition, Uuid,
    transaction_messages::{AbortedTransaction, TransactionResult},
};
use tidelog_wal::{ReadError, ReadOutcome, SendableBatches};

use crate::{
    consumer::{READ_BYTES, local_partition, node_of_process},
    invariants::ClusterModel,
    node::Node,
    planted_bugs,
    situation_coverage::{Situation, reach},
    tiering::reads::{self, Tier},
    transactions::model::replica_checks::{check_aborts, check_delivered, results_for_consumer},
};

/// A consumer of one partition.
pub struct ReadCommittedConsumer {
    id: TopicIdPartition,
    next: Offset,
    /// The fetch in flight, and the process that serves it.
    in_flight: Option<(Uuid, PendingFetch)>,
}

type PendingFetch = mpsc::Receiver<Result<Fetched, ReadError>>;

/// The batches of a fetch response, and the aborts that it lists.
pub struct Fetched {
    pub batches: Vec<Entry>,
    pub aborts: Vec<AbortedTransaction>,
}

impl ReadCommittedConsumer {
    pub fn new(id: TopicIdPartition) -> ReadCommittedConsumer {
        ReadCommittedConsumer { id, next: Offset::ZERO, in_flight: None }
    }

    /// Fetches from a random replica, and occasionally seeks back to a random offset.
    pub fn step(&mut self, nodes: &[Node], model: &ClusterModel, random: &mut StdRng) {
        if self.in_flight.is_none() && random.random_bool(0.1) {
            if random.random_bool(0.05) {
                self.next = Offset(random.random_range(0..=self.next.0));
            }
            let node = nodes.choose(random).filter(|node| !node.is_paused(model.time.now));
            self.in_flight = node.and_then(|node| self.fetch(node, model));
        }
        let Some((process, fetch)) = self.in_flight.take() else { return };
        let Some(node) = node_of_process(nodes, process) else { return };
        match fetch.try_recv() {
            Ok(Ok(fetched)) => self.check(node, fetched, model),
            Err(TryRecvError::Empty) => self.in_flight = Some((process, fetch)),
            Ok(Err(_)) | Err(TryRecvError::Disconnected) => {} // the other consumers check errors
        }
    }

    /// Starts a read as a Fetch request does. A remote block is checked at once.
    fn fetch(&mut self, node: &Node, model: &ClusterModel) -> Option<(Uuid, PendingFetch)> {
        let partition = local_partition(node, self.id)?;
        node.clock.install(model.time.now);
        let view = partition.local_offsets(LeaderEpoch::NONE).ok()?;
        self.next = self.next.max(view.log_start_offset);
        if let Tier::Remote(block) = reads::read(node, &partition, self.next, model) {
            let fetched = Fetched::from_store(&*block?, self.next..view.last_stable_offset);
            self.check(node, fetched, model);
            return None;
        }
        let range = partition.stable_range(self.next, view.last_stable_offset).ok()?;
        let offsets = self.next..planted_bugs::transactions::stable_end(&view, &range);
        if offsets.is_empty() {
            return None;
        }
        if !partition.is_leader() {
            reach(Situation::CommittedReadFromFollower);
        }
        let receiver = fetch_local(&partition, offsets, range).ok()?;
        Some((node.running.as_ref()?.incarnation_id, receiver))
    }

    fn check(&mut self, node: &Node, Fetched { batches, aborts }: Fetched, model: &ClusterModel) {
        if model.unclean_elections.is_some() {
            for (header, result) in results_for_consumer(&batches, aborts) {
                if result == TransactionResult::Commit {
                    model.transactions.check_read_as_committed(self.id, &header);
                }
            }
            self.next = batches.last().map_or(self.next, |it| it.batch_header().next_offset());
            return;
        }
        let log = &model.partitions[&self.id];
        if log.committed_end == log.high_watermark {
            let replica = format_args!("{log}: node {}", node.id);
            check_aborts(replica, &log.transactions, &batches, &aborts);
            check_delivered(replica, &log.transactions, &batches, aborts);
        }
        for batch in &batches {
            log.check_read(node.id, self.next, batch, model.time);
            self.next = self.next.max(batch.batch_header().next_offset());
        }
    }
}

impl Fetched {
    pub fn from_store(block: &Block, offsets: Range<Offset>) -> Fetched {
        let aborts: Vec<_> = block.aborts_from(offsets.start).collect();
        if !aborts.is_empty() {
            reach(Situation::AbortsReadFromStore);
        }
        Fetched { batches: block.read(offsets, READ_BYTES, true), aborts }
    }

    fn from_disk(read: SendableBatches, recent_aborts: Vec<AbortedTransaction>) -> Fetched {
        assert!(read.file.is_none(), "a read from a simulated disk returned a file descriptor");
        if !read.aborts.is_empty() {
            reach(Situation::AbortsReadFromFile);
        }
        let batches = read.chunks.into_iter().flat_map(validation::split).collect();
        Fetched { batches, aborts: [read.aborts, recent_aborts].concat() }
    }
}

/// Starts to read these offsets of a stable range from the local log.
///
/// # Errors
/// If the log rejects the read.
pub fn fetch_local(
    partition: &Partition,
    offsets: Range<Offset>,
    range: StableRange,
) -> Result<PendingFetch, ReadError> {
    let (log, aborts) = (partition.log(), range.aborts);
    let (sender, receiver) = mpsc::sync_channel(1);
    let respond = move |result| drop(sender.send(result)); // the topic may have been deleted
    match log.read_with_aborts(offsets, READ_BYTES, true, &range.abort_files)? {
        ReadOutcome::Entries(batches) => respond(Ok(Fetched { batches, aborts })),
        ReadOutcome::Cold(read) => {
            let done = move |result: Result<_, _>| {
                respond(result.map(|read| Fetched::from_disk(read, aborts)));
            };
            log.send_cold(read, Box::new(done))?;
        }
    }
    Ok(receiver)
}
