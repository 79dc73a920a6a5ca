//! Brokers that come, and whom the cluster takes (KIP-631).

use std::collections::BTreeSet;

use tidelog_types::{BrokerEpoch, BrokerId, TopicIdPartition, Uuid};

use super::{
    features::{CLUSTER_LEVEL, METADATA_FEATURE},
    fencing::name_some,
    replication::BrokerNews,
};
use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    image::BrokerRegistration,
    record::{Endpoint, MetadataRecord, RegisterBroker, SupportedFeature},
};

/// What a broker says of itself when it starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegisterBrokerRequest {
    /// Its `node.id`.
    pub broker_id: BrokerId,
    /// The cluster that it belongs to.
    pub cluster_id: Uuid,
    /// Random, made when its process started.
    pub incarnation_id: Uuid,
    /// Where clients and brokers reach it.
    pub endpoints: Vec<Endpoint>,
    /// `broker.rack`
    pub rack: Option<String>,
    /// Its data directories.
    pub directories: Vec<Uuid>,
    /// The feature levels that it can work with.
    pub features: Vec<SupportedFeature>,
    /// Its directory's id in the metadata's Raft group.
    pub raft_id: u64,
    /// Partitions of which it may have lost records without a trace. It leads none of them where
    /// somebody else is complete, and copies them anew.
    pub suspects: BTreeSet<TopicIdPartition>,
    /// Its directory may take the place of one that had the only complete replica of something.
    pub accepts_loss: bool,
}

impl Controller {
    /// Plans a broker's registration, in one batch with what follows for the partitions that it
    /// holds. `own` is what the metadata leader says of itself: its own broker may lead at once,
    /// another one begins fenced. The first other one raises the metadata to the level of clusters.
    ///
    /// A new process of the same directory ends the one before. The same process asking again gets
    /// the broker epoch that it has. A refusal because another broker is alive may end by itself:
    /// that one may turn out to be gone.
    ///
    /// Requests of others go through [`BrokerSessions::register`](crate::BrokerSessions::register),
    /// which knows of brokers that are alive though they are fenced.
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
        match planned {
            Ok((records, broker_epoch)) => ControllerResult { records, response: Ok(broker_epoch) },
            Err(error) => ControllerResult::unchanged(Err(error)),
        }
    }

    /// Whatever directory the metadata leader has, it has the records: the metadata lies there too.
    ///
    /// If another broker has its address, it begins fenced like any other broker. A refusal would
    /// stop the controller, which may first have to fence a dead holder of that address.
    fn plan_own_registration(
        &self,
        request: &RegisterBrokerRequest,
    ) -> Result<(Vec<MetadataRecord>, BrokerEpoch), ControllerError> {
        self.check_identity(request)?;
        let level = self.image.features().level(METADATA_FEATURE);
        self.check_features(request.broker_id, &request.features, level)?;
        let registration = self.registration(request, self.is_cluster());
        let is_taken = self.check_addresses(request.broker_id, &request.endpoints).is_err();
        let fenced = registration.fenced && is_taken;
        let registration = BrokerRegistration { fenced, ..registration };
        let broker_epoch = registration.broker_epoch;
        let known = self.image.cluster().broker(request.broker_id);
        let same_process = known.filter(|known| known.broker_epoch == broker_epoch);
        let led_before = same_process.is_some_and(|known| !known.fenced);
        let news = match led_before {
            true => BrokerNews::Changed,
            false => BrokerNews::Restarted,
        };
        let mut records = match self.is_cluster() {
            true => self.share_min_insync(),
            false => Vec::new(),
        };
        // Whatever its start found was said before, and may have been copied anew since.
        let suspects = same_process.is_none().then_some(&request.suspects);
        self.follow_registration(&registration, news, suspects, &mut records);
        if known.is_none_or(|known| **known != registration) {
            records.push(MetadataRecord::RegisterBroker(registration));
        }
        Ok((records, broker_epoch))
    }

    fn plan_registration(
        &self,
        request: &RegisterBrokerRequest,
        own: &RegisterBrokerRequest,
    ) -> Result<(Vec<MetadataRecord>, BrokerEpoch), ControllerError> {
        self.check_identity(request)?;
        let level = self.image.features().level(METADATA_FEATURE).max(CLUSTER_LEVEL);
        self.check_features(request.broker_id, &request.features, level)?;
        self.check_directory_is_not_replaced(request)?;
        self.check_id_is_free(request, own)?;
        self.check_addresses(request.broker_id, &request.endpoints)?;

        let mut records = self.plan_cluster_level(own)?;
        let registration = self.registration(request, true);
        let broker_epoch = registration.broker_epoch;
        let known = self.image.cluster().broker(request.broker_id);
        if known.is_some_and(|known| **known == registration) {
            return Ok((records, broker_epoch));
        }
        let news = match known {
            None => None,
            Some(known) if known.broker_epoch == broker_epoch => None, // the same process
            Some(known) if known.directories != request.directories => Some(BrokerNews::Emptied),
            Some(known) if known.raft_id.is_some_and(|id| id != request.raft_id) => {
                Some(BrokerNews::Rewound) // a copy forgets what it promised under the old id
            }
            Some(_) => Some(BrokerNews::Changed),
        };
        if news == Some(BrokerNews::Emptied) && !request.accepts_loss {
            self.check_nothing_is_lost(request.broker_id)?;
        }
        if let Some(news) = news {
            self.follow_registration(&registration, news, Some(&request.suspects), &mut records);
        }
        records.push(MetadataRecord::RegisterBroker(registration));
        Ok((records, broker_epoch))
    }

    /// Adds what a registration means for partitions. These records come before its own: whoever
    /// sees a new process registered sees its partitions in their new epochs.
    fn follow_registration(
        &self,
        registration: &BrokerRegistration,
        news: BrokerNews,
        suspects: Option<&BTreeSet<TopicIdPartition>>,
        records: &mut Vec<MetadataRecord>,
    ) {
        let mut cluster = self.image.cluster().clone();
        cluster.replay_register(registration);
        self.follow_broker(registration.broker_id, news, suspects, &cluster, records);
    }

    /// The records that make a cluster of a node that was alone: the level that other nodes need,
    /// the Raft id of the one that is there, and what all of them must agree on.
    fn plan_cluster_level(
        &self,
        own: &RegisterBrokerRequest,
    ) -> Result<Vec<MetadataRecord>, ControllerError> {
        if self.is_cluster() {
            return Ok(Vec::new());
        }
        let mut records = Vec::new();
        if !self.image.features().has_level(CLUSTER_LEVEL) {
            for broker in self.image.cluster().brokers() {
                self.check_features(broker.broker_id, &broker.features, CLUSTER_LEVEL)?;
            }
            let name = METADATA_FEATURE.to_owned();
            records.push(MetadataRecord::FeatureLevel { name, level: CLUSTER_LEVEL });
        }
        let known = self.image.cluster().broker(own.broker_id);
        let known = known.filter(|known| known.incarnation_id == own.incarnation_id);
        let known = known.ok_or(ControllerError::NotBootstrapped)?.as_ref().clone();
        let with_raft_id = BrokerRegistration { raft_id: Some(own.raft_id), ..known };
        records.push(MetadataRecord::RegisterBroker(with_raft_id));
        records.append(&mut self.share_min_insync());
        Ok(records)
    }

    /// What the metadata will say of this broker: a process keeps how it stands, a new one begins
    /// fenced.
    fn registration(
        &self,
        request: &RegisterBrokerRequest,
        is_cluster: bool,
    ) -> BrokerRegistration {
        let cluster = self.image.cluster();
        let known = cluster.broker(request.broker_id);
        let same_process = known.filter(|known| known.incarnation_id == request.incarnation_id);
        let raft_id = is_cluster.then_some(request.raft_id);
        let replaced_raft_id = match known.map(|known| (known.raft_id, known.replaced_raft_id)) {
            Some((Some(old), _)) if raft_id.is_some_and(|new| new != old) => Some(old),
            Some((_, replaced)) => replaced,
            None => None,
        };
        RegisterBroker {
            broker_id: request.broker_id,
            broker_epoch: same_process
                .map_or(cluster.next_broker_epoch(), |known| known.broker_epoch),
            incarnation_id: request.incarnation_id,
            endpoints: request.endpoints.clone(),
            rack: request.rack.clone(),
            fenced: same_process.is_none_or(|known| known.fenced),
            in_controlled_shutdown: same_process.is_some_and(|known| known.in_controlled_shutdown),
            directories: request.directories.clone(),
            features: request.features.clone(),
            raft_id,
            replaced_raft_id,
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
                "A broker has an id of at least 0 and an incarnation, not {} and {}.",
                request.broker_id, request.incarnation_id
            )));
        }
        Ok(())
    }

    /// Whether a broker can work with the cluster's features once the metadata has this level.
    fn check_features(
        &self,
        broker_id: BrokerId,
        supported: &[SupportedFeature],
        metadata_level: i16,
    ) -> Result<(), ControllerError> {
        for (name, level) in self.image.features().iter() {
            let level = if name == METADATA_FEATURE { metadata_level } else { level };
            let range = supported.iter().find(|feature| feature.name == name);
            let (min, max) = range.map_or((0, 0), |range| (range.min_level, range.max_level));
            let (age, remedy) = if level > max {
                ("old", "Upgrade that node.")
            } else if level < min {
                ("new", "Upgrade the others first, then raise the level.")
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

    /// What has come since to the directory that took its place would count as lost.
    fn check_directory_is_not_replaced(
        &self,
        request: &RegisterBrokerRequest,
    ) -> Result<(), ControllerError> {
        let known = self.image.cluster().broker(request.broker_id);
        if known.is_none_or(|known| known.replaced_raft_id != Some(request.raft_id)) {
            return Ok(());
        }
        Err(ControllerError::InvalidRequest(format!(
            "Another data directory has taken the place of this one as node.id {}. Stop this node \
             for good, or start it with an empty directory and a node.id of its own.",
            request.broker_id
        )))
    }

    /// An empty directory may be a mistyped one, and the one before is then refused for good.
    fn check_nothing_is_lost(&self, broker_id: BrokerId) -> Result<(), ControllerError> {
        let lost = self.held_by(broker_id).filter(|held| held.is_last_complete);
        let lost: Vec<String> = lost.map(|held| held.name).collect();
        if lost.is_empty() {
            return Ok(());
        }
        Err(ControllerError::InvalidRequest(format!(
            "node.id {broker_id} has the only complete replica of {}, in another data directory \
             than this one. Start it with that directory. If that is lost for good, start it with \
             node.accept.loss=true: those records are lost then.",
            name_some(&lost)
        )))
    }

    /// A living broker keeps its id against other directories; the metadata leader lives for sure.
    fn check_id_is_free(
        &self,
        request: &RegisterBrokerRequest,
        own: &RegisterBrokerRequest,
    ) -> Result<(), ControllerError> {
        let known = self.image.cluster().broker(request.broker_id);
        if request.broker_id == own.broker_id {
            return Err(id_is_taken(request, &own.endpoints));
        }
        match known {
            Some(known) if !known.fenced && known.directories != request.directories => {
                Err(id_is_taken(request, &known.endpoints))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Clients could not tell two living brokers with one address apart.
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

/// Refuses a broker the id of a living one, and says where to find both.
pub(crate) fn id_is_taken(request: &RegisterBrokerRequest, holder: &[Endpoint]) -> ControllerError {
    ControllerError::DuplicateRegistration(format!(
        "node.id {} belongs to the broker at {}, which is alive, so the one at {} cannot have it. \
         Give one of them another node.id. To replace the disk of a broker, stop it first.",
        request.broker_id,
        address(holder),
        address(&request.endpoints)
    ))
}

/// How an operator recognizes a broker.
fn address(endpoints: &[Endpoint]) -> String {
    match endpoints {
        [] => "an unknown address".to_owned(),
        [Endpoint { host, port, .. }, ..] => format!("{host}:{port}"),
    }
}

#[cfg(test)]
mod tests;
