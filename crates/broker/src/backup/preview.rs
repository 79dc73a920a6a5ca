//! Chooses a restore point for an operator, and describes what a restore of it would do.

use std::collections::BTreeSet;

use tidelog_metadata::{
    ControllerError, MetadataImage, MetadataRecord,
    broker_defaults::BrokerDefaults,
    image::backup::Restore,
    is_internal_topic,
    record::ConfigResource,
    upgrade::{decode_point_records, has_only_controller_defaults},
};
use tidelog_protocol::extensions::backup::{PointQuery, PointReference, PointSummary};
use tidelog_remote::{
    backup::restored_topics::{self, SelectedTopic},
    keys,
    point_choice::{Choice, choose},
    restore_point::{CopyFailure, RestorePoint},
};
use tidelog_types::{
    ErrorCode, TopicId, TopicSettings, Uuid,
    backup::{PointName, RestoreSource},
};

use super::{Backups, Rejection, restored_metadata::settings_by_resource, unavailable};
use crate::config::topic_defaults::describe_other_default;

/// The most partitions or topics that a report names.
pub(super) const NAMED_MAX: usize = 20;

/// The reason why a query means no point that can be restored.
#[derive(Debug, thiserror::Error)]
enum QueryError {
    #[error(
        "this cluster has never had backups; to use another cluster's, give its prefix from \
         `tidelog backup list` with --from"
    )]
    NoBackups,
    #[error(
        "that is not a cluster's prefix in the remote store; `tidelog backup list` shows the valid \
         prefixes"
    )]
    InvalidPrefix,
    #[error("{prefix} has no restore point; see `tidelog backup list --points`")]
    NoPoint { prefix: String },
    #[error(
        "{prefix} has no complete restore point at or before the requested time; see `tidelog \
         backup list --points`"
    )]
    NoPointAtTime { prefix: String },
    #[error(
        "the backup has no topic {topic}; backups keep a deleted topic only for backup.retention.ms"
    )]
    NoTopic { topic: String },
    #[error("the last complete restore point before that time has no topic {topic}")]
    NoTopicAtTime { topic: String },
    #[error(
        "the restore point lacks {topic}, because that topic was still being restored at the time; \
         choose another restore point with --at"
    )]
    TopicWasBeingRestored { topic: String },
}

/// The reason why this cluster can't restore a point now.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("{0}")]
    Refused(ControllerError),
    #[error("an earlier restore of this backup into this cluster has finished")]
    AlreadyRestored,
    #[error(
        "the backup has ACLs, but this cluster would allow every request; set \
         authorizer.class.name, or create the cluster with --secure"
    )]
    NoAuthorizer,
}

/// The point that a query means, with notes for the operator on that choice.
struct ChosenPoint {
    name: PointName,
    point: RestorePoint,
    notes: Vec<String>,
}

/// A partition that was not copied up to its cut.
pub(super) struct FailedPartition {
    pub failure: CopyFailure,
    /// A sentence with its name, its end and the failure.
    pub description: String,
}

impl Backups {
    /// Describes the point that a query means.
    pub async fn preview(&self, query: PointQuery) -> Result<PointSummary, Rejection> {
        let image = self.node.image.load_full();
        let prefix = prefix_or_own(query.prefix, &image)?;
        // A command that is run again follows its restore, although there may be newer points.
        let new_name = query.topic.as_ref().map(|(_, new_name)| new_name);
        if let Some(Restore { source, .. }) = image.backup().restore()
            && query.at_ms.is_none()
            && source.prefix == prefix
            && source.topic.as_ref().map(|(_, name)| name) == new_name
        {
            return self.describe(source).await;
        }
        let names =
            self.store.restore_points(&prefix).await.map_err(|error| unavailable(&error))?;
        let mut chosen = self.choose_by_time(&prefix, &names, query.at_ms).await?;
        let mut topic = None;
        if let Some((wanted, new_name)) = query.topic {
            if query.at_ms.is_none() {
                // A restore prefers the deleted topic to a new one of the same name.
                let mut deleted = chosen.last_points_of_deleted(&wanted, &image);
                deleted.retain(|name| names.contains(name));
                chosen.note_namesakes(&wanted, &deleted);
                if let Some(&last) = deleted.last()
                    && last != chosen.name
                {
                    chosen.name = last;
                    chosen.point = self.read(&prefix, last).await?;
                }
            }
            topic = Some((chosen.find_topic(wanted, query.at_ms)?, new_name));
        }
        let ChosenPoint { name, point, notes } = chosen;
        let source = RestoreSource { prefix, point: name, topic };
        let mut summary = self.summarize(&source, &point);
        summary.notes.extend(notes);
        let defaults = self.node.broker_defaults().await;
        summary.notes.extend(notes_on_settings(&source, &point, &defaults));
        let previous = names.iter().rfind(|other| other.is_complete && **other < name);
        summary.previous_complete_ms = previous.map(|previous| previous.time_ms);
        Ok(summary)
    }

    /// Describes a point, and checks that it could be restored here.
    pub async fn describe(&self, source: &RestoreSource) -> Result<PointSummary, Rejection> {
        Ok(self.summarize(source, &self.read(&source.prefix, source.point).await?))
    }

    pub(super) async fn read(
        &self,
        prefix: &str,
        name: PointName,
    ) -> Result<RestorePoint, Rejection> {
        match self.store.restore_point(prefix, name).await {
            Ok(point) => Ok(point),
            Err(error) if error.is_damage() => {
                let text = format!("{error}; choose another restore point with --at");
                Err(Rejection::new(ErrorCode::CorruptMessage, text))
            }
            Err(error) => Err(unavailable(&error)),
        }
    }

    /// Reads the point for a time, or else the newest.
    async fn choose_by_time(
        &self,
        prefix: &str,
        names: &[PointName],
        at_ms: Option<i64>,
    ) -> Result<ChosenPoint, Rejection> {
        if names.is_empty() {
            return Err(QueryError::NoPoint { prefix: prefix.to_owned() }.into());
        }
        let Choice { point, doubtful } = choose(names, at_ms, self.node.clock.wall_ms());
        let Some(name) = point else {
            return Err(QueryError::NoPointAtTime { prefix: prefix.to_owned() }.into());
        };
        let mut notes = Vec::new();
        if let Some(PointName { time_ms, .. }) = doubtful {
            notes.push(format!(
                "a node's clock was wrong, so a later restore point may also be from before that \
                time; --at @{time_ms} restores that later one"
            ));
        }
        Ok(ChosenPoint { name, point: self.read(prefix, name).await?, notes })
    }

    fn summarize(&self, source: &RestoreSource, point: &RestorePoint) -> PointSummary {
        let image = self.node.image.load();
        let mut summary = PointSummary {
            reference: to_reference(source),
            time_ms: source.point.time_ms,
            ..PointSummary::default()
        };
        let topics = restored_topics::select(source, point, is_internal_topic);
        summarize_topics(&mut summary, point, &topics);
        summary.notes.extend(notes_on_nodes(&topics, &image));
        if let Some(obstacle) = Obstacle::of(source, &image) {
            summary.obstacle = Some(obstacle.to_string());
        }
        if source.topic.is_none() {
            let unrestored =
                point.topics.values().filter(|topic| topic.is_unrestored(source.point));
            let names = unrestored.take(NAMED_MAX).map(|topic| topic.name.clone());
            summary.unrestored_topics.extend(names);
            self.summarize_cluster(&mut summary, point, &image);
        }
        summary
    }

    fn summarize_cluster(
        &self,
        summary: &mut PointSummary,
        point: &RestorePoint,
        image: &MetadataImage,
    ) {
        let mut users = BTreeSet::new();
        let records = decode_point_records(&point.metadata).unwrap_or_default();
        summary.notes.extend(notes_on_rules(&records, image).into_iter().map(str::to_owned));
        for record in records {
            match record {
                MetadataRecord::ScramCredential { user, .. } => drop(users.insert(user)),
                MetadataRecord::Acl { .. } => summary.acls += 1,
                MetadataRecord::ClientQuota { .. } => summary.quotas += 1,
                _ => {}
            }
        }
        summary.users = users.len() as u64;
        if image.scram().iter().any(|(user, ..)| users.contains(user)) {
            summary.notes.push("users who exist in this cluster keep their passwords".to_owned());
        }
        if summary.acls > 0 && !self.node.settings.broker.authorizer_class_name.is_set() {
            summary.obstacle.get_or_insert_with(|| Obstacle::NoAuthorizer.to_string());
        }
    }
}

impl ChosenPoint {
    /// Returns the last point of each deleted topic with this name, oldest first.
    fn last_points_of_deleted(&self, topic: &str, image: &MetadataImage) -> Vec<PointName> {
        let mut points = Vec::new();
        for (deleted, last_point) in &self.point.deleted {
            if deleted == topic {
                points.push(*last_point);
            }
        }
        if let Some((id, backup)) = self.point.topic_named(topic)
            && backup.has_copy()
            && image.topics().get_by_id(id).is_none()
        {
            points.push(self.name);
        }
        points
    }

    /// Names the other topics that have had this name, given the last points of the deleted ones.
    fn note_namesakes(&mut self, topic: &str, deleted: &[PointName]) {
        let Some((last, earlier)) = deleted.split_last() else { return };
        if *last != self.name && self.point.topic_named(topic).is_some() {
            let ms = self.name.time_ms;
            self.notes.push(format!(
                "this is a deleted topic; --at @{ms} restores the newer one of that name"
            ));
        }
        for PointName { time_ms, .. } in earlier.iter().rev().take(NAMED_MAX) {
            self.notes.push(format!("--at @{time_ms} restores an earlier topic of that name"));
        }
    }

    /// Returns the id of a topic that can be restored from the point.
    fn find_topic(&self, topic: String, at_ms: Option<i64>) -> Result<TopicId, QueryError> {
        let found = if is_internal_topic(&topic) { None } else { self.point.topic_named(&topic) };
        match found {
            Some((_, backup)) if backup.is_unrestored(self.name) => {
                Err(QueryError::TopicWasBeingRestored { topic })
            }
            Some((id, _)) => Ok(id),
            None if at_ms.is_some() => Err(QueryError::NoTopicAtTime { topic }),
            None => Err(QueryError::NoTopic { topic }),
        }
    }
}

impl Obstacle {
    fn of(source: &RestoreSource, image: &MetadataImage) -> Option<Obstacle> {
        let running = image.backup().restore();
        if running.is_some_and(|restore| restore.source == *source) {
            return None;
        }
        let new_name = source.topic.as_ref().map(|(_, name)| name.as_str());
        let Err(error) = image.check_restore(new_name) else { return None };
        if running.is_none()
            && let Some(last) = image.backup().last_restore()
            && last.error.is_none()
            && last.source.prefix == source.prefix
            && last.source.topic == source.topic
        {
            return Some(Obstacle::AlreadyRestored);
        }
        Some(Obstacle::Refused(error))
    }
}

impl From<QueryError> for Rejection {
    fn from(error: QueryError) -> Rejection {
        Rejection::new(ErrorCode::ResourceNotFound, error.to_string())
    }
}

/// Adds the sizes and the failed partitions of the topics that a restore would create.
fn summarize_topics(
    summary: &mut PointSummary,
    point: &RestorePoint,
    topics: &[SelectedTopic<'_>],
) {
    for topic in topics {
        summary.topics += 1;
        for partition in &topic.backup.partitions {
            summary.partitions += 1;
            summary.bytes += partition.copy.bytes();
            let tiered_bytes = partition.copy.remote.unwrap_or_default().bytes();
            summary.tiered_bytes = summary.tiered_bytes.saturating_add(tiered_bytes);
        }
    }
    let ids = BTreeSet::from_iter(topics.iter().map(|topic| topic.source_id));
    for FailedPartition { failure, description } in failures(point, &|id| ids.contains(&id)) {
        summary.failed_count += 1;
        summary.is_catching_up |= failure.is_transient();
        if summary.failed.len() < NAMED_MAX {
            summary.failed.push(description);
        }
    }
}

/// Says whether this cluster's nodes are too few for these topics.
fn notes_on_nodes(topics: &[SelectedTopic<'_>], image: &MetadataImage) -> Vec<String> {
    let mut notes = Vec::new();
    let factors = topics.iter().map(|topic| usize::from(topic.backup.replication_factor));
    let replicas = factors.max().unwrap_or(0);
    let brokers = image.cluster().brokers().filter(|node| image.is_open(node.broker_id)).count();
    if brokers < replicas {
        notes.push(format!("the replication factor drops from {replicas} to {brokers}"));
    }
    notes
}

/// Says what a restore of these records does to the topic policy and to group ACLs.
fn notes_on_rules(records: &[MetadataRecord], image: &MetadataImage) -> Vec<&'static str> {
    let has_policy = records.iter().any(MetadataRecord::is_topic_policy);
    let mut notes = Vec::new();
    if has_policy {
        notes.push(match image.configs().topic_policy() {
            Some(_) => "this cluster keeps its topic policy",
            None => {
                "this cluster gets the old topic policy; run `tidelog topic policy check` later"
            }
        });
    }
    if records.iter().any(MetadataRecord::adds_group_acl) {
        notes.push(
            "the group ACLs will apply; a group's Deny stops every token without the groups claim",
        );
    }
    if records.iter().any(MetadataRecord::adds_inactive_group_acl) {
        notes.push(
            "the group ACLs that had no effect in the old cluster have none here either; `tidelog \
             acl list` will show them as InactiveGroup:NAME",
        );
    }
    notes
}

fn prefix_or_own(prefix: Option<String>, image: &MetadataImage) -> Result<String, QueryError> {
    let prefix = match (&prefix, image.remote().store()) {
        (Some(requested), _) => requested,
        (None, Some(own)) => &own.prefix,
        (None, None) => return Err(QueryError::NoBackups),
    };
    let prefix = prefix.trim_end_matches('/');
    check_prefix(prefix)?;
    Ok(prefix.to_owned())
}

/// Names the point's defaults that differ from this cluster's, and settings of another release.
fn notes_on_settings(
    source: &RestoreSource,
    point: &RestorePoint,
    here: &BrokerDefaults,
) -> Vec<String> {
    let mut settings =
        settings_by_resource(&decode_point_records(&point.metadata).unwrap_or_default());
    let defaults = settings.remove(&ConfigResource::Broker(None)).unwrap_or_default();
    let mut notes = Vec::new();
    if has_only_controller_defaults(&defaults) {
        let text = "this restore point has only its controller's defaults, and may lack the old \
            brokers' log.retention.*, log.cleanup.policy and log.cleaner.*; set those in this \
            cluster before the restore";
        notes.push(text.to_owned());
    }
    for (key, value) in &defaults {
        notes.extend(describe_other_default(here, key, value));
    }
    let topics = restored_topics::select(source, point, is_internal_topic);
    let unknown = topics.into_iter().filter_map(|SelectedTopic { name, backup, .. }| {
        let own = settings.get(&ConfigResource::Topic(backup.name.clone()));
        let mut all = own.into_iter().flatten().chain(&defaults);
        let (key, value) = all.find(|(key, value)| TopicSettings::check(key, value).is_err())?;
        Some(format!("this release doesn't know {key}={value} of {name}, and will ignore it"))
    });
    notes.extend(unknown.take(NAMED_MAX));
    notes
}

/// Returns the failed partitions of the selected topics and of the internal ones.
pub(super) fn failures<'a>(
    point: &'a RestorePoint,
    selects: &'a dyn Fn(TopicId) -> bool,
) -> impl Iterator<Item = FailedPartition> + 'a {
    point.partitions().filter_map(move |(id, backup)| {
        let failure = backup.failure?;
        let topic = &point.topics[&id.topic_id].name;
        if !selects(id.topic_id) && !is_internal_topic(topic) {
            return None;
        }
        let description =
            format!("{topic}-{} ends at offset {}: {failure}", id.partition, backup.copy.end);
        Some(FailedPartition { failure, description })
    })
}

/// Converts a source for a client.
pub(crate) fn to_reference(source: &RestoreSource) -> PointReference {
    let topic = source.topic.as_ref().map(|(id, name)| (id.to_string(), name.clone()));
    PointReference { prefix: source.prefix.clone(), name: source.point.to_string(), topic }
}

/// Parses a client's reference. Only names that a cluster writes become part of a key.
pub(crate) fn to_source(reference: PointReference) -> Result<RestoreSource, Rejection> {
    let PointReference { prefix, name, topic } = reference;
    check_prefix(&prefix)?;
    let invalid = |what: &str| Rejection::invalid(format!("the request has an invalid {what}"));
    let topic = match topic {
        Some((id, name)) => Some((Uuid::parse(&id).ok_or_else(|| invalid("topic id"))?, name)),
        None => None,
    };
    let point = PointName::parse(&name).ok_or_else(|| invalid("name of a restore point"))?;
    Ok(RestoreSource { prefix, point, topic })
}

fn check_prefix(prefix: &str) -> Result<(), QueryError> {
    if keys::is_prefix(prefix) { Ok(()) } else { Err(QueryError::InvalidPrefix) }
}
