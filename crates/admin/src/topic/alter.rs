//! Plans and applies changes of topics' settings and partition counts.

use std::{cmp::Ordering, collections::BTreeMap, hash::Hash};

use kafka_protocol::messages::{
    CreatePartitionsRequest, create_partitions_request::CreatePartitionsTopic,
    metadata_response::MetadataResponseTopic,
};
use serde::Serialize;
use tidelog_client::{Cluster, request_builders::topic_name};

use super::{
    create_delete::{PARTITIONS_AT_ONCE, TOPICS_AT_ONCE, rejection, request_failure},
    describe::LogFacts,
    schemas_topic::SchemasTopic,
};
use crate::{
    cluster_facts::node_probe::spared_topics,
    command_error::{Exit, Failure},
    config::{
        preview::{IS_TIERED, Preview},
        requests::{self, Mode, Resource},
        settings::{Change, Level, MIN_INSYNC, Origin, Settings},
    },
    name_suggestions,
    text::count,
};

/// Every broker since Kafka 2.0 supports this version.
const CREATE_PARTITIONS_VERSION: i16 = 1;
const KEYS_MOVE: &str = "keys will map to other partitions, so consumers may read the records of a \
                         key out of order. Partitions can't be removed later";
const RETENTION_MS: &str = "retention.ms";
const NO_LONGER_SPARED: &str = "the copied records are no longer exempt from retention: those \
    older than retention.ms will be deleted";

/// The changes of settings and partition counts. Replicas have a plan of their own.
#[derive(Serialize)]
pub struct Plan {
    #[serde(skip)]
    settings: Vec<(Resource, Vec<Change>)>,
    /// The topics that get more partitions, with their new counts.
    #[serde(skip)]
    partitions: Vec<(String, i32)>,
    /// The number of partitions of each topic that changes.
    #[serde(skip)]
    changed: Vec<usize>,
    /// The number of topics that change.
    #[serde(skip)]
    pub topics: u64,
    #[serde(flatten)]
    pub preview: Preview,
    /// Set if the changes endanger the schema registry's topic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schemas_risk: Option<String>,
}

/// The requested numbers of partitions and replicas.
#[derive(Clone, Copy)]
pub struct TargetCounts {
    pub partitions: Option<i32>,
    pub replicas: Option<u16>,
    /// Whether they apply to all topics. Those that can't have them are then skipped.
    pub is_for_all: bool,
}

pub async fn plan(
    cluster: &mut Cluster,
    counts: TargetCounts,
    names: &[String],
    changes: &[Change],
) -> Result<Plan, Failure> {
    let settings = match requests::describe_topics(cluster, names).await {
        // Then they only serve a warning, which needs no right of its own.
        Err(failure) if failure.is_refusal() && changes.is_empty() => BTreeMap::new(),
        described => described?,
    };
    let preview = Preview::new("topic");
    let mut plan = Plan {
        settings: Vec::new(),
        partitions: Vec::new(),
        changed: Vec::new(),
        topics: 0,
        preview,
        schemas_risk: None,
    };
    let schemas = SchemasTopic::find(cluster).await?;
    let unknown = Settings::new();
    let is_named = |key| changes.iter().any(|change| change.key == key);
    let spared =
        if is_named(RETENTION_MS) { spared_topics(cluster).await } else { BTreeMap::new() };
    let turns_tiering_off = changes.iter().any(|change| {
        change.key == IS_TIERED
            && change.value.as_ref().is_none_or(|it| !it.trim().eq_ignore_ascii_case("true"))
    });
    let logs = match turns_tiering_off {
        true => Some(LogFacts::fetch(cluster, names).await?),
        false => None,
    };
    let topics = cluster.metadata.topics.iter();
    let topics: BTreeMap<&str, _> =
        topics.filter_map(|topic| Some((topic.name.as_ref()?.as_str(), topic))).collect();
    for (name, topic) in topics {
        let settings = settings.get(name).unwrap_or(&unknown);
        // The coordinators' topics need replicas too, but they depend on their other properties.
        let is_exempt = counts.is_for_all && (topic.is_internal || schemas.is(name));
        let changes = if is_exempt { &[] } else { changes };
        let has_settings = plan.add_settings(name, settings, changes, spared.contains_key(name))?;
        if let Some(warning) = logs.as_ref().and_then(|it| tiering_off_warning(name, topic, it)) {
            plan.preview.warn(name, warning);
        }
        let has_partitions = !is_exempt && plan.add_partitions(name, topic, counts)?;
        if (has_partitions || has_settings && changes.iter().any(ends_compaction))
            && let Some(risk) = schemas.risk(name)
        {
            plan.preview.warn(name, risk.clone());
            plan.schemas_risk = Some(risk);
        }
        if has_settings || has_partitions {
            plan.topics += 1;
            plan.changed.push(topic.partitions.len());
        }
        if let Some(warning) = min_insync_warning(topic, settings, changes, counts.replicas) {
            plan.preview.warn(name, warning);
        }
    }
    Ok(plan)
}

impl Plan {
    /// Adds the changes that the topic doesn't have yet. Returns whether there are any. While a
    /// topic's restored records are spared, even its present `retention.ms` is a change.
    fn add_settings(
        &mut self,
        name: &str,
        settings: &Settings,
        changes: &[Change],
        is_exempt_from_retention: bool,
    ) -> Result<bool, Failure> {
        let mut needed = Vec::new();
        for change in changes {
            let unknown = || unknown_setting(&change.key, settings);
            let stored = settings.get(&change.key).ok_or_else(unknown)?.stored_at(Origin::Topic);
            let ends_exemption = is_exempt_from_retention && change.key == RETENTION_MS;
            if ends_exemption && change.value.as_deref() != Some("-1") {
                self.preview.warn(name, NO_LONGER_SPARED);
            }
            if ends_exemption || stored.and_then(|it| it.value.as_ref()) != change.value.as_ref() {
                needed.push(change.clone());
            }
        }
        if needed.is_empty() {
            return Ok(false);
        }
        self.preview.add_changes(name, settings, &needed, Origin::Topic);
        self.settings.push((Resource::Topic(name.to_owned()), needed));
        Ok(true)
    }

    /// Adds the partitions that the topic lacks. Returns whether there are any.
    fn add_partitions(
        &mut self,
        name: &str,
        topic: &MetadataResponseTopic,
        counts: TargetCounts,
    ) -> Result<bool, Failure> {
        let old = i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);
        let new = counts.partitions.unwrap_or(old);
        if new < old && !counts.is_for_all {
            let why = format!("topic {name} has {old} partitions, and none can be removed");
            let tip = "create a topic with fewer partitions, and copy the records to it";
            return Err(Failure::new(Exit::Failed, why).tip(tip));
        }
        if new <= old {
            return Ok(false);
        }
        if topic.is_internal {
            let why = format!(
                "cannot add partitions to the internal topic {name}: ids would map to \
                     other partitions, and coordinators would lose their state"
            );
            return Err(Failure::new(Exit::Failed, why));
        }
        self.preview.add_row(name, "partitions", old, new);
        self.preview.warn(name, KEYS_MOVE);
        self.partitions.push((name.to_owned(), new));
        Ok(true)
    }

    /// Returns what must still hold when the plan is applied.
    pub fn promise(&self) -> impl Hash + Eq + use<> {
        (self.changed.clone(), self.preview.promise())
    }

    /// Returns whether the plan changes a setting.
    pub fn has_settings(&self) -> bool {
        !self.settings.is_empty()
    }

    pub async fn send(&self, cluster: &mut Cluster, mode: Mode) -> Result<(), Failure> {
        // This reconnects if the connection was closed while the user read the preview.
        cluster.refresh(Some(&[])).await?;
        let sent = async {
            requests::alter(cluster, &cluster.bootstrap, &self.settings, mode).await?;
            let largest = self.partitions.iter().map(|(_, count)| *count).max().unwrap_or(1);
            let at_once = PARTITIONS_AT_ONCE / largest.unsigned_abs() as usize;
            for topics in self.partitions.chunks(at_once.clamp(1, TOPICS_AT_ONCE)) {
                create_partitions(cluster, topics, mode).await?;
            }
            Ok(())
        };
        let is_single_step = self.settings.len() + self.partitions.len() == 1;
        sent.await.map_err(|failure: Failure| match mode == Mode::Apply && !is_single_step {
            true => failure.detail(
                "some changes may have been applied; run the command again to apply the rest",
            ),
            false => failure,
        })
    }
}

fn ends_compaction(change: &Change) -> bool {
    change.key == "cleanup.policy" && change.value.as_deref().map(str::trim) != Some("compact")
}

/// Suggests similar keys, or else lists all.
fn unknown_setting(key: &str, settings: &Settings) -> Failure {
    let keys = Vec::from_iter(settings.keys().map(String::as_str));
    match name_suggestions::unknown("topic setting", key, keys.iter().copied()) {
        failure @ Failure::Message { tip: None, .. } => {
            failure.tip(format!("the settings are {}", keys.join(", ")))
        }
        failure => failure,
    }
}

async fn create_partitions(
    cluster: &Cluster,
    topics: &[(String, i32)],
    mode: Mode,
) -> Result<(), Failure> {
    let topics = topics.iter().map(|(name, partitions)| {
        CreatePartitionsTopic::default()
            .with_name(topic_name(name))
            .with_count(*partitions)
            .with_assignments(None)
    });
    let request = CreatePartitionsRequest::default()
        .with_topics(topics.collect())
        .with_timeout_ms(cluster.config.timeout_ms())
        .with_validate_only(mode == Mode::ValidateOnly);
    let context = |name: &str| format!("cannot add partitions to topic {name}");
    let response = cluster.bootstrap.call(&request, CREATE_PARTITIONS_VERSION).await;
    let response = response
        .map_err(|error| request_failure(cluster, &error, &context(&request.topics[0].name)))?;
    let Some(failed) = response.results.iter().find(|result| result.error_code != 0) else {
        return Ok(());
    };
    let message = failed.error_message.as_deref();
    Err(rejection(cluster, failed.error_code, context(&failed.name), message))
}

/// Counts the records that a tiered topic loses without the store: those below the highest local
/// start of any replica. A replica that is out of sync or doesn't report may start at the remote
/// end.
fn tiering_off_warning(
    name: &str,
    topic: &MetadataResponseTopic,
    logs: &LogFacts,
) -> Option<String> {
    let (mut least, mut most) = (0, 0);
    for partition in &topic.partitions {
        let key = (name.to_owned(), partition.partition_index);
        let log = logs.dirs.remote_log(name, partition)?;
        let is_known = partition.replica_nodes.iter().all(|id| {
            partition.isr_nodes.contains(id) && logs.dirs.replica_remote_log(id.0, &key).is_some()
        });
        let highest = if is_known { log.local_start } else { log.local_start.max(log.remote_end) };
        let start = logs.starts.get(&key);
        least += start.map_or(0, |start| (log.local_start.0 - start).max(0));
        most += (highest.0 - start.unwrap_or(&0)).max(0);
    }
    let records = count(most, "record");
    Some(match (least, most) {
        (_, 0) => {
            "every replica has all records on its disk now, so none would be deleted".to_owned()
        }
        _ if least == most => format!("{records} will be deleted"),
        _ => format!(
            "up to {records} will be deleted; the exact number is unknown, because a replica is \
             out of sync or doesn't respond"
        ),
    })
}

/// Warns if the command leaves a topic with no more replicas than `min.insync.replicas`.
fn min_insync_warning(
    topic: &MetadataResponseTopic,
    settings: &Settings,
    changes: &[Change],
    factor: Option<u16>,
) -> Option<String> {
    let setting = settings.get(MIN_INSYNC)?;
    let level: Level = match changes.iter().find(|change| change.key == MIN_INSYNC) {
        Some(change) => setting.after(change, Origin::Topic),
        None => factor.map(|_| setting.current.clone())?,
    };
    let current = topic.partitions.iter().map(|partition| partition.replica_nodes.len()).min();
    let replicas = i64::try_from(factor.map(usize::from).or(current)?).ok()?;
    let minimum = level.number()?;
    // Tidelog reports its default like a value that is stored for the cluster.
    let may_be_default = minimum == 2
        && level.origin == Origin::Cluster
        && setting.stored_at(Origin::Static).is_none();
    let exception = match may_be_default {
        true => {
            ". This doesn't apply if nobody has set min.insync.replicas: its default is 1 for a \
             topic with two replicas"
        }
        false => "",
    };
    match replicas.cmp(&minimum) {
        Ordering::Less => Some(format!(
            "{MIN_INSYNC} is {minimum}, but with {}, acks=all waits for no more than {replicas}",
            count(replicas, "replica")
        )),
        Ordering::Equal if replicas > 1 => Some(format!(
            "{MIN_INSYNC} equals the {replicas} replicas, so writes with acks=all fail while one \
             of them is down{exception}"
        )),
        Ordering::Equal | Ordering::Greater => None,
    }
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::{BrokerId, metadata_response::MetadataResponsePartition};
    use tidelog_protocol::extensions::remote_log::RemoteLogReport;
    use tidelog_types::Offset;

    use super::*;
    use crate::config::settings::setting;

    #[test]
    fn turning_tiering_off_deletes_the_records_that_any_replica_may_lack() {
        let key = ("t".to_owned(), 0);
        for (local_starts, isr, expected) in [
            (&[10, 10][..], &[1, 2][..], "every replica has all records"),
            (&[10, 70], &[1, 2], "60 records will"),
            (&[30, 10], &[1, 2], "20 records will"),
            (&[10, 10], &[1], "up to 80 records will"),
            (&[10], &[1, 2], "up to 80 records will"),
        ] {
            let mut logs = LogFacts::default();
            logs.starts.insert(key.clone(), 10);
            for (id, &start) in (1..).zip(local_starts) {
                let (remote_end, local_start) = (Offset(90), Offset(start));
                let report = RemoteLogReport { remote_bytes: 1, remote_end, local_start };
                logs.dirs.brokers.entry(id).or_default().remote_logs.insert(key.clone(), report);
            }
            let partition = MetadataResponsePartition::default()
                .with_replica_nodes([1, 2].map(BrokerId).to_vec())
                .with_isr_nodes(isr.iter().copied().map(BrokerId).collect());
            let topic = MetadataResponseTopic::default().with_partitions(vec![partition]);
            let warning = tiering_off_warning("t", &topic, &logs).unwrap();
            assert!(warning.starts_with(expected), "{local_starts:?} {isr:?}: {warning}");
        }
    }

    #[test]
    fn too_few_replicas_for_the_minimum_have_a_warning() {
        let replicas = [1, 2, 3].map(BrokerId).to_vec();
        let partition = MetadataResponsePartition::default().with_replica_nodes(replicas);
        let topic = MetadataResponseTopic::default().with_partitions(vec![partition]);
        let settings = [(MIN_INSYNC.to_owned(), setting(&[(Origin::Cluster, "2")]))].into();
        for (minimum, factor, expected) in [
            (None, None, None),
            (None, Some(2), Some("is down. This doesn't apply if")),
            (None, Some(1), Some("is 2, but with 1 replica,")),
            (Some("1"), Some(1), None),
            (Some("3"), None, Some("equals the 3 replicas")),
            (Some("4"), None, Some("is 4, but with 3 replicas,")),
            (Some("4"), Some(5), None),
        ] {
            let changes = Vec::from_iter(minimum.map(|minimum| Change::set(MIN_INSYNC, minimum)));
            let warning = min_insync_warning(&topic, &settings, &changes, factor);
            assert_eq!(warning.is_some(), expected.is_some(), "{minimum:?} {factor:?}");
            assert!(warning.zip(expected).is_none_or(|(text, part)| text.contains(part)));
        }
        let explicit = setting(&[(Origin::Cluster, "2"), (Origin::Static, "2")]);
        let settings = [(MIN_INSYNC.to_owned(), explicit)].into();
        let warning = min_insync_warning(&topic, &settings, &[], Some(2));
        assert!(warning.is_some_and(|text| text.ends_with("one of them is down")));
    }
}
