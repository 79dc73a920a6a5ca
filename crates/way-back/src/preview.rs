//! Checks the rights and settings of the way back without changing either cluster.

use std::collections::BTreeSet;

use serde::Serialize;
use tidelog_admin::{advice::Advice, command_error::Failure};
use tidelog_mirror::{
    obstacle::PartitionName,
    way_back::{appender::Producer, rounds::Group},
};
use tidelog_protocol::extensions::mirror::{Difference, way_back_group};

use crate::{
    WayBack,
    brokers::{Result, Side, Trouble},
    mirror_client::MirrorClient,
    topics::{Layout, Mode, differences},
    writes::{MARKER_RIGHT, Markers, TIDELOG_REMEDY},
};

/// What the way back will copy.
#[derive(Debug, Serialize)]
pub struct Preview {
    /// Kafka's cluster id.
    pub source_cluster_id: String,
    /// The topics.
    pub topics: Vec<TopicPreview>,
    /// The groups that have offsets in them.
    pub groups: Vec<String>,
    /// This cluster's other topics, apart from internal ones.
    pub other_topics: Vec<String>,
    /// One sentence for each topic or group that can't be copied now, with the remedy.
    pub refusals: Vec<Advice>,
    /// The settings with which Kafka keeps less.
    pub differences: Vec<Difference>,
}

/// One topic of a [`Preview`].
#[derive(Debug, Serialize)]
pub struct TopicPreview {
    /// The topic's name.
    pub name: String,
    /// Its partitions in this cluster.
    pub partitions: usize,
    /// How many of them Kafka lacks.
    pub new_partitions: usize,
    /// Whether it is writable in this cluster. The way back copies it only from then on.
    pub is_promoted: bool,
}

impl WayBack {
    /// Previews the topics that match `pattern`, also those that are not promoted yet.
    ///
    /// # Errors
    /// If a cluster is unreachable or the wrong one, or nothing at all can be copied.
    pub async fn preview(&self, pattern: Option<&str>) -> std::result::Result<Preview, Failure> {
        let mut layout = self.layout(pattern).await?;
        let unpromoted = BTreeSet::from_iter(layout.selection.unpromoted.drain(..));
        layout.selection.topics.extend(unpromoted.iter().map(|topic| (topic.clone(), Vec::new())));
        self.check_marker_right().await?;
        self.check_own_group().await?;
        let inspections = self.inspect(&layout, Mode::Validate).await?;
        let mut topics = Vec::new();
        let mut refusals = Vec::new();
        for (name, inspection) in &inspections {
            let [partitions, in_kafka] =
                inspection.shape.map(|it| it.map_or(0, |(_, count)| count));
            let new_partitions = partitions.saturating_sub(in_kafka);
            let is_promoted = !unpromoted.contains(&**name);
            let name = name.to_string();
            topics.push(TopicPreview { name, partitions, new_partitions, is_promoted });
            let troubles = inspection.obstacle.iter().chain(&inspection.trouble);
            refusals.extend(troubles.map(ToString::to_string));
        }
        if MirrorClient::new(&self.mirror, &self.kafka).is_tidelog().await {
            refusals.push(format!("the source is Tidelog; {TIDELOG_REMEDY}"));
        }
        let groups = self.check_groups(&layout, &mut refusals).await;
        let is_other = |name: &str| !layout.selection.topics.contains_key(name);
        let others =
            layout.own.topics.iter().filter(|(name, it)| !it.is_internal && is_other(name));
        Ok(Preview {
            topics,
            groups,
            other_topics: others.map(|(name, _)| name.to_string()).collect(),
            refusals: refusals.iter().map(|text| Advice::of_node(text)).collect(),
            differences: differences(&inspections),
            source_cluster_id: layout.kafka.cluster_id,
        })
    }

    /// Sends a marker for a partition that can't exist. Kafka checks the right before that.
    async fn check_marker_right(&self) -> Result<()> {
        let name = PartitionName { topic: "tidelog-way-back".into(), partition: i32::MAX };
        let probe = Markers { name, producer: Producer::default(), count: 1 };
        match self.kafka.any().await?.write_markers(&[probe]).await?.remove(0) {
            Err(Trouble { remedy: Some(_), .. }) => Err(Trouble::lasting(
                "Kafka denies the markers that fill unused offsets (CLUSTER_AUTHORIZATION_FAILED)",
                Side::Kafka.grant(MARKER_RIGHT),
            )),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    async fn check_own_group(&self) -> Result<()> {
        let group = Group { id: way_back_group(&self.mirror), is_share_group: false };
        let checked =
            async { self.tidelog.coordinator(&group.id).await?.check_commit_right(&group).await };
        match checked.await {
            Err(Trouble { cause, remedy: Some(_) }) => {
                Err(Trouble::lasting(cause, Side::Tidelog.grant("Read on that group")))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Returns the groups that have offsets in the selected topics.
    async fn check_groups(&self, layout: &Layout, refusals: &mut Vec<String>) -> Vec<String> {
        let mut groups = match self.tidelog.all_groups(&layout.own, &|_| false).await {
            Ok(groups) => groups,
            Err(trouble) => {
                refusals.push(format!("cannot list the groups: {trouble}"));
                return Vec::new();
            }
        };
        let is_selected = |name: &PartitionName| layout.selection.topics.contains_key(&*name.topic);
        groups.retain(|_, listed| listed.offsets.keys().any(is_selected));
        let checked = self.kafka.for_each_group(groups.keys(), async |coordinator, group| {
            coordinator.check_commit_right(group).await
        });
        let troubles = checked.await.into_iter().filter_map(|(_, result)| result.err());
        // Kafka has no coordinator before its first group, and the copier retries such failures.
        refusals.extend(troubles.filter(|it| it.remedy.is_some()).map(|it| it.to_string()));
        groups.into_keys().map(|group| group.id).collect()
    }
}
