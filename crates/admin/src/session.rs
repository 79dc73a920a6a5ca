//! The commands' queries and changes for the web console: no arguments, prompts or printing.
//!
//! A method that names a command returns what that command prints with `-o json`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use serde_json::{Value, json};
use tidelog_client::{ClientConfig, Cluster, Relay, RetryPolicy, request_builders::NewTopic};
use tidelog_protocol::extensions::activity::ActivityQuery;

use crate::{
    acl,
    config::requests::{Resource, explain},
    connection_errors::RETRY_BACKOFF,
    group::{
        self,
        queries::list as list_groups,
        reset::{GroupToReset, ResetOptions},
    },
    log_dirs, mirror,
    offset_lookup::{self, select_partitions},
    produce, quorum, reassignment, status, topic,
    transaction::{self, queries::Filter},
    user,
};
pub use crate::{
    activity::ClusterActivity,
    command_error::{Exit, Failure},
    config::{requests::Mode, settings::Change, units::parse_setting},
    consume::{
        partition_buffer::{PartitionBuffer, TransactionMark},
        recent_records::RecentRecords,
        topic_reader::{Chunk, FailedPartition, ReadLimits, Reader},
    },
    group::reset::{OffsetChange, Target},
    offset_argument::{Position, local_time, parse as parse_position},
    offset_lookup::{Isolation, OffsetRange},
    produce::NewRecord,
    text::{bytes as format_bytes, count, format_json, is_control, parse_pair, printable},
    topic::last_write::LastWrites,
};

/// The timeout for a response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a page waits for an election, or for a node that it can do without.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// One user's access to a cluster, for the time of one page.
pub struct Session {
    cluster: Cluster,
}

impl Session {
    /// Starts a session at the node that advertises `server`.
    pub async fn open(server: String, relay: Arc<dyn Relay>) -> Result<Session, Failure> {
        let config = ClientConfig {
            client_id: "tidelog-console".to_owned(),
            request_timeout: REQUEST_TIMEOUT,
            relay: Some(relay),
            ..ClientConfig::default()
        };
        let retry =
            RetryPolicy { timeout: RETRY_TIMEOUT, backoff: RETRY_BACKOFF, is_interruptible: false };
        Ok(Session { cluster: Cluster::connect(vec![server], config, retry).await? })
    }

    /// `tidelog status`, without the lags of groups.
    pub async fn status(self) -> Result<Value, Failure> {
        Box::pin(status::check_for_console(self.cluster)).await
    }

    /// Queries the activity of all nodes concurrently.
    pub async fn activity(&mut self, query: &ActivityQuery) -> Result<ClusterActivity, Failure> {
        ClusterActivity::collect(&mut self.cluster, query, RETRY_TIMEOUT).await
    }

    /// `tidelog topic list --internal`, with each topic's sizes and the `state` of its replicas.
    pub async fn topics(&mut self) -> Result<Vec<Value>, Failure> {
        self.cluster.refresh(None).await?;
        let log_dirs = log_dirs::describe(&mut self.cluster, None).await;
        let listed = topic::listed(&self.cluster, true).into_iter().map(|topic| {
            let mut row = topic.to_json(&log_dirs);
            let partitions = || topic.partitions.iter();
            row["state"] = if partitions().any(|it| it.leader_id.0 < 0) {
                "offline".into()
            } else if partitions().any(|it| it.isr_nodes.len() < it.replica_nodes.len()) {
                "not in sync".into()
            } else {
                "in sync".into()
            };
            row
        });
        Ok(listed.collect())
    }

    /// Queries the last writes of topics that [`Session::topics`] has just listed.
    pub async fn last_writes(&mut self, topics: &[String]) -> LastWrites {
        LastWrites::query(&mut self.cluster, topics).await
    }

    /// `tidelog topic describe`.
    pub async fn topic(&mut self, name: &str) -> Result<Value, Failure> {
        topic::describe::one(&mut self.cluster, name).await
    }

    /// Returns the mirror that copies a topic, and the topic's lag, or null if it is writable.
    pub async fn topic_mirror(&self, name: &str) -> Result<Value, Failure> {
        let mirrors = mirror::list(&self.cluster).await?;
        let found = mirror::copying(&mirrors, name).map(|(mirror, topic)| {
            json!({
                "mirror": mirror.definition.name,
                "state": topic.state,
                "lag_records": topic.lag_records,
                "lag_seconds": topic.lag_ms / 1000,
            })
        });
        Ok(found.into())
    }

    /// Returns every setting of a topic, with its value, its origin and its description.
    pub async fn topic_settings(&mut self, name: &str) -> Result<Value, Failure> {
        explain(&mut self.cluster, &Resource::Topic(name.to_owned())).await
    }

    /// Returns the same for a node.
    pub async fn node_settings(&mut self, id: i32) -> Result<Value, Failure> {
        self.cluster.refresh(Some(&[])).await?;
        explain(&mut self.cluster, &Resource::Node(id)).await
    }

    /// Returns the partitions that have a replica on a node, with its `state` and its size.
    pub async fn node_replicas(&mut self, id: i32) -> Result<Value, Failure> {
        self.cluster.refresh(None).await?;
        let log_dirs = log_dirs::describe(&mut self.cluster, None).await;
        let mut rows = Vec::new();
        for topic in topic::listed(&self.cluster, true) {
            for it in topic.partitions.iter().filter(|it| it.replica_nodes.contains(&id.into())) {
                let key = (topic.name.to_owned(), it.partition_index);
                let is_in_sync = it.isr_nodes.contains(&id.into());
                rows.push(json!({
                    "topic": topic.name,
                    "partition": it.partition_index,
                    "role": if it.leader_id.0 == id { "leader" } else { "follower" },
                    "state": if is_in_sync { "in sync" } else { "not in sync" },
                    "bytes": log_dirs.replica_bytes(id, &key),
                }));
            }
        }
        Ok(rows.into())
    }

    /// Creates a topic, and waits until it has leaders.
    pub async fn create_topic(&mut self, new: &NewTopic<'_>) -> Result<(), Failure> {
        topic::create_delete::create_one(&mut self.cluster, new, false).await.map(drop)
    }

    /// Changes a topic's settings and partition count. Returns the `changes` and `warnings`.
    pub async fn alter_topic(
        &mut self,
        name: &str,
        changes: &[Change],
        partitions: Option<i32>,
        mode: Mode,
    ) -> Result<Value, Failure> {
        topic::alter::one(&mut self.cluster, name, changes, partitions, mode).await
    }

    /// Returns the `records` that deleting a topic would lose, in words, and a `warning`.
    pub async fn preview_deletion(&mut self, name: &str) -> Result<Value, Failure> {
        let names = [name.to_owned()];
        self.cluster.find_topics(&names).await?;
        let records = topic::create_delete::describe_records(&mut self.cluster, &names).await;
        let risk = topic::schemas_topic::SchemasTopic::find(&self.cluster).await?.risk(name);
        let warning = topic::create_delete::deletion_warning(name).or_else(|| risk.clone());
        Ok(json!({ "topic": name, "records": records, "warning": warning, "schemas_risk": risk }))
    }

    /// Deletes a topic.
    pub async fn delete_topic(&mut self, name: &str) -> Result<(), Failure> {
        topic::create_delete::delete_one(&mut self.cluster, name).await
    }

    /// Fails unless the topic exists and the user may see it.
    pub async fn require_topic(&mut self, topic: &str) -> Result<(), Failure> {
        Ok(self.cluster.find_topics(&[topic.to_owned()]).await?)
    }

    /// `tidelog produce`, for one record.
    pub async fn produce(
        self,
        topic: &str,
        partition: Option<i32>,
        record: NewRecord,
    ) -> Result<Value, Failure> {
        produce::one(self.cluster, topic, partition, record).await
    }

    /// Returns the offset range of one partition or of all, and the offset of `position` in each.
    pub async fn locate(
        &mut self,
        topic: &str,
        partition: Option<i32>,
        position: Position,
        isolation: Isolation,
    ) -> Result<BTreeMap<i32, (OffsetRange, i64)>, Failure> {
        let cluster = &mut self.cluster;
        cluster.find_topics(&[topic.to_owned()]).await?;
        let partitions = select_partitions(cluster, topic, partition.as_slice())?;
        let ranges = offset_lookup::offset_ranges(cluster, &partitions, isolation).await?;
        let offsets = offset_lookup::resolve(cluster, &ranges, position).await?;
        Ok(offsets.iter().map(|(key, offset)| (key.1, (ranges[key], *offset))).collect())
    }

    /// Names the located partitions in which an open transaction hides the newest records, if any.
    pub async fn blocked(
        &mut self,
        topic: &str,
        partitions: impl Iterator<Item = i32>,
    ) -> Option<String> {
        let partitions = Vec::from_iter(partitions.map(|index| (topic.to_owned(), index)));
        let blocked = offset_lookup::blocked_partitions(&mut self.cluster, &partitions).await;
        blocked.first().map(|_| transaction::show_partitions(&blocked))
    }

    /// Starts to read partitions that [`Session::locate`] has found. With `read_uncommitted`, the
    /// reader marks the records that `read_committed` would hide.
    pub fn into_reader(
        self,
        topic: &str,
        isolation: Isolation,
        partitions: Vec<PartitionBuffer>,
        limits: ReadLimits,
    ) -> Reader {
        Reader::new(self.cluster, topic.to_owned(), isolation, partitions, limits).with_marks()
    }

    /// Starts to read a few of a topic's last records.
    pub async fn recent(self, topic: &str, limits: ReadLimits) -> Result<RecentRecords, Failure> {
        RecentRecords::open(self.cluster, topic, limits).await
    }

    /// `tidelog group list` without lags, and the reasons why groups may be missing.
    pub async fn groups(&mut self) -> Result<(Value, Vec<String>), Failure> {
        let listing = list_groups(&mut self.cluster).await?;
        let losses = group::losses::list(&self.cluster).await?;
        Ok((group::to_json(&listing.groups, &BTreeMap::new(), &losses), listing.gaps))
    }

    /// `tidelog group describe`.
    pub async fn group(&mut self, name: &str) -> Result<Value, Failure> {
        Ok(group::progress::GroupProgress::fetch(&mut self.cluster, name).await?.to_json())
    }

    /// The partitions and warnings of `tidelog group reset --dry-run`.
    pub async fn preview_reset(
        &mut self,
        group: &str,
        topic: &str,
        partition: Option<i32>,
        target: &Target,
        may_remove_members: bool,
    ) -> Result<Value, Failure> {
        let options = ResetOptions { may_create: false, may_remove_members };
        let group = GroupToReset::find(&mut self.cluster, group, options).await?;
        let topics = [topic.to_owned()];
        let changes = group.plan(&mut self.cluster, &topics, partition.as_slice(), target).await?;
        let warnings = group.warnings(&mut self.cluster, target, &changes).await?;
        let partitions = Vec::from_iter(changes.iter().map(OffsetChange::to_json));
        Ok(json!({ "partitions": partitions, "warnings": warnings }))
    }

    /// Sets an empty group's offsets.
    pub async fn reset(&mut self, group: &str, changes: &[OffsetChange]) -> Result<(), Failure> {
        let group = GroupToReset::find(&mut self.cluster, group, ResetOptions::default()).await?;
        let offsets = changes.iter().map(|it| (it.partition.clone(), it.to)).collect();
        group.commit(&mut self.cluster, &offsets).await
    }

    /// `tidelog group reset --running`.
    pub async fn reset_running(
        &mut self,
        name: &str,
        changes: &[OffsetChange],
        requires_unchanged: bool,
    ) -> Result<(), Failure> {
        let options = ResetOptions { may_create: false, may_remove_members: true };
        if !GroupToReset::find(&mut self.cluster, name, options).await?.is_running {
            return self.reset(name, changes).await;
        }
        group::running_reset::reset(&mut self.cluster, name, changes, requires_unchanged)
            .await
            .map(drop)
    }

    /// `tidelog group delete`.
    pub async fn delete_group(&mut self, name: &str) -> Result<(), Failure> {
        group::delete::check_deletable(&mut self.cluster, name).await?;
        group::delete::delete_group(&mut self.cluster, name).await
    }

    /// `tidelog raft status`.
    pub async fn quorum(&mut self) -> Result<Value, Failure> {
        Ok(quorum::describe_quorum(&self.cluster).await?.to_json())
    }

    /// `tidelog cluster moves`.
    pub async fn moves(&mut self) -> Result<Value, Failure> {
        reassignment::describe(&mut self.cluster).await
    }

    /// `tidelog transaction list`, and the reasons why transactions may be missing.
    pub async fn transactions(&mut self) -> Result<(Value, Vec<String>), Failure> {
        let listing = transaction::queries::list(&mut self.cluster, Filter::Open).await?;
        Ok((transaction::to_json(&listing.transactions), listing.gaps))
    }

    /// `tidelog user list`.
    pub async fn users(&mut self) -> Result<Value, Failure> {
        Ok(user::to_json(&user::listed(&self.cluster).await?))
    }

    /// `tidelog acl list`, or null if the cluster has no authorizer.
    pub async fn acls(&mut self) -> Result<Value, Failure> {
        acl::all(&self.cluster).await
    }
}
