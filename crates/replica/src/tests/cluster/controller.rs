//! A minimal model controller for one partition, with leader elections, ISR and ELR (KIP-966).

use tidelog_types::{
    BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, PartitionEpoch,
    replication_messages::{IsrRequest, IsrState},
};

use super::NODES;
use crate::Leadership;

/// One version of the model cluster's metadata.
#[derive(Debug, Clone)]
pub(super) struct Metadata {
    pub leader: Option<usize>,
    pub leader_epoch: i32,
    pub partition_epoch: i32,
    pub isr: Vec<usize>,
    /// Eligible leader replicas: complete, though not in sync.
    pub elr: Vec<usize>,
    pub brokers: [Broker; NODES],
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Broker {
    pub epoch: i64,
    pub is_fenced: bool,
}

/// The model controller, which keeps every committed version of the metadata.
#[derive(Debug)]
pub(super) struct Controller {
    pub committed: Vec<Metadata>,
    pub min_isr: usize,
    /// Whether a replica that lacks records may be elected if no complete one is available.
    pub is_unclean: bool,
}

impl Controller {
    pub fn new(min_isr: usize, is_unclean: bool) -> Controller {
        let first = Metadata {
            leader: Some(0),
            leader_epoch: 0,
            partition_epoch: 0,
            isr: (0..NODES).collect(),
            elr: Vec::new(),
            brokers: [Broker::default(); NODES],
        };
        Controller { committed: vec![first], min_isr, is_unclean }
    }

    pub fn latest(&self) -> &Metadata {
        self.committed.last().expect("there is a first")
    }

    /// Fences a broker, whether or not it has really failed.
    pub fn fence(&mut self, node: usize) {
        let mut next = self.latest().clone();
        next.brokers[node].is_fenced = true;
        if next.isr.contains(&node) {
            let isr = next.isr.iter().copied().filter(|id| *id != node).collect();
            self.set_isr(&mut next, isr);
        }
        self.commit(next);
    }

    /// Registers a restarted broker, possibly with a new disk. If it was the leader, the leader
    /// epoch is bumped.
    pub fn register(&mut self, node: usize, is_disk_new: bool) {
        self.fence(node);
        let mut next = self.latest().clone();
        next.brokers[node] = Broker { epoch: next.brokers[node].epoch + 1, is_fenced: false };
        if is_disk_new {
            next.elr.retain(|id| *id != node);
        }
        self.commit(next);
    }

    pub fn alter_isr(&mut self, from: usize, request: &IsrRequest) -> Result<IsrState, ErrorCode> {
        let mut next = self.latest().clone();
        if request.leader_epoch != LeaderEpoch(next.leader_epoch) || next.leader != Some(from) {
            return Err(ErrorCode::FencedLeaderEpoch);
        }
        if request.partition_epoch != PartitionEpoch(next.partition_epoch) {
            return Err(ErrorCode::InvalidUpdateVersion);
        }
        let is_eligible = |(id, epoch): &(BrokerId, BrokerEpoch)| {
            let broker = next.brokers[id.0 as usize];
            let is_same_epoch = epoch.0 == broker.epoch;
            !broker.is_fenced
                && (is_same_epoch || epoch.0 == -1 && next.isr.contains(&(id.0 as usize)))
        };
        if !request.isr.iter().all(is_eligible) {
            return Err(ErrorCode::IneligibleReplica);
        }
        let isr = request.isr.iter().map(|(id, _)| id.0 as usize).collect();
        self.set_isr(&mut next, isr);
        self.commit(next);
        let Metadata { leader_epoch, partition_epoch, .. } = *self.latest();
        Ok(IsrState {
            leader_epoch: LeaderEpoch(leader_epoch),
            partition_epoch: PartitionEpoch(partition_epoch),
            isr: ids(&self.latest().isr),
        })
    }

    /// Sets the ISR. Replicas that leave while it is below the minimum join the ELR, because the
    /// high watermark can't advance.
    fn set_isr(&self, next: &mut Metadata, isr: Vec<usize>) {
        let left: Vec<usize> = next.isr.iter().copied().filter(|id| !isr.contains(id)).collect();
        next.elr.extend(left);
        next.elr.retain(|id| !isr.contains(id));
        if isr.len() >= self.min_isr {
            next.elr.clear();
        }
        next.isr = isr;
    }

    fn commit(&mut self, mut next: Metadata) {
        let is_unfenced = |id: &usize| !next.brokers[*id].is_fenced;
        if next.leader.is_none_or(|leader| !next.isr.contains(&leader)) {
            let in_sync = next.isr.iter().copied().find(is_unfenced);
            let complete = in_sync.or_else(|| next.elr.iter().copied().find(is_unfenced));
            let unclean_candidate = || (0..NODES).find(is_unfenced).filter(|_| self.is_unclean);
            let elected = complete.or_else(unclean_candidate);
            if elected != next.leader {
                next.leader_epoch += 1;
            }
            next.leader = elected;
            if let Some(leader) = elected.filter(|leader| !next.isr.contains(leader)) {
                let isr = next.isr.iter().copied().chain([leader]).collect();
                self.set_isr(&mut next, isr);
            }
        }
        next.partition_epoch += 1;
        self.committed.push(next);
    }
}

impl Metadata {
    pub fn leadership(&self, min_insync_replicas: usize) -> Leadership {
        Leadership {
            leader_epoch: LeaderEpoch(self.leader_epoch),
            partition_epoch: PartitionEpoch(self.partition_epoch),
            isr: ids(&self.isr),
            replicas: ids(&(0..NODES).collect::<Vec<_>>()),
            min_insync_replicas,
        }
    }
}

fn ids(nodes: &[usize]) -> Vec<BrokerId> {
    nodes.iter().map(|node| BrokerId(*node as i32)).collect()
}
