//! Validation and planning of CreateTopics requests, following Kafka's rules (KIP-4, KIP-464).

use std::collections::{BTreeMap, BTreeSet};

use tidelog_types::{
    BrokerId, LeaderEpoch, PartitionEpoch, TopicId, Uuid, topic_policy::TopicFacts,
    topic_settings::TopicSettings,
};

use super::{
    MIN_INSYNC,
    topic_name::{check_topic_name, is_internal_topic},
};
use crate::{
    control::{
        configs::{check_topic_configs, topic_config_records},
        limits::Usage,
        topic_policy::final_replicas,
    },
    controller::{Controller, ControllerResult},
    error::ControllerError,
    image::topics::collision_key,
    record::{LeaderRecoveryState, MetadataRecord, PartitionRegistration},
    replica_placement::{Candidate, PlacementError, place_replicas},
};

/// The maximum number of partitions that one request may create. More would make the Raft entry too
/// large.
pub const PARTITIONS_PER_REQUEST_MAX: usize = 10_000;

/// One topic in a CreateTopics request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateTopic {
    /// The topic's name.
    pub name: String,
    /// The number of partitions. -1 selects `num.partitions`, and is required with manual
    /// assignments.
    pub num_partitions: i32,
    /// The replication factor. -1 selects `default.replication.factor`, and is required with manual
    /// assignments.
    pub replication_factor: i16,
    /// Manual replica assignments. If empty, the controller places the replicas.
    pub assignments: Vec<ReplicaAssignment>,
    /// The topic's config overrides, as key and value.
    pub configs: Vec<(String, Option<String>)>,
    /// Whether this is an internal topic, whose settings the broker has chosen.
    pub is_internal: bool,
}

/// The manual replica assignment for one partition of a new topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaAssignment {
    /// The partition index.
    pub partition: i32,
    /// The partition's replicas, with the preferred leader first.
    pub broker_ids: Vec<BrokerId>,
}

/// The result for one topic in a CreateTopics request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateTopicResult {
    /// The topic name from the request.
    pub name: String,
    /// The created topic, or the reason why it was rejected.
    pub result: Result<CreatedTopic, ControllerError>,
}

/// The properties of a newly created topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreatedTopic {
    /// The new topic id, or zero for a validate-only request.
    pub topic_id: TopicId,
    /// The number of partitions.
    pub num_partitions: i32,
    /// The number of replicas of each partition.
    pub replication_factor: i16,
    /// The topic's config overrides.
    pub configs: BTreeMap<String, String>,
}

impl CreateTopic {
    /// Builds a request for a topic with all defaults, as auto-creation uses.
    #[must_use]
    pub fn with_defaults(name: &str) -> CreateTopic {
        CreateTopic {
            name: name.to_owned(),
            num_partitions: -1,
            replication_factor: -1,
            assignments: Vec::new(),
            configs: Vec::new(),
            is_internal: false,
        }
    }
}

/// The state accumulated while planning one request, so that its later topics don't conflict with
/// its earlier ones.
struct CreateTopicsPlan<'a> {
    validate_only: bool,
    ids: &'a mut dyn FnMut() -> TopicId,
    candidates: Vec<Candidate>,
    collision_names: BTreeMap<String, String>,
    topic_ids: BTreeSet<TopicId>,
    partitions: usize,
    usage: Usage,
    records: Vec<MetadataRecord>,
}

impl Controller {
    /// Plans the creation of topics. An invalid topic doesn't fail the others. Results are in
    /// request order, one per distinct name. `ids` generates random topic ids, and is called again
    /// if an id is unusable.
    pub fn create_topics(
        &self,
        topics: &[CreateTopic],
        validate_only: bool,
        ids: &mut dyn FnMut() -> TopicId,
    ) -> ControllerResult<Vec<CreateTopicResult>> {
        let mut plan = CreateTopicsPlan {
            validate_only,
            ids,
            candidates: self.candidates_for_new_partitions(),
            collision_names: BTreeMap::new(),
            topic_ids: BTreeSet::new(),
            partitions: 0,
            usage: self.usage(self.config.limits),
            records: Vec::new(),
        };
        let mut occurrences: BTreeMap<&str, usize> = BTreeMap::new();
        topics.iter().for_each(|topic| *occurrences.entry(&topic.name).or_insert(0) += 1);
        let mut response = Vec::new();
        for topic in topics {
            let result = match occurrences.remove(topic.name.as_str()) {
                None => continue, // the first occurrence has the result
                Some(1) => self.create_topic(topic, &mut plan),
                Some(_) => Err(invalid_request("Duplicate topic name.")),
            };
            response.push(CreateTopicResult { name: topic.name.clone(), result });
        }
        ControllerResult { records: plan.records, response }
    }

    fn create_topic(
        &self,
        topic: &CreateTopic,
        plan: &mut CreateTopicsPlan<'_>,
    ) -> Result<CreatedTopic, ControllerError> {
        self.check_name(topic, plan)?;
        let configs = match topic.is_internal {
            true => internal_topic_configs(&topic.configs),
            false => check_topic_configs(&topic.configs)?,
        };
        if !topic.is_internal {
            // Internal topics skip this check, so the operator's defaults can't block their
            // creation.
            self.check_topic_consistency(&configs)?;
        }
        let enables_store = self.admit_tiering(&topic.name, &configs)?;
        let replicas = match topic.assignments.as_slice() {
            [] => self.place_partitions(topic, &configs, plan)?,
            assignments => {
                check_manual_assignment(topic)?;
                plan.check_partitions(assignments.len())?;
                self.check_assignments(assignments)?
            }
        };
        let is_growing =
            topic.replication_factor == -1 && topic.assignments.is_empty() && self.lacks_brokers();
        let facts = TopicFacts {
            name: &topic.name,
            partitions: replicas.len(),
            replicas: final_replicas(replicas[0].len(), is_growing),
            overrides: &configs,
        };
        self.check_policy(None, facts)?;
        if !topic.is_internal {
            plan.usage.add_partitions(&replicas)?;
        }
        let created = CreatedTopic {
            topic_id: self.unused_topic_id(plan),
            num_partitions: replicas.len() as i32,
            replication_factor: replicas[0].len() as i16,
            configs,
        };
        if let Some(record) = enables_store
            && !plan.validate_only
            && !plan.records.contains(&record)
        {
            plan.records.insert(0, record);
        }
        self.add_records(&topic.name, &created, replicas, plan);
        if is_growing && !plan.validate_only {
            plan.records.extend(self.grow_later(created.topic_id));
        }
        Ok(created)
    }

    fn check_name(
        &self,
        topic: &CreateTopic,
        plan: &CreateTopicsPlan<'_>,
    ) -> Result<(), ControllerError> {
        let name = topic.name.as_str();
        check_topic_name(name)?;
        if name == "__cluster_metadata" {
            let text = "Creation of internal topic __cluster_metadata is prohibited.";
            return Err(invalid_request(text));
        }
        if self.image.topics().get(name).is_some() {
            return Err(ControllerError::TopicAlreadyExists { name: name.to_owned() });
        }
        assert!(
            is_internal_topic(name) || !topic.is_internal,
            "user topic {name} is marked as internal"
        );
        if is_internal_topic(name) && !topic.is_internal {
            return Err(ControllerError::InvalidTopicName(format!(
                "Topic '{name}' is internal: the broker creates it when it is needed. A request \
                 can only choose its replicas, and fewer partitions."
            )));
        }
        let planned = collision_key(name).and_then(|key| plan.collision_names.get(&key));
        let other = self.image.topics().colliding_name(name).or(planned.map(String::as_str));
        match other {
            None => Ok(()),
            Some(other) => Err(ControllerError::InvalidTopicName(format!(
                "Topic '{name}' collides with existing topic: {other}"
            ))),
        }
    }

    fn place_partitions(
        &self,
        topic: &CreateTopic,
        configs: &BTreeMap<String, String>,
        plan: &CreateTopicsPlan<'_>,
    ) -> Result<Vec<Vec<BrokerId>>, ControllerError> {
        let replication_factor = match topic.replication_factor {
            -1 => self.default_replication_factor(),
            given => given,
        };
        let num_partitions = match topic.num_partitions {
            -1 => self.config.num_partitions,
            given => given,
        };
        if replication_factor < 1 {
            return Err(ControllerError::InvalidReplicationFactor(
                "Replication factor must be larger than 0, or -1 to use the default value."
                    .to_owned(),
            ));
        }
        if num_partitions < 1 {
            return Err(ControllerError::InvalidPartitions(
                "Number of partitions was set to an invalid non-positive value.".to_owned(),
            ));
        }
        let (partitions, replicas) = (num_partitions as usize, replication_factor as usize);
        plan.check_partitions(partitions)?;
        let first = self.image.topics().partition_count() as usize + plan.partitions;
        let min_isr = self.initial_min_isr(&topic.name, configs.get(MIN_INSYNC), replicas);
        let placed = place_replicas(&plan.candidates, partitions, replicas, min_isr, first);
        placed.map_err(|error| self.unable_to_place(replicas, error))
    }

    /// Returns a new partition's `min.insync.replicas`. `requested` is a value that the image
    /// doesn't have yet.
    pub(super) fn initial_min_isr(
        &self,
        topic: &str,
        requested: Option<&String>,
        replicas: usize,
    ) -> usize {
        match requested.and_then(|value| value.parse().ok()) {
            Some(minimum) => minimum,
            None => self.election_rules(topic).min_insync_replicas.for_replicas(replicas) as usize,
        }
    }

    /// Builds the error for partitions that too few brokers can take.
    pub(super) fn unable_to_place(
        &self,
        replicas: usize,
        error: PlacementError,
    ) -> ControllerError {
        let mut text = format!("Unable to replicate the partition {replicas} time(s): {error}");
        let brokers = self.image.cluster().brokers().filter(|it| self.image.serves_clients(it));
        let ids = brokers.map(|broker| broker.broker_id);
        let cordoned: Vec<_> =
            ids.filter(|id| !self.image.is_open(*id)).map(|id| id.to_string()).collect();
        if !cordoned.is_empty() {
            text += &format!(" Cordoned brokers don't count: {}.", cordoned.join(", "));
        }
        ControllerError::InvalidReplicationFactor(text)
    }

    /// Validates a manual assignment and returns the replicas of each partition.
    fn check_assignments(
        &self,
        assignments: &[ReplicaAssignment],
    ) -> Result<Vec<Vec<BrokerId>>, ControllerError> {
        let mut by_partition = BTreeMap::new();
        for ReplicaAssignment { partition, broker_ids } in assignments {
            self.check_assignment(*partition, broker_ids)?;
            if by_partition.insert(*partition, broker_ids.clone()).is_some() {
                return Err(invalid_assignment(format!(
                    "Found multiple manual partition assignments for partition {partition}"
                )));
            }
        }
        let factor = assignments[0].broker_ids.len();
        if let Some(other) = by_partition.values().find(|ids| ids.len() != factor) {
            return Err(invalid_assignment(format!(
                "The manual partition assignment includes a partition with {} replica(s), but \
                 this is not consistent with previous partitions, which have {factor} replica(s).",
                other.len()
            )));
        }
        if !by_partition.keys().copied().eq(0..assignments.len() as i32) {
            return Err(invalid_assignment(
                "partitions should be a consecutive 0-based integer sequence".to_owned(),
            ));
        }
        Ok(by_partition.into_values().collect())
    }

    /// Validates a new partition's replicas. At least one of them must be active.
    pub(super) fn check_assignment(
        &self,
        partition: i32,
        broker_ids: &[BrokerId],
    ) -> Result<(), ControllerError> {
        self.check_brokers(partition, broker_ids, &[])?;
        if broker_ids.iter().any(|id| self.image.cluster().is_active(*id)) {
            return Ok(());
        }
        Err(invalid_assignment(format!(
            "All brokers specified in the manual partition assignment for partition {partition} \
             are fenced or in controlled shutdown."
        )))
    }

    /// Checks that a replica list is non-empty, has no duplicates and contains only registered
    /// brokers. A cordoned broker must be among the partition's `current` replicas.
    pub(super) fn check_brokers(
        &self,
        partition: i32,
        broker_ids: &[BrokerId],
        current: &[BrokerId],
    ) -> Result<(), ControllerError> {
        let wrong = |text: String| Err(invalid_assignment(text));
        if broker_ids.is_empty() {
            return wrong(format!(
                "The manual partition assignment for partition {partition} includes an empty \
                 replica list."
            ));
        }
        let mut seen = BTreeSet::new();
        for id in broker_ids {
            if self.image.cluster().broker(*id).is_none_or(|it| !self.image.serves_clients(it)) {
                return wrong(format!(
                    "The manual partition assignment includes broker {id}, but no such broker is \
                     registered."
                ));
            }
            if !self.image.is_open(*id) && !current.contains(id) {
                return wrong(format!(
                    "The manual partition assignment includes broker {id}, which is cordoned and \
                     takes no new replicas."
                ));
            }
            if !seen.insert(id) {
                return wrong(format!(
                    "The manual partition assignment includes the broker {id} more than once."
                ));
            }
        }
        Ok(())
    }

    /// Generates an unused random topic id. It skips zero ("no id"), one (Kafka's metadata topic
    /// id), and ids that start with `-`, which look like command-line options.
    fn unused_topic_id(&self, plan: &mut CreateTopicsPlan<'_>) -> TopicId {
        if plan.validate_only {
            return Uuid::ZERO;
        }
        loop {
            let id = (plan.ids)();
            let reserved = u128::from_be_bytes(id.0) <= 1 || id.to_string().starts_with('-');
            let used = self.image.topics().get_by_id(id).is_some();
            if !reserved && !used && plan.topic_ids.insert(id) {
                return id;
            }
        }
    }

    fn add_records(
        &self,
        name: &str,
        created: &CreatedTopic,
        replicas: Vec<Vec<BrokerId>>,
        plan: &mut CreateTopicsPlan<'_>,
    ) {
        plan.partitions += replicas.len();
        if let Some(key) = collision_key(name) {
            plan.collision_names.insert(key, name.to_owned());
        }
        if plan.validate_only {
            return;
        }
        let topic_id = created.topic_id;
        plan.records.push(MetadataRecord::Topic { name: name.to_owned(), topic_id });
        plan.records.extend(topic_config_records(name, &created.configs));
        for (partition, replicas) in (0..).zip(replicas) {
            let registration = self.new_partition(replicas);
            plan.records.push(MetadataRecord::Partition { topic_id, partition, registration });
        }
    }

    /// Builds a new partition's state. The first active replica leads, and all active replicas are
    /// in the ISR because the log is empty.
    pub(super) fn new_partition(&self, replicas: Vec<BrokerId>) -> PartitionRegistration {
        let is_active = |id: &BrokerId| self.image.cluster().is_active(*id);
        let isr: Vec<_> = replicas.iter().copied().filter(is_active).collect();
        assert!(!isr.is_empty(), "a new partition has an empty ISR");
        PartitionRegistration {
            leader: isr.first().copied(),
            replicas,
            isr,
            leader_epoch: LeaderEpoch(0),
            partition_epoch: PartitionEpoch(0),
            elr: Vec::new(),
            last_known_elr: Vec::new(),
            adding_replicas: Vec::new(),
            removing_replicas: Vec::new(),
            leader_recovery_state: LeaderRecoveryState::Recovered,
            directories: Vec::new(),
        }
    }

    /// Counts a broker that can't write as inactive, unless none could lead then.
    pub(super) fn candidates_for_new_partitions(&self) -> Vec<Candidate> {
        let mut candidates = self.candidates();
        let can_write = |broker: &Candidate| !self.unwritable.contains(&broker.broker_id);
        if candidates.iter().any(|broker| broker.active && can_write(broker)) {
            for broker in &mut candidates {
                broker.active &= can_write(broker);
            }
        }
        candidates
    }

    /// Returns the brokers that take new replicas.
    pub(super) fn candidates(&self) -> Vec<Candidate> {
        let brokers = self.image.cluster().brokers().filter(|it| self.image.is_open(it.broker_id));
        let candidate = |broker: &std::sync::Arc<crate::image::BrokerRegistration>| Candidate {
            broker_id: broker.broker_id,
            rack: broker.rack.clone(),
            active: broker.is_active(),
        };
        brokers.map(candidate).collect()
    }
}

impl CreateTopicsPlan<'_> {
    fn check_partitions(&self, more: usize) -> Result<(), ControllerError> {
        check_partition_count(self.partitions + more)
    }
}

/// Checks the total number of partitions that one request creates against the limit.
pub(super) fn check_partition_count(partitions: usize) -> Result<(), ControllerError> {
    if partitions <= PARTITIONS_PER_REQUEST_MAX {
        return Ok(());
    }
    Err(ControllerError::PolicyViolation(format!(
        "Excessively large number of partitions per request: at most \
         {PARTITIONS_PER_REQUEST_MAX} can be created at once."
    )))
}

/// Returns an internal topic's configs. Only their bounds are checked, so the broker may use
/// settings that this release doesn't support for clients yet.
fn internal_topic_configs(configs: &[(String, Option<String>)]) -> BTreeMap<String, String> {
    let checked = |(key, value): &(String, Option<String>)| {
        let property =
            TopicSettings::property(key).expect("a validated topic config must have a definition");
        let value = value.clone().expect("an internal topic's config must have a value");
        assert_eq!(property.check(&value), Ok(()), "an internal topic has an invalid {key}");
        (key.clone(), value)
    };
    configs.iter().map(checked).collect()
}

fn check_manual_assignment(topic: &CreateTopic) -> Result<(), ControllerError> {
    let wrong = match (topic.replication_factor, topic.num_partitions) {
        (-1, -1) => return Ok(()),
        (-1, _) => "number of partitions",
        (_, _) => "replication factor",
    };
    Err(invalid_request(&format!(
        "A manual partition assignment was specified, but {wrong} was not set to -1."
    )))
}

pub(super) fn invalid_request(text: &str) -> ControllerError {
    ControllerError::InvalidRequest(text.to_owned())
}

pub(super) fn invalid_assignment(text: String) -> ControllerError {
    ControllerError::InvalidReplicaAssignment(text)
}
