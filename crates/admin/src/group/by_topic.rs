//! Finds the groups of each topic: those that have an offset in it, or a member that consumes it.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use kafka_protocol::messages::ConsumerGroupDescribeRequest;
use tidelog_client::{Client, Cluster};

use super::{
    queries::{self, GROUPS_AT_ONCE, ListedGroupInfo, Listing},
    share::{self, SHARE},
};
use crate::text::count;

/// The groups of all topics, as far as the user may describe them.
#[derive(Debug, Default)]
pub struct GroupsByTopic {
    by_topic: BTreeMap<String, Vec<String>>,
    /// The reasons why some groups may be missing.
    pub gaps: Vec<String>,
}

impl GroupsByTopic {
    /// Queries every group once, however many topics there are. Replaces the cached metadata.
    pub async fn query(cluster: &mut Cluster) -> GroupsByTopic {
        let Listing { groups, mut gaps } = match queries::list(cluster).await {
            Ok(listing) => listing,
            Err(failure) => Listing { groups: Vec::new(), gaps: vec![failure.to_string()] },
        };
        let version = cluster.version::<ConsumerGroupDescribeRequest>(0..=0);
        let mut by_topic: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let mut unread = groups.len();
        for chunk in groups.chunks(GROUPS_AT_ONCE) {
            let mut calls = Vec::new();
            for group in chunk {
                let Ok(client) = cluster.broker(group.coordinator).await else { continue };
                calls.push(async move { (group, topics_of(&client, version, group).await) });
            }
            for (group, topics) in join_all(calls).await {
                let Some(topics) = topics else { continue };
                unread -= 1;
                for topic in topics {
                    by_topic.entry(topic).or_default().push(group.name.clone());
                }
            }
        }
        // Two brokers may list a group that is moving between them.
        by_topic.values_mut().for_each(Vec::dedup);
        if unread > 0 {
            gaps.push(format!(
                "cannot read the offsets of {}: this user lacks Describe on the group, or the \
                 coordinator is unavailable",
                count(unread as u64, "group")
            ));
        }
        GroupsByTopic { by_topic, gaps }
    }

    /// Returns a topic's groups, sorted by name.
    pub fn of(&self, topic: &str) -> &[String] {
        self.by_topic.get(topic).map_or(&[], Vec::as_slice)
    }
}

/// Returns `None` if the coordinator doesn't report the group's offsets.
async fn topics_of(
    coordinator: &Client,
    version: Option<i16>,
    group: &ListedGroupInfo,
) -> Option<BTreeSet<String>> {
    if group.kind == SHARE {
        let progress = share::progress(coordinator, &group.name).await.ok()?;
        return Some(progress.starts.into_keys().map(|(topic, _)| topic).collect());
    }
    let positions = queries::fetch_positions(coordinator, version, group).await?;
    Some(positions.into_keys().map(|(topic, _)| topic).collect())
}
