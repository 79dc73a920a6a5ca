//! The data directories of a stopped cluster: its newest metadata, its topics and their replicas.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use anyhow::{bail, ensure};
use tidelog_admin::text::abbreviated_list;
use tidelog_journal::{env::os_file_system::StdFileSystem, error::DiskError};
use tidelog_metadata::MetadataImage;
use tidelog_types::{BrokerId, Offset, TopicId, TopicIdPartition};

use super::{
    replica_choice::{self, ReplicaChoice, ReplicaLog},
    report::{Cause, Report, note},
    stopped_logs::StoppedLogs,
};
use crate::{
    data_dir::identity::Identity,
    tools::{accept_loss::image_of, inspect},
};

/// The given directories, which no node can use while this exists.
pub struct StoppedCluster {
    /// The directories whose logs are readable.
    pub nodes: Vec<StoppedNode>,
    /// The newest metadata, or an empty image if none is readable.
    pub image: MetadataImage,
    /// Whether no other directory can have newer committed metadata.
    pub is_metadata_current: bool,
}

/// One data directory.
pub struct StoppedNode {
    pub dir: PathBuf,
    pub logs: StoppedLogs,
    /// `None` if the identity file is unreadable.
    id: Option<BrokerId>,
}

/// A topic in the metadata, or one that only has logs.
#[derive(Debug, Clone)]
pub struct StoredTopic {
    /// The topic's name, or its id if the metadata lacks it.
    pub name: String,
    pub partitions: BTreeSet<TopicIdPartition>,
    pub is_in_metadata: bool,
}

/// One node's metadata.
struct NodeMetadata {
    /// The last term and the last index, by which Raft compares logs.
    log_end: (u64, u64),
    voters: BTreeSet<u64>,
    image: MetadataImage,
}

impl StoppedCluster {
    /// Opens the directories. An unreadable part of one is only noted, since others may replace it.
    ///
    /// # Errors
    /// If a node is running, the directories don't belong together, or none has readable logs.
    pub fn open(
        data_dirs: &[PathBuf],
        wal_dirs: &[PathBuf],
        report: &mut Report,
    ) -> anyhow::Result<StoppedCluster> {
        let mut nodes = Vec::new();
        let mut identities = Vec::new();
        let mut newest: Option<NodeMetadata> = None;
        let mut raft_ids = BTreeSet::new();
        for dir in data_dirs {
            ensure!(
                ["wal", "raft", "topics"].iter().any(|name| dir.join(name).is_dir()),
                "{}: no log here, or this user can't read it; name a node's data directory with \
                 --data-dir",
                dir.display()
            );
            let identity = match Identity::read(&StdFileSystem, dir) {
                Ok(identity) => Some(identity),
                Err(error) => {
                    note(&format!("cannot tell which node this is: {error}"));
                    None
                }
            };
            identities.extend(identity.map(|identity| (dir.as_path(), identity)));
            // The logs come first, because their lock proves that the node is stopped.
            if let Some(logs) = open_logs(dir, wal_dirs)? {
                let id = identity.map(|identity| identity.node_id);
                nodes.push(StoppedNode { dir: dir.clone(), logs, id });
            }
            match read_metadata(dir) {
                Ok(metadata) => {
                    raft_ids.extend(identity.map(|identity| identity.raft_id));
                    if newest.as_ref().is_none_or(|newest| newest.log_end < metadata.log_end) {
                        newest = Some(metadata);
                    }
                }
                Err(error) => note(&format!("{error:#}")),
            }
        }
        require_one_cluster(&identities)?;
        ensure!(
            !nodes.is_empty(),
            "no directory has readable logs. If a wal.dir has moved, name it with --wal-dir. \
             Otherwise `tidelog wal dump` prints the records that have reached the segment files"
        );
        let Some(NodeMetadata { voters, image, .. }) = newest else {
            let text = "no directory has readable metadata, so topics are named by their ids";
            report.problem(Cause::MissingMetadata, text);
            let image = MetadataImage::default();
            return Ok(StoppedCluster { nodes, image, is_metadata_current: false });
        };
        // Every majority of the voters has each committed change of an ISR.
        let given = voters.intersection(&raft_ids).count();
        let is_metadata_current = 2 * given > voters.len();
        if !is_metadata_current {
            let text = format!(
                "these directories have the metadata of {given} of the {} voters, which is no \
                 majority. If the other nodes ran longer, they have newer records",
                voters.len()
            );
            report.problem(Cause::MissingDirectory, &text);
        }
        Ok(StoppedCluster { nodes, image, is_metadata_current })
    }

    /// Returns all topics except the deleted ones, by name.
    pub fn topics(&self) -> Vec<StoredTopic> {
        let known = self.image.topics();
        let mut partitions: BTreeMap<TopicId, BTreeSet<TopicIdPartition>> = BTreeMap::new();
        for topic in known.iter() {
            let topic_id = topic.topic_id();
            let id = |(partition, _)| TopicIdPartition { topic_id, partition };
            partitions.insert(topic_id, topic.partitions().map(id).collect());
        }
        for id in self.nodes.iter().flat_map(|node| node.logs.partitions()) {
            partitions.entry(id.topic_id).or_default().insert(id);
        }
        for (topic_id, _) in known.deleted() {
            if known.get_by_id(topic_id).is_none() {
                partitions.remove(&topic_id);
            }
        }
        let stored = |(topic_id, partitions): (TopicId, _)| {
            let topic = known.get_by_id(topic_id);
            let name = topic.map_or_else(|| topic_id.to_string(), |topic| topic.name().to_owned());
            StoredTopic { name, partitions, is_in_metadata: topic.is_some() }
        };
        let mut topics: Vec<StoredTopic> = partitions.into_iter().map(stored).collect();
        topics.sort_by(|a, b| a.name.cmp(&b.name));
        topics
    }

    /// Chooses the logs from which to read a partition.
    pub fn replicas(&self, id: TopicIdPartition) -> ReplicaChoice {
        let replicas = match self.image.topics().partition(id) {
            Some(partition) => &partition.replicas[..],
            None => &[],
        };
        let in_sync = self.in_sync(id);
        let mut logs = Vec::new();
        for (index, node) in self.nodes.iter().enumerate() {
            let is_among = |brokers: &[BrokerId]| node.id.is_some_and(|id| brokers.contains(&id));
            if node.logs.has_log(id) || is_among(replicas) {
                logs.push(ReplicaLog {
                    node: index,
                    is_in_sync: is_among(&in_sync),
                    extent: node.logs.extent(id),
                    last_epoch: node.logs.last_epoch(id),
                });
            }
        }
        let is_given = |broker: &BrokerId| self.nodes.iter().any(|node| node.id == Some(*broker));
        replica_choice::choose(logs, !replicas.is_empty() && replicas.iter().all(is_given))
    }

    /// Returns whether a topic is known to have no record that was written to this cluster.
    pub fn has_no_own_records(&self, topic: &StoredTopic) -> bool {
        topic.partitions.iter().all(|id| {
            let choice = self.replicas(*id);
            let is_unused = choice.logs.iter().all(|log| log.extent.end == Offset::ZERO);
            self.image.mirrors().is_read_only(*id) || (choice.is_complete && is_unused)
        })
    }

    /// Says which nodes have all records of a partition, for a message.
    pub fn describe_holders(&self, id: TopicIdPartition) -> String {
        let Some(partition) = self.image.topics().partition(id) else {
            return "the metadata lacks the partition".to_owned();
        };
        let list = |brokers: &[BrokerId]| {
            abbreviated_list(&Vec::from_iter(brokers.iter().map(|broker| broker.0)))
        };
        match &self.in_sync(id)[..] {
            [] => format!("it needs all its replicas, on the nodes {}", list(&partition.replicas)),
            in_sync => format!("the nodes in sync were {}", list(in_sync)),
        }
    }

    fn in_sync(&self, id: TopicIdPartition) -> Vec<BrokerId> {
        let partition = self.image.topics().partition(id);
        partition.map(|it| [&it.isr[..], &it.elr[..]].concat()).unwrap_or_default()
    }
}

/// Returns `None` if the logs are unreadable.
fn open_logs(dir: &Path, wal_dirs: &[PathBuf]) -> anyhow::Result<Option<StoppedLogs>> {
    match StoppedLogs::open(dir, wal_dirs) {
        Ok(logs) => {
            if logs.has_torn_tail {
                note(&format!(
                    "{}: the write-ahead log ends in an incomplete write, which a start would \
                     discard too",
                    dir.display()
                ));
            }
            Ok(Some(logs))
        }
        Err(error) if matches!(error.downcast_ref(), Some(DiskError::Locked { .. })) => bail!(
            "{}: a node is using this directory; stop it, or read its topics with `tidelog \
             consume -o json`",
            dir.display()
        ),
        Err(error) => {
            note(&format!("cannot read the logs in {}: {error}", dir.display()));
            Ok(None)
        }
    }
}

/// Uncommitted entries count, because the other voters may have committed them.
fn read_metadata(dir: &Path) -> anyhow::Result<NodeMetadata> {
    let log = inspect::read(dir)?;
    let image = match image_of(&log) {
        Ok(image) => image,
        Err(error) => bail!("cannot read the metadata in {}: {error:#}", dir.display()),
    };
    let voters = log.stable_voters().unwrap_or_else(|| log.voters.iter().copied().collect());
    Ok(NodeMetadata { log_end: (log.last_term, log.last_index), voters, image })
}

fn require_one_cluster(identities: &[(&Path, Identity)]) -> anyhow::Result<()> {
    let Some((newest_dir, newest)) = identities.iter().max_by_key(|(_, it)| it.generation) else {
        return Ok(());
    };
    for (dir, identity) in identities {
        ensure!(
            identity.cluster_id == newest.cluster_id,
            "{} and {} belong to different clusters; name only the directories of one",
            dir.display(),
            newest_dir.display()
        );
        ensure!(
            identity.generation == newest.generation,
            "{}: an operator has recovered the cluster without this node, so its records may \
             contradict the cluster's; leave it out",
            dir.display()
        );
    }
    Ok(())
}
