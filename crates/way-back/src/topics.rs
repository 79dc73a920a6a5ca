//! Prepares the way back's topics: checks rights and settings, and creates what Kafka lacks.

use std::{collections::BTreeMap, sync::Arc};

use kafka_protocol::{
    messages::{
        CreatePartitionsRequest, CreateTopicsRequest, DeleteRecordsRequest, DescribeConfigsRequest,
        IncrementalAlterConfigsRequest,
        create_partitions_request::CreatePartitionsTopic,
        create_topics_request::{CreatableTopic, CreatableTopicConfig},
        delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic},
        incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig},
    },
    protocol::StrBytes,
};
use tidelog_admin::{
    advice,
    advice::{Advice, suggest},
    text::shell_word,
};
use tidelog_client::request_builders::{TOPIC_RESOURCE, config_resource, metadata_of, topic_name};
use tidelog_mirror::{
    settings::Configs,
    way_back::settings::{self, Change},
};
use tidelog_protocol::extensions::mirror::{AT_SOURCE, Difference, WayBackTopics, way_back_group};
use tidelog_types::{
    ErrorCode, Offset,
    retention_hold::{RETENTION_GROUPS, group_ids},
};

use crate::{
    WayBack,
    brokers::{BROKER_TIMEOUT_MS, Brokers, Listing, Result, Side, Trouble},
    logs::Log,
    writes::WRITE_RIGHT,
};

/// The most topics that a difference names.
const NAMES_MAX: usize = 5;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// The ACL operations, with their bits in `authorized_operations`.
#[derive(Clone, Copy)]
pub(crate) enum Operation {
    Read = 3,
    Write = 4,
}

/// Both clusters' topics at one time.
pub(crate) struct Layout {
    pub selection: WayBackTopics,
    pub own: Listing,
    pub kafka: Listing,
}

/// What a check has found, for each selected topic.
pub(crate) type Inspections = BTreeMap<Arc<str>, Inspection>;

#[derive(Debug, Default)]
pub(crate) struct Inspection {
    /// The topic's ids and partition counts in both clusters, at the time of the check.
    pub shape: Shape,
    pub own: Configs,
    pub kafka: Configs,
    /// Why no record of the topic may be written.
    pub obstacle: Option<Trouble>,
    /// What is wrong without holding back the partitions that Kafka has.
    pub trouble: Option<Trouble>,
}

pub(crate) type Shape = [Option<(uuid::Uuid, usize)>; 2];

/// Whether a check also makes the changes that it finds necessary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Validate,
    Apply,
}

/// A broker that doesn't report the operations sends the lowest number.
pub(crate) fn allows(authorized_operations: i32, operation: Operation) -> bool {
    authorized_operations == i32::MIN || authorized_operations & (1 << operation as i32) != 0
}

impl Layout {
    pub fn shape(&self, topic: &str) -> Shape {
        [&self.own, &self.kafka]
            .map(|listing| listing.topics.get(topic).map(|it| (it.id, it.leaders.len())))
    }

    /// Returns where the way back's own records begin in a partition.
    pub fn cut_over(&self, topic: &str, partition: i32) -> Offset {
        let cut_overs = self.selection.topics.get(topic);
        Offset(cut_overs.and_then(|offsets| offsets.get(partition as usize)).copied().unwrap_or(0))
    }
}

impl WayBack {
    /// Reads the selected topics that match `pattern`, and then both clusters' metadata.
    pub(crate) async fn layout(&self, pattern: Option<&str>) -> Result<Layout> {
        let selection = self.controller.topics(pattern).await?;
        let (own, kafka) = tokio::join!(self.tidelog.list(), self.kafka.list());
        let (own, kafka) = (own?, kafka?);
        if kafka.cluster_id != selection.source_cluster_id {
            let cause = format!(
                "--source-config names the cluster {}, and the source of the mirror {} is {}",
                kafka.cluster_id, self.mirror, selection.source_cluster_id
            );
            return Err(Trouble::lasting(cause, "correct its bootstrap.servers"));
        }
        Ok(Layout { selection, own, kafka })
    }

    /// Checks all selected topics, and creates or validates what they need.
    pub(crate) async fn inspect(&self, layout: &Layout, mode: Mode) -> Result<Inspections> {
        let mut inspections = Inspections::new();
        for topic in layout.selection.topics.keys() {
            let inspection = Inspection { shape: layout.shape(topic), ..Inspection::default() };
            inspections.insert(topic.as_str().into(), inspection);
        }
        self.read_configs(&self.tidelog, &mut inspections).await?;
        self.read_configs(&self.kafka, &mut inspections).await?;
        self.check_rights(&self.tidelog, &mut inspections).await?;
        self.check_rights(&self.kafka, &mut inspections).await?;
        for (topic, inspection) in &mut inspections {
            let changes = settings::required_changes(&inspection.kafka);
            if !changes.is_empty() {
                let cause = format!(
                    "with its settings in Kafka, the topic {topic} would replace or refuse the \
                     records' timestamps"
                );
                let remedy = format!("change them {}", self.change_command(topic, &changes));
                inspection.obstacle.get_or_insert(Trouble::lasting(cause, remedy));
            }
        }
        self.create_topics(layout, &mut inspections, mode).await?;
        self.create_partitions(&mut inspections, mode).await?;
        self.hold_retention(&mut inspections, mode).await?;
        Ok(inspections)
    }

    /// Returns the end of a sentence, with the command that changes a topic's settings in Kafka.
    pub(crate) fn change_command(&self, topic: &str, changes: &[Change]) -> Advice {
        let kafka = &self.kafka.endpoint;
        let mut command = suggest("topic alter").operand(topic).without_flags();
        for (key, value) in changes {
            command = command.words(format!("-c {key}={value}"));
        }
        command = command.words(format!("-b {}", shell_word(&kafka.servers[0])));
        if let Some(path) = &kafka.command_config {
            command = command.flag("command-config", path);
        }
        advice![AT_SOURCE.trim_end_matches('`'), command]
    }

    async fn read_configs(&self, brokers: &Brokers, inspections: &mut Inspections) -> Result<()> {
        let keys = Vec::from_iter(settings::keys());
        let topics = listed_in(brokers.side, inspections);
        let resources = topics.iter().map(|it| config_resource(TOPIC_RESOURCE, it, Some(&keys)));
        let request = DescribeConfigsRequest::default().with_resources(resources.collect());
        for result in brokers.any().await?.call(&request).await?.results {
            let topic = result.resource_name.as_str();
            let Some(inspection) = inspections.get_mut(topic) else { continue };
            let subject = format_args!("the settings of the topic {topic}");
            if let Err(trouble) =
                brokers.side.check(result.error_code, subject, "DescribeConfigs on it")
            {
                inspection.obstacle.get_or_insert(trouble);
            }
            let values = result.configs.iter();
            let values =
                values.filter_map(|it| Some((it.name.to_string(), it.value.as_ref()?.to_string())));
            match brokers.side {
                Side::Tidelog => inspection.own = values.collect(),
                Side::Kafka => inspection.kafka = values.collect(),
            }
        }
        Ok(())
    }

    async fn check_rights(&self, brokers: &Brokers, inspections: &mut Inspections) -> Result<()> {
        let side = brokers.side;
        // Unlike a listing, this names the topics that the user may not describe.
        let topics = Vec::from_iter(inspections.keys().map(ToString::to_string));
        let request = metadata_of(Some(&topics)).with_include_topic_authorized_operations(true);
        for listed in brokers.any().await?.call(&request).await?.topics {
            let topic = listed.name.as_ref().map_or("", |name| name.as_str());
            let Some(inspection) = inspections.get_mut(topic) else { continue };
            let is_missing = listed.error_code == ErrorCode::UnknownTopicOrPartition.code();
            let is_hidden = listed.error_code == ErrorCode::TopicAuthorizationFailed.code();
            let operations = listed.topic_authorized_operations;
            let right = if is_hidden || (!is_missing && !allows(operations, Operation::Read)) {
                "Read on the topic"
            } else if side == Side::Kafka && !is_missing && !allows(operations, Operation::Write) {
                WRITE_RIGHT
            } else {
                continue;
            };
            let cause = format!("the way back lacks a right on the topic {topic} in {side}");
            inspection.obstacle = Some(Trouble::lasting(cause, side.grant(right)));
        }
        Ok(())
    }

    async fn create_topics(
        &self,
        layout: &Layout,
        inspections: &mut Inspections,
        mode: Mode,
    ) -> Result<()> {
        let known = inspections.values().map(|it| &it.kafka).find(|configs| !configs.is_empty());
        // Kafka's default is often one replica, whatever its operators choose for their topics.
        let copied = inspections.keys().filter_map(|topic| layout.kafka.topics.get(topic));
        let replicas = copied.map(|topic| topic.replicas as i16).max().unwrap_or(-1);
        let mut topics = Vec::new();
        for (topic, inspection) in inspections.iter().filter(|(_, it)| it.obstacle.is_none()) {
            let [Some((_, partitions)), None] = inspection.shape else { continue };
            let configs = settings::for_new_topic(&inspection.own, known).into_iter();
            let configs = configs.map(|(key, value)| {
                CreatableTopicConfig::default().with_name(key.into()).with_value(Some(value.into()))
            });
            topics.push(
                CreatableTopic::default()
                    .with_name(topic_name(topic))
                    .with_num_partitions(partitions as i32)
                    .with_replication_factor(replicas)
                    .with_configs(configs.collect()),
            );
        }
        if topics.is_empty() {
            return Ok(());
        }
        let request = CreateTopicsRequest::default()
            .with_topics(topics)
            .with_timeout_ms(BROKER_TIMEOUT_MS)
            .with_validate_only(mode == Mode::Validate);
        for result in self.kafka.any().await?.call(&request).await?.topics {
            let topic = result.name.as_str();
            let subject = format!("creating the topic {topic}");
            let outcome = Outcome { code: result.error_code, message: result.error_message };
            let trouble = outcome.trouble(Side::Kafka, &subject, "Create on it", "create it there");
            if result.error_code == 0 && mode == Mode::Apply {
                (self.log)("created", &format!("the topic {topic} in Kafka"));
            }
            inspections.entry(topic.into()).and_modify(|it| it.trouble = trouble);
        }
        Ok(())
    }

    async fn create_partitions(&self, inspections: &mut Inspections, mode: Mode) -> Result<()> {
        let mut topics = Vec::new();
        for (topic, inspection) in inspections.iter_mut() {
            let [Some((_, own)), Some((_, kafka))] = inspection.shape else { continue };
            if own > kafka && inspection.obstacle.is_none() {
                let wanted = CreatePartitionsTopic::default().with_name(topic_name(topic));
                topics.push(wanted.with_count(own as i32).with_assignments(None));
            }
            inspection.trouble = extra_partitions(topic, inspection.shape);
        }
        if topics.is_empty() {
            return Ok(());
        }
        let request = CreatePartitionsRequest::default()
            .with_topics(topics)
            .with_timeout_ms(BROKER_TIMEOUT_MS)
            .with_validate_only(mode == Mode::Validate);
        for result in self.kafka.any().await?.call(&request).await?.results {
            let topic = result.name.as_str();
            let subject = format!("adding partitions to the topic {topic}");
            let outcome = Outcome { code: result.error_code, message: result.error_message };
            let trouble = outcome.trouble(Side::Kafka, &subject, "Alter on it", "add them there");
            inspections.entry(topic.into()).and_modify(|it| it.trouble = trouble);
        }
        Ok(())
    }

    /// Makes retention in this cluster wait for the way back's group.
    async fn hold_retention(&self, inspections: &mut Inspections, mode: Mode) -> Result<()> {
        let group = way_back_group(&self.mirror);
        let needs_hold = |own: &Configs| {
            let named = own.get(RETENTION_GROUPS).map_or("", String::as_str);
            settings::has_limited_retention(own) && !group_ids(named).any(|id| id == group)
        };
        let topics = inspections.iter().filter(|(_, it)| needs_hold(&it.own));
        let topics = Vec::from_iter(topics.map(|(topic, _)| Arc::clone(topic)));
        for (topic, trouble) in self.name_group(&topics, APPEND, mode).await? {
            inspections.entry(topic).and_modify(|it| _ = it.trouble.get_or_insert(trouble));
        }
        Ok(())
    }

    /// Ends the wait of retention in topics that are no longer copied. A topic may be gone.
    pub(crate) async fn release_retention(&self, topics: &[Arc<str>]) -> Result<()> {
        self.name_group(topics, SUBTRACT, Mode::Apply).await.map(drop)
    }

    /// Returns the topics that could not be changed.
    async fn name_group(
        &self,
        topics: &[Arc<str>],
        operation: i8,
        mode: Mode,
    ) -> Result<Vec<(Arc<str>, Trouble)>> {
        if topics.is_empty() {
            return Ok(Vec::new());
        }
        let config = AlterableConfig::default()
            .with_name(RETENTION_GROUPS.into())
            .with_config_operation(operation)
            .with_value(Some(way_back_group(&self.mirror).into()));
        let resources = topics.iter().map(|topic| {
            AlterConfigsResource::default()
                .with_resource_type(TOPIC_RESOURCE)
                .with_resource_name(topic.to_string().into())
                .with_configs(vec![config.clone()])
        });
        let request = IncrementalAlterConfigsRequest::default()
            .with_resources(resources.collect())
            .with_validate_only(mode == Mode::Validate);
        let mut failed = Vec::new();
        for result in self.tidelog.any().await?.call(&request).await?.responses {
            let topic = result.resource_name.as_str();
            let subject = format!("making retention wait for the way back in the topic {topic}");
            let outcome = Outcome { code: result.error_code, message: result.error_message };
            let by_hand = format!("add {} to its {RETENTION_GROUPS}", way_back_group(&self.mirror));
            let trouble = outcome.trouble(Side::Tidelog, &subject, "AlterConfigs on it", &by_hand);
            failed.extend(trouble.map(|trouble| (topic.into(), trouble)));
        }
        Ok(failed)
    }

    /// Deletes a partition's records in Kafka below an offset.
    pub(crate) async fn trim(&self, log: &Log, offset: Offset) -> Result<()> {
        let partition = DeleteRecordsPartition::default()
            .with_partition_index(log.name.partition)
            .with_offset(offset.0);
        let topic = DeleteRecordsTopic::default()
            .with_name(topic_name(&log.name.topic))
            .with_partitions(vec![partition]);
        let request = DeleteRecordsRequest::default()
            .with_topics(vec![topic])
            .with_timeout_ms(BROKER_TIMEOUT_MS);
        let response = self.kafka.broker(log.leader.broker).await?.call(&request).await?;
        let subject = format!("deleting the processed records of {}", log.name);
        let mut results = response.topics.iter().flat_map(|topic| &topic.partitions);
        results.try_for_each(|it| Side::Kafka.check(it.error_code, &subject, "Delete on the topic"))
    }
}

/// A broker's result for a change of one topic.
struct Outcome {
    code: i16,
    message: Option<StrBytes>,
}

impl Outcome {
    fn trouble(self, side: Side, subject: &str, right: &str, by_hand: &str) -> Option<Trouble> {
        let code = ErrorCode::from_wire(self.code);
        // The listing was outdated, and the next one shows the change.
        let is_done =
            matches!(code, Some(ErrorCode::TopicAlreadyExists | ErrorCode::InvalidPartitions));
        let trouble = side.check(self.code, subject, right).err().filter(|_| !is_done)?;
        // A cluster lacks the brokers for a topic's replicas while one restarts.
        let may_pass =
            code.is_some_and(|it| it.is_retriable() || it == ErrorCode::InvalidReplicationFactor);
        let mut trouble = trouble.with_message(self.message.as_deref());
        if !may_pass {
            trouble.remedy.get_or_insert_with(|| by_hand.to_owned());
        }
        Some(trouble)
    }
}

fn listed_in(side: Side, inspections: &Inspections) -> Vec<Arc<str>> {
    let index = usize::from(side == Side::Kafka);
    let listed = inspections.iter().filter(|(_, inspection)| inspection.shape[index].is_some());
    listed.map(|(topic, _)| Arc::clone(topic)).collect()
}

/// Returns one difference for each setting with which Kafka keeps less than this cluster.
pub(crate) fn differences(inspections: &Inspections) -> Vec<Difference> {
    let mut by_key: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (topic, inspection) in inspections {
        for (key, _) in settings::keeping_less(&inspection.own, &inspection.kafka) {
            by_key.entry(key).or_default().push(topic.to_string());
        }
    }
    let to_difference = |(key, mut names): (&str, Vec<String>)| {
        let count = names.len();
        names.truncate(NAMES_MAX);
        let text = format!("Kafka's {key} deletes or refuses records that Tidelog keeps");
        Difference { text, names, count, are_topics: true }
    };
    by_key.into_iter().map(to_difference).collect()
}

/// Returns the trouble of a topic whose producers would choose other partitions in Kafka.
pub(crate) fn extra_partitions(topic: &str, shape: Shape) -> Option<Trouble> {
    let [Some((_, own)), Some((_, kafka))] = shape else { return None };
    (own < kafka).then(|| {
        Trouble::lasting(
            format!("the topic {topic} has {kafka} partitions in Kafka, and {own} in Tidelog"),
            "add partitions in Tidelog, so that keys stay in their partitions",
        )
    })
}
