//! Reads replicas as a `read_committed` consumer does, and compares them with a restore point.

use std::collections::BTreeMap;

use tidelog_broker::{
    partition::Partition,
    remote_store::{LoadWait, RemoteRead},
};
use tidelog_types::{BrokerId, Entry, LeaderEpoch, Offset, TopicIdPartition};
use tidelog_wal::ReadError;

use super::contents::{DecidedBatch, LogContents, first_difference, latest_values};
use crate::{
    consumer::local_partition,
    final_checks::REPLICAS_FOR_REPAIR,
    invariants::ClusterModel,
    node::Node,
    scenario_config::RETENTION_BYTES,
    transactions::{
        clients::read_committed::{Fetched, fetch_local},
        model::replica_checks::results_for_consumer,
    },
    violation::{Check, ensure},
};

/// What a partition must have.
pub struct ExpectedLog<'a> {
    pub id: TopicIdPartition,
    pub log: &'a LogContents,
    /// Whether `retention.bytes` may have raised the start since.
    pub is_limited_by_size: bool,
    /// The check that fails if a replica differs.
    pub check: Check,
}

/// How far each replica has been read. A remote log takes several steps.
#[derive(Default)]
pub struct ReplicaReads(BTreeMap<(TopicIdPartition, BrokerId), ReplicaRead>);

#[derive(Default)]
struct ReplicaRead {
    next: Offset,
    bytes: usize,
    batches: Vec<DecidedBatch>,
    is_checked: bool,
}

impl ReplicaReads {
    /// Continues to read these replicas, and checks each one that it has read in full.
    ///
    /// # Errors
    /// Names a replica that has yet to catch up, or to serve its records.
    pub fn step(
        &mut self,
        expected: &ExpectedLog<'_>,
        replicas: &[BrokerId],
        nodes: &mut [Node],
        model: &ClusterModel,
    ) -> Result<(), String> {
        let (id, state) = (expected.id, model.state(expected.id));
        let leader = nodes.iter().find(|node| Some(node.id) == state.leader);
        let view = leader.and_then(|it| local_partition(it, id)?.offsets(state.leader_epoch).ok());
        let is_in_sync = state.isr.len() == state.replicas.len() && !state.is_reassigning();
        let stable = view.filter(|it| is_in_sync && it.last_stable_offset == it.log_end_offset);
        let end = stable.ok_or_else(|| format!("{id} has {view:?} and {state:?}"))?.log_end_offset;
        let mut result = Ok(());
        for node in nodes.iter_mut().filter(|node| replicas.contains(&node.id)) {
            let read = self.0.entry((id, node.id)).or_default();
            if !read.is_checked {
                let read = read.step(expected, end, node, model);
                result = result.and(read.map_err(|why| format!("{id}: node {} {why}", node.id)));
            }
        }
        result
    }
}

impl ReplicaRead {
    fn step(
        &mut self,
        expected: &ExpectedLog<'_>,
        end: Offset,
        node: &mut Node,
        model: &ClusterModel,
    ) -> Result<(), String> {
        let partition = local_partition(node, expected.id).ok_or("lacks the log")?;
        node.clock.install(model.time.now);
        let view = partition.local_offsets(LeaderEpoch::NONE).map_err(|error| error.to_string())?;
        if view.last_stable_offset != end {
            return Err(format!("has {view:?} and {:?}", partition.open_transactions()));
        }
        let start = view.log_start_offset.max(expected.log.start);
        self.next = self.next.max(start);
        while self.next < end {
            match self.fetch(&partition, end, node, model)? {
                Some(fetched) => self.add(fetched, expected.check),
                None => {
                    self.is_checked = true;
                    return Ok(());
                }
            }
        }
        self.compare(expected, start..end, node.id);
        self.is_checked = true;
        Ok(())
    }

    /// Returns `None` if the replica has a flipped bit, and is never repaired.
    fn fetch(
        &mut self,
        partition: &Partition,
        end: Offset,
        node: &mut Node,
        model: &ClusterModel,
    ) -> Result<Option<Fetched>, String> {
        let (id, from) = (partition.id(), self.next);
        if partition.defers_to_leader(from) {
            return Err(format!("doesn't serve offset {from}"));
        }
        match partition.try_read_remote(from, &LoadWait::default()) {
            Some(RemoteRead::Ready(Ok(block))) => {
                return Ok(Some(Fetched::from_store(&block, from..end)));
            }
            Some(RemoteRead::Ready(Err(error))) => return Err(format!("at {from}: {error}")),
            Some(RemoteRead::Loading) => return Err(format!("loads offset {from}")),
            None => {}
        }
        let result =
            partition.stable_range(from, end).or(Err(ReadError::Suspect)).and_then(|range| {
                let pending = fetch_local(partition, from..range.end_offset, range)?;
                let running = node.running.as_mut().expect("a node with a replica must be running");
                running.wal.run_reader();
                pending.try_recv().expect("the log read must have completed")
            });
        result.map(Some).or_else(|error| {
            model.damage.check_error(node, id, &error);
            *self = ReplicaRead::default(); // compaction may change the log before the next step
            let stays_damaged = model.state(id).replicas.len() < REPLICAS_FOR_REPAIR;
            if stays_damaged { Ok(None) } else { Err(format!("isn't repaired: {error}")) }
        })
    }

    fn add(&mut self, Fetched { batches, aborts }: Fetched, check: Check) {
        let next = batches.last().map(|batch| batch.batch_header().next_offset());
        ensure!(check, next > Some(self.next), "a replica serves nothing at {}", self.next);
        self.next = next.unwrap_or_default();
        self.bytes += batches.iter().map(Entry::len).sum::<usize>();
        for (header, result) in results_for_consumer(&batches, aborts) {
            let batch = batches.iter().find(|batch| batch.batch_header() == header);
            self.batches.extend(batch.map(|batch| (batch.clone(), result)));
        }
    }

    fn compare(
        &self,
        expected: &ExpectedLog<'_>,
        offsets: std::ops::Range<Offset>,
        node: BrokerId,
    ) {
        let ExpectedLog { id, log, is_limited_by_size, check } = *expected;
        let may_shrink = is_limited_by_size && self.bytes as i64 >= RETENTION_BYTES;
        ensure!(
            check,
            (offsets.start == log.start || may_shrink) && offsets.end >= log.end,
            "{id}: node {node} has {offsets:?}, and the point has {:?}",
            log.start..log.end
        );
        if log.is_compacted {
            let difference =
                first_difference(&latest_values(&self.batches), &latest_values(&log.batches));
            ensure!(check, difference.is_none(), "{id}: node {node} and the point: {difference:?}");
            return;
        }
        let is_deleted = |it: &DecidedBatch| it.0.batch_header().next_offset() <= offsets.start;
        let [found, wanted] =
            [&self.batches, &log.batches].map(|all| &all[all.partition_point(is_deleted)..]);
        let same = found.iter().zip(wanted).take_while(|(found, wanted)| found == wanted).count();
        let [found, wanted] =
            [found, wanted].map(|all| all.get(same).map(|it| (it.0.batch_header(), it.1)));
        ensure!(
            check,
            found.is_none() && wanted.is_none(),
            "{id}: node {node} has {found:?}, and the point has {wanted:?}"
        );
    }
}
