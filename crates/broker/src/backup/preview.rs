//! Chooses a restore point for an operator, and describes what a restore of it would do.

use std::collections::BTreeSet;

use tidelog_metadata::{
    MetadataImage, MetadataRecord,
    broker_defaults::{BrokerDefaults, are_a_controllers},
    control::features::{REMOTE_DAMAGE_LEVEL, REMOTE_FEATURE},
    decode_records,
    image::backup::Restore,
    is_internal_topic,
    record::ConfigResource,
};
use tidelog_protocol::extensions::backup::{PointQuery, PointReference, PointSummary};
use tidelog_remote::{
    keys,
    point_choice::{Choice, choose},
    restore_point::{CopyFailure, RestorePoint},
};
use tidelog_types::{
    ErrorCode, TopicId, TopicSettings, Uuid,
    backup::{PointName, RestoreSource},
};

use super::{
    Backups, Rejection,
    restore::{restored_topics, settings_by_resource},
    unavailable,
};
use crate::config::topic_defaults::describe_other_default;

/// The most partitions or topics that a report names.
pub(super) const NAMED_MAX: usize = 20;

impl Backups {
    /// Describes the point that a query means.
    pub async fn preview(&self, query: PointQuery) -> Result<PointSummary, Rejection> {
        let image = self.node.image.load_full();
        let prefix = prefix_or_own(query.prefix, &image)?;
        // A command that is run again follows its restore, although there may be newer points.
        let new_name = query.topic.as_ref().map(|(_, new_name)| new_name);
        if let Some(Restore { source, .. }) = image.backup().restore()
            && (query.at_ms, &prefix) == (None, &source.prefix)
            && source.topic.as_ref().map(|(_, name)| name) == new_name
        {
            return self.describe(source).await;
        }
        let names = self.store.restore_points(&prefix).await.map_err(|it| unavailable(&it))?;
        let (mut name, mut notes) =
            choose_by_time(&prefix, &names, query.at_ms, self.node.clock.wall_ms())?;
        let mut point = self.read(&prefix, name).await?;
        let mut topic = None;
        if let Some((wanted, new_name)) = query.topic {
            if query.at_ms.is_none() {
                let mut deleted = last_points(&wanted, (name, &point), &image);
                deleted.retain(|it| names.contains(it));
                notes.extend(notes_on_namesakes(&wanted, (name, &point), &deleted));
                if let Some(last) = deleted.pop().filter(|last| *last != name) {
                    name = last;
                    point = self.read(&prefix, last).await?;
                }
            }
            topic = Some((find_topic(&wanted, (name, &point), query.at_ms)?, new_name));
        }
        let source = RestoreSource { prefix, point: name, topic };
        let earlier = names.iter().rfind(|it| it.is_complete && **it < name);
        let mut summary = self.summarize(&source, &point);
        summary.notes.append(&mut notes);
        summary.notes.extend(notes_on_settings(
            &source,
            &point,
            &self.node.broker_defaults().await,
        ));
        Ok(PointSummary { previous_complete_ms: earlier.map(|it| it.time_ms), ..summary })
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
        self.store.restore_point(prefix, name).await.map_err(|error| match error.is_damage() {
            true => Rejection::new(
                ErrorCode::CorruptMessage,
                format!("{error}; choose another restore point with --at"),
            ),
            false => unavailable(&error),
        })
    }

    fn summarize(&self, source: &RestoreSource, point: &RestorePoint) -> PointSummary {
        let image = self.node.image.load();
        let (reference, time_ms) = (to_reference(source), source.point.time_ms);
        let mut summary = PointSummary { reference, time_ms, ..PointSummary::default() };
        let (mut ids, mut replicas) = (BTreeSet::new(), 0);
        for (id, _, topic) in restored_topics(source, point) {
            ids.insert(id);
            replicas = replicas.max(usize::from(topic.replication_factor));
            summary.topics += 1;
            for copy in topic.partitions.iter().map(|partition| &partition.copy) {
                summary.partitions += 1;
                summary.bytes += copy.bytes();
                let tiered = copy.remote.map_or(0, |remote| remote.bytes());
                summary.tiered_bytes = summary.tiered_bytes.saturating_add(tiered);
            }
        }
        for (text, failure) in failures(point, &|id| ids.contains(&id)) {
            summary.failed_count += 1;
            summary.is_catching_up |= failure.is_transient();
            summary.failed.extend((summary.failed.len() < NAMED_MAX).then_some(text));
        }
        let brokers = image.cluster().brokers().filter(|it| image.is_open(it.broker_id)).count();
        if brokers < replicas {
            let text = format!("the replication factor drops from {replicas} to {brokers}");
            summary.notes.push(text);
        }
        if let Some(node) = image.broker_below(REMOTE_FEATURE, REMOTE_DAMAGE_LEVEL) {
            summary.notes.push(format!(
                "node {node} still runs Tidelog 0.2.0, and as a restored topic's leader it may \
                 DROP new records of idempotent producers; finish the upgrade first if you can"
            ));
        }
        let new_name = source.topic.as_ref().map(|(_, name)| name.as_str());
        let is_running = image.backup().restore().is_some_and(|it| it.source == *source);
        let obstacle = image.check_restore(new_name).err().filter(|_| !is_running);
        let has_finished = image.backup().restore().is_none()
            && image.backup().last_restore().is_some_and(
                |Restore { source: last, error, .. }| {
                    (&last.prefix, &last.topic, error) == (&source.prefix, &source.topic, &None)
                },
            );
        summary.obstacle = obstacle.map(|error| match has_finished {
            true => "an earlier restore of this backup into this cluster has finished".to_owned(),
            false => error.to_string(),
        });
        if source.topic.is_none() {
            let unrestored = point.topics.values().filter(|it| it.is_unrestored(source.point));
            summary.unrestored_topics.extend(unrestored.take(NAMED_MAX).map(|it| it.name.clone()));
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
        let records = decode_records(&point.metadata).unwrap_or_default();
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
            let text = "the backup has ACLs, but this cluster would allow every request; set \
                authorizer.class.name, or create the cluster with --secure";
            summary.obstacle.get_or_insert_with(|| text.to_owned());
        }
    }
}

/// Says what a restore of these records does to the topic policy and to group ACLs.
fn notes_on_rules(records: &[MetadataRecord], image: &MetadataImage) -> Vec<&'static str> {
    let has_policy = records.iter().any(MetadataRecord::is_topic_policy);
    let policy = match image.configs().topic_policy() {
        Some(_) => "this cluster keeps its topic policy",
        None => "this cluster gets the old topic policy; run `tidelog topic policy check` later",
    };
    let mut notes = Vec::from_iter(has_policy.then_some(policy));
    if records.iter().any(MetadataRecord::adds_group_acl)
        || (has_policy && image.acls().has_inactive_groups())
    {
        notes.push(
            "all group ACLs will apply, also those that 0.3.0 ignored; a group's Deny stops every \
             token without the groups claim",
        );
    }
    notes
}

fn prefix_or_own(prefix: Option<String>, image: &MetadataImage) -> Result<String, Rejection> {
    let own = image.remote().store().map(|state| state.prefix.clone());
    let no_backups = "this cluster has never had backups; to use another cluster's, give its \
        prefix from `tidelog backup list` with --from";
    let prefix = prefix.or(own).ok_or_else(|| not_found(no_backups.to_owned()))?;
    let prefix = prefix.trim_end_matches('/').to_owned();
    check_prefix(&prefix)?;
    Ok(prefix)
}

/// Returns the point for a time, or else the newest, with a note if that choice is doubtful.
fn choose_by_time(
    prefix: &str,
    names: &[PointName],
    at_ms: Option<i64>,
    now_ms: i64,
) -> Result<(PointName, Vec<String>), Rejection> {
    let Choice { point: name, doubtful } = choose(names, at_ms, now_ms);
    let name = name.ok_or_else(|| {
        let which = if names.is_empty() {
            "restore point"
        } else {
            "complete restore point at or before the requested time"
        };
        not_found(format!("{prefix} has no {which}; see `tidelog backup list --points`"))
    })?;
    let notes = Vec::from_iter(doubtful.map(|PointName { time_ms, .. }| {
        format!(
            "a node's clock was wrong, so a later restore point may also be from before that \
            time; --at @{time_ms} restores that later one"
        )
    }));
    Ok((name, notes))
}

/// Names the other topics that have had this name, given the last points of the deleted ones.
fn notes_on_namesakes(
    topic: &str,
    (name, newest): (PointName, &RestorePoint),
    deleted: &[PointName],
) -> Vec<String> {
    let Some((last, earlier)) = deleted.split_last() else { return Vec::new() };
    let newer = (*last != name && newest.topic_named(topic).is_some()).then(|| {
        let ms = name.time_ms;
        format!("this is a deleted topic; --at @{ms} restores the newer one of that name")
    });
    let times = earlier.iter().rev().take(NAMED_MAX).map(|it| it.time_ms);
    let earlier = times.map(|ms| format!("--at @{ms} restores an earlier topic of that name"));
    newer.into_iter().chain(earlier).collect()
}

/// Returns the id of a topic that can be restored from the point.
fn find_topic(
    wanted: &str,
    (name, point): (PointName, &RestorePoint),
    at_ms: Option<i64>,
) -> Result<TopicId, Rejection> {
    let found = point.topic_named(wanted).filter(|_| !is_internal_topic(wanted));
    let (id, backup) = found.ok_or_else(|| {
        not_found(match at_ms {
            Some(_) => {
                format!("the last complete restore point before that time has no topic {wanted}")
            }
            None => format!(
                "the backup has no topic {wanted}; backups keep a deleted topic only for \
                 backup.retention.ms"
            ),
        })
    })?;
    if backup.is_unrestored(name) {
        let text = format!(
            "the restore point lacks {wanted}, because that topic was \
            still being restored at the time; choose another restore point with --at"
        );
        return Err(not_found(text));
    }
    Ok(id)
}

/// Names the point's defaults that differ from this cluster's, and settings of another release.
fn notes_on_settings(
    source: &RestoreSource,
    point: &RestorePoint,
    here: &BrokerDefaults,
) -> Vec<String> {
    let mut settings = settings_by_resource(&decode_records(&point.metadata).unwrap_or_default());
    let defaults = settings.remove(&ConfigResource::Broker(None)).unwrap_or_default();
    let of_old_release = "this restore point is from 0.3.0 or earlier, and may lack the old \
        brokers' log.retention.*, log.cleanup.policy and log.cleaner.*; set those in this cluster \
        before the restore";
    let mut notes = Vec::from_iter(are_a_controllers(&defaults).then(|| of_old_release.to_owned()));
    let other = defaults.iter().filter_map(|(key, it)| describe_other_default(here, key, it));
    notes.extend(other);
    let unknown = restored_topics(source, point).filter_map(|(_, name, topic)| {
        let own = settings.get(&ConfigResource::Topic(topic.name.clone()));
        let mut all = own.into_iter().flatten().chain(&defaults);
        let (key, value) = all.find(|(key, it)| TopicSettings::check(key, it).is_err())?;
        Some(format!("this release doesn't know {key}={value} of {name}, and will ignore it"))
    });
    notes.extend(unknown.take(NAMED_MAX));
    notes
}

/// Returns the failed partitions of the selected topics and of the internal ones, each described.
pub(super) fn failures<'a>(
    point: &'a RestorePoint,
    selects: &'a dyn Fn(TopicId) -> bool,
) -> impl Iterator<Item = (String, CopyFailure)> + 'a {
    point.partitions().filter_map(move |(id, partition)| {
        let (failure, name) = (partition.failure?, &point.topics[&id.topic_id].name);
        let is_needed = selects(id.topic_id) || is_internal_topic(name);
        let text =
            format!("{name}-{} ends at offset {}: {failure}", id.partition, partition.copy.end);
        is_needed.then_some((text, failure))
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
    let topic = topic.map(|(id, name)| Some((Uuid::parse(&id)?, name)));
    let topic = topic.map(|topic| topic.ok_or_else(|| invalid("topic id"))).transpose()?;
    let point = PointName::parse(&name).ok_or_else(|| invalid("name of a restore point"))?;
    Ok(RestoreSource { prefix, point, topic })
}

/// Returns the last point of each deleted topic with this name, oldest first.
fn last_points(
    topic: &str,
    (name, newest): (PointName, &RestorePoint),
    image: &MetadataImage,
) -> Vec<PointName> {
    let earlier = newest.deleted.iter().filter(|(deleted, _)| deleted == topic).map(|it| it.1);
    let copied = newest.topic_named(topic).filter(|(_, backup)| backup.has_copy());
    let is_gone = copied.is_some_and(|(id, _)| image.topics().get_by_id(id).is_none());
    earlier.chain(is_gone.then_some(name)).collect()
}

fn check_prefix(prefix: &str) -> Result<(), Rejection> {
    let text = "that is not a cluster's prefix in the remote store; \
                `tidelog backup list` shows the valid prefixes";
    if keys::is_prefix(prefix) { Ok(()) } else { Err(not_found(text.to_owned())) }
}

fn not_found(text: String) -> Rejection {
    Rejection::new(ErrorCode::ResourceNotFound, text)
}
