//! Validation and planning of broker registrations (KIP-631).

use std::collections::BTreeSet;

use tidelog_types::{BrokerEpoch, BrokerId, TopicIdPartition, Uuid};

use super::{fencing::format_partitions, replication::BrokerEvent};
use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    image::BrokerRegistration,
    record::{Endpoint, MetadataRecord, ProcessRole, RegisterBroker, SupportedFeature},
};

/// The registration request that a broker sends when it starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegisterBrokerRequest {
    /// The broker's `node.id`.
    pub broker_id: BrokerId,
    /// The id of the cluster that the broker belongs to.
    pub cluster_id: Uuid,
    /// A random id, generated when the broker process starts.
    pub incarnation_id: Uuid,
    /// The broker's advertised listeners.
    pub endpoints: Vec<Endpoint>,
    /// `broker.rack`
    pub rack: Option<String>,
    /// The ids of the broker's data directories.
    pub directories: Vec<Uuid>,
    /// The feature level ranges that the broker supports.
    pub features: Vec<SupportedFeature>,
    /// The Raft id of the broker's data directory in the metadata quorum.
    pub raft_id: u64,
    /// Partitions in which the broker may have lost records undetectably. If another replica is in
    /// the ISR or ELR, the broker doesn't lead such a partition and replicates it again.
    pub suspects: BTreeSet<TopicIdPartition>,
    /// Whether this data directory may replace one that held the only complete replica of a
    /// partition.
    pub accepts_loss: bool,
    /// Whether the broker was started with `cordoned.log.dirs`.
    pub is_cordoned: bool,
    /// The node's role in `process.roles`, unless it has both.
    pub only_role: Option<ProcessRole>,
}

impl BrokerRegistration {
    /// Returns whether a new process runs on this broker's data directory or on a copy of it,
    /// with a new Raft id. A copy gets one, because it may have lost its votes.
    #[must_use]
    pub fn is_replaced_by_copy(&self, request: &RegisterBrokerRequest) -> bool {
        self.directories == request.directories
            && self.incarnation_id != request.incarnation_id
            && self.raft_id.is_some_and(|id| id != request.raft_id)
    }
}

impl Controller {
    /// Plans a broker registration, together with the resulting partition changes. `own` is the
    /// active controller's own registration: its broker may lead immediately, while any other
    /// starts fenced. The first other broker turns a single node into a cluster.
    ///
    /// A new process with the same data directory replaces the previous one. A retry from the same
    /// process gets its existing broker epoch. A rejection caused by another live broker is
    /// temporary if that broker turns out to be dead.
    ///
    /// Requests from other brokers go through
    /// [`BrokerSessions::register`](crate::BrokerSessions::register), which also tracks brokers
    /// that are fenced but alive.
    pub fn register_broker(
        &self,
        request: &RegisterBrokerRequest,
        own: &RegisterBrokerRequest,
    ) -> ControllerResult<Result<BrokerEpoch, ControllerError>> {
        let process = |of: &RegisterBrokerRequest| (of.broker_id, of.incarnation_id);
        let planned = match process(request) == process(own) {
            true => self.plan_own_registration(request),
            false => self.plan_registration(request, own),
        };
        match planned.and_then(|planned| self.check_role(request).map(|()| planned)) {
            Ok((records, broker_epoch)) => ControllerResult { records, response: Ok(broker_epoch) },
            Err(error) => ControllerResult::unchanged(Err(error)),
        }
    }

    /// Plans the registration of the active controller's own broker. Its data directory needs no
    /// check for lost records, because the same directory holds the metadata log.
    ///
    /// If another broker has the same address, this one starts fenced like any other. Rejecting it
    /// would stop the controller, which may first have to fence a dead broker with that address.
    fn plan_own_registration(
        &self,
        request: &RegisterBrokerRequest,
    ) -> Result<(Vec<MetadataRecord>, BrokerEpoch), ControllerError> {
        self.check_identity(request)?;
        self.check_features(request.broker_id, &request.features)?;
        let registration = self.registration(request, self.is_cluster());
        let is_taken = self.check_addresses(request.broker_id, &request.endpoints).is_err();
        let fenced = registration.fenced && is_taken;
        let registration = BrokerRegistration { fenced, ..registration };
        let broker_epoch = registration.broker_epoch;
        let existing = self.image.cluster().broker(request.broker_id);
        let same_process = existing.filter(|existing| existing.broker_epoch == broker_epoch);
        let led_before = same_process.is_some_and(|existing| !existing.fenced);
        let event = match led_before {
            true => BrokerEvent::StateChanged,
            false => BrokerEvent::Restarted,
        };
        let mut records = match self.is_cluster() {
            true => self.plan_cluster_min_insync(),
            false => Vec::new(),
        };
        if self.config.is_copy && same_process.is_none() {
            records.extend(self.plan_start_of_copy(&registration));
        }
        // Apply suspects only at a process's first registration. They may have been replicated
        // again since.
        let suspects = same_process.is_none().then_some(&request.suspects);
        self.add_registration_changes(&registration, event, suspects, &mut records);
        if existing.is_none_or(|existing| **existing != registration) {
            records.push(MetadataRecord::RegisterBroker(registration));
        }
        Ok((records, broker_epoch))
    }

    /// Keeps a copy from the producer ids and the remote objects that its original may have used.
    /// With a reused id, a leader would acknowledge a new batch as a duplicate.
    fn plan_start_of_copy(&self, registration: &BrokerRegistration) -> Vec<MetadataRecord> {
        let &BrokerRegistration { broker_id, broker_epoch, incarnation_id, .. } = registration;
        let next_producer_id = self.image.producer_ids().next_after_restore(incarnation_id);
        let mut records =
            vec![MetadataRecord::ProducerIds { broker_id, broker_epoch, next_producer_id }];
        if !self.config.is_store_in_data_dir {
            records.extend(self.image.remote().fork_request());
        }
        records
    }

    /// A copy skips the epochs that its original may have used, as a restored cluster does.
    fn new_broker_epoch(&self) -> BrokerEpoch {
        let skipped = if self.config.is_copy { crate::EPOCH_JUMP } else { 0 };
        BrokerEpoch(self.image.cluster().next_broker_epoch().0 + i64::from(skipped))
    }

    fn plan_registration(
        &self,
        request: &RegisterBrokerRequest,
        own: &RegisterBrokerRequest,
    ) -> Result<(Vec<MetadataRecord>, BrokerEpoch), ControllerError> {
        self.check_identity(request)?;
        self.check_features(request.broker_id, &request.features)?;
        self.check_not_decommissioned(request)?;
        self.check_directory_is_not_replaced(request)?;
        self.check_id_is_free(request, own)?;
        self.check_node_limit(request.broker_id)?;
        self.check_store_is_shared(request.broker_id)?;
        self.check_addresses(request.broker_id, &request.endpoints)?;

        let mut records = self.plan_first_peer(own)?;
        let registration = self.registration(request, true);
        let broker_epoch = registration.broker_epoch;
        let existing = self.image.cluster().broker(request.broker_id);
        if existing.is_some_and(|existing| **existing == registration) {
            return Ok((records, broker_epoch));
        }
        let event = match existing {
            None => None,
            Some(existing) if existing.broker_epoch == broker_epoch => None, // the same process
            Some(existing) if existing.directories != request.directories => {
                Some(BrokerEvent::DiskReplaced)
            }
            Some(existing) if existing.is_replaced_by_copy(request) => Some(BrokerEvent::Restored),
            Some(_) => Some(BrokerEvent::StateChanged),
        };
        if event == Some(BrokerEvent::DiskReplaced) && !request.accepts_loss {
            self.check_nothing_is_lost(request.broker_id)?;
        }
        if let Some(event) = event {
            self.add_registration_changes(
                &registration,
                event,
                Some(&request.suspects),
                &mut records,
            );
        }
        records.push(MetadataRecord::RegisterBroker(registration));
        Ok((records, broker_epoch))
    }

    /// Adds the partition changes caused by a registration. They precede the registration record,
    /// so any image that shows the new process also shows its partitions' new epochs.
    fn add_registration_changes(
        &self,
        registration: &BrokerRegistration,
        event: BrokerEvent,
        suspects: Option<&BTreeSet<TopicIdPartition>>,
        records: &mut Vec<MetadataRecord>,
    ) {
        let mut cluster = self.image.cluster().clone();
        cluster.replay_register(registration);
        self.plan_broker_event(registration.broker_id, event, suspects, &cluster, records);
    }

    /// Returns the records that turn a single node into a cluster: the controller's Raft id, and
    /// the cluster-wide `min.insync.replicas`.
    fn plan_first_peer(
        &self,
        own: &RegisterBrokerRequest,
    ) -> Result<Vec<MetadataRecord>, ControllerError> {
        if self.is_cluster() {
            return Ok(Vec::new());
        }
        let existing = self.image.cluster().broker(own.broker_id);
        let existing = existing.filter(|existing| existing.incarnation_id == own.incarnation_id);
        let existing = existing.ok_or(ControllerError::NotBootstrapped)?.as_ref().clone();
        let with_raft_id = BrokerRegistration { raft_id: Some(own.raft_id), ..existing };
        let mut records = vec![MetadataRecord::RegisterBroker(with_raft_id)];
        records.append(&mut self.plan_cluster_min_insync());
        Ok(records)
    }

    /// Builds the registration to store. A known process keeps its epoch and fencing state; a new
    /// process starts fenced.
    fn registration(
        &self,
        request: &RegisterBrokerRequest,
        is_cluster: bool,
    ) -> BrokerRegistration {
        let cluster = self.image.cluster();
        let existing = cluster.broker(request.broker_id);
        let same_process =
            existing.filter(|existing| existing.incarnation_id == request.incarnation_id);
        let raft_id = is_cluster.then_some(request.raft_id);
        let replaced_raft_id =
            match existing.map(|existing| (existing.raft_id, existing.replaced_raft_id)) {
                Some((Some(old), _)) if raft_id.is_some_and(|new| new != old) => Some(old),
                Some((_, replaced)) => replaced,
                None => None,
            };
        RegisterBroker {
            broker_id: request.broker_id,
            broker_epoch: same_process
                .map_or(self.new_broker_epoch(), |existing| existing.broker_epoch),
            incarnation_id: request.incarnation_id,
            endpoints: request.endpoints.clone(),
            rack: request.rack.clone(),
            fenced: same_process.is_none_or(|existing| existing.fenced),
            in_controlled_shutdown: same_process
                .is_some_and(|existing| existing.in_controlled_shutdown),
            directories: request.directories.clone(),
            features: request.features.clone(),
            raft_id,
            replaced_raft_id,
            is_cordoned: request.is_cordoned,
            only_role: request.only_role,
        }
    }

    fn check_identity(&self, request: &RegisterBrokerRequest) -> Result<(), ControllerError> {
        let cluster_id = self.image.cluster().cluster_id();
        let cluster_id = cluster_id.ok_or(ControllerError::NotBootstrapped)?;
        if request.cluster_id != cluster_id {
            return Err(ControllerError::InconsistentClusterId(format!(
                "Expected cluster ID {cluster_id}, but got cluster ID {}",
                request.cluster_id
            )));
        }
        if request.broker_id.0 < 0 || request.incarnation_id.is_zero() {
            return Err(ControllerError::InvalidRequest(format!(
                "A broker registration needs a non-negative id and a non-zero incarnation id, but \
                 got {} and {}.",
                request.broker_id, request.incarnation_id
            )));
        }
        Ok(())
    }

    /// Checks that a broker supports the cluster's finalized features.
    fn check_features(
        &self,
        broker_id: BrokerId,
        supported: &[SupportedFeature],
    ) -> Result<(), ControllerError> {
        for (name, level) in self.image.features().iter() {
            let range = supported.iter().find(|feature| feature.name == name);
            let (min, max) = range.map_or((0, 0), |range| (range.min_level, range.max_level));
            let (age, remedy) = if level > max {
                ("old", "Upgrade that node.")
            } else if level < min {
                ("new", "Upgrade the other nodes first.")
            } else {
                continue;
            };
            return Err(ControllerError::UnsupportedFeature(format!(
                "Broker {broker_id} runs a release that is too {age} for this cluster: it supports \
                 {name} {min} to {max}, and the cluster needs level {level}. {remedy}"
            )));
        }
        Ok(())
    }

    /// Rejects the data directory of a decommissioned broker. Otherwise a supervisor that restarts
    /// the process would undo the removal.
    ///
    /// A removed node that becomes the controller registers itself anyway. It may get replicas
    /// then, so it must be able to restart.
    fn check_not_decommissioned(
        &self,
        request: &RegisterBrokerRequest,
    ) -> Result<(), ControllerError> {
        let cluster = self.image.cluster();
        let existing = cluster.broker(request.broker_id);
        let is_registered = existing.is_some_and(|it| it.directories == request.directories);
        match !is_registered && request.directories.iter().any(|id| cluster.is_decommissioned(*id))
        {
            true => Err(ControllerError::Decommissioned { broker_id: request.broker_id }),
            false => Ok(()),
        }
    }

    /// Rejects a data directory that has been replaced, because the records written to its
    /// replacement would be lost.
    fn check_directory_is_not_replaced(
        &self,
        request: &RegisterBrokerRequest,
    ) -> Result<(), ControllerError> {
        let existing = self.image.cluster().broker(request.broker_id);
        if existing.is_none_or(|existing| existing.replaced_raft_id != Some(request.raft_id)) {
            return Ok(());
        }
        Err(ControllerError::InvalidRequest(format!(
            "This node was replaced: a node with another data directory has registered as node.id \
             {}. Stop this node for good, or start it with an empty directory and a node.id of its \
             own.",
            request.broker_id
        )))
    }

    /// Rejects a new data directory if the old one has a partition's only complete replica. An
    /// empty directory may be a mistyped path, and accepting it would ban the old directory for
    /// good.
    fn check_nothing_is_lost(&self, broker_id: BrokerId) -> Result<(), ControllerError> {
        let lost = self.replicas_on(broker_id).filter(|replica| replica.is_last_complete);
        let lost: Vec<String> = lost.map(|replica| replica.name).collect();
        if lost.is_empty() {
            return Ok(());
        }
        Err(ControllerError::InvalidRequest(format!(
            "node.id {broker_id} has the only complete replica of {}, in another data directory \
             than this one. Start the node with that directory. If the directory is lost for good, \
             start with node.accept.loss=true to give up the records that only it had.",
            format_partitions(&lost)
        )))
    }

    /// Rejects a `node.id` that an unfenced broker with another data directory uses, or that is the
    /// active controller's own.
    fn check_id_is_free(
        &self,
        request: &RegisterBrokerRequest,
        own: &RegisterBrokerRequest,
    ) -> Result<(), ControllerError> {
        let existing = self.image.cluster().broker(request.broker_id);
        if request.broker_id == own.broker_id {
            return Err(id_is_taken(request, &own.endpoints));
        }
        match existing {
            Some(existing) if !existing.fenced && existing.directories != request.directories => {
                Err(id_is_taken(request, &existing.endpoints))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Rejects endpoints that another unfenced broker advertises, because clients could not tell
    /// the two apart.
    pub(super) fn check_addresses(
        &self,
        broker_id: BrokerId,
        endpoints: &[Endpoint],
    ) -> Result<(), ControllerError> {
        for other in self.image.cluster().alive().filter(|other| other.broker_id != broker_id) {
            let taken = endpoints.iter().find(|endpoint| {
                other.endpoint(&endpoint.listener).is_some_and(|known| {
                    known.port == endpoint.port && known.host.eq_ignore_ascii_case(&endpoint.host)
                })
            });
            if let Some(Endpoint { listener, host, port, .. }) = taken {
                return Err(ControllerError::AddressTaken(format!(
                    "Brokers {} and {broker_id} both advertise {host}:{port} on the listener \
                     {listener}, and broker {} is alive. Give each its own address in \
                     advertised.listeners.",
                    other.broker_id, other.broker_id
                )));
            }
        }
        Ok(())
    }
}

/// Builds the error for a `node.id` that a live broker already uses, with the addresses of both
/// brokers.
pub(crate) fn id_is_taken(request: &RegisterBrokerRequest, holder: &[Endpoint]) -> ControllerError {
    ControllerError::DuplicateRegistration(format!(
        "node.id {} belongs to the broker at {}, which is alive, so the one at {} cannot have it. \
         Give one of them another node.id. To replace the disk of a broker, or to start it on a \
         copy, stop it first. If it has stopped, its registration expires after \
         broker.session.timeout.ms.",
        request.broker_id,
        address(holder),
        address(&request.endpoints)
    ))
}

/// Formats a broker's first endpoint for an error message.
fn address(endpoints: &[Endpoint]) -> String {
    match endpoints {
        [] => "an unknown address".to_owned(),
        [Endpoint { host, port, .. }, ..] => format!("{host}:{port}"),
    }
}

#[cfg(test)]
mod tests;
