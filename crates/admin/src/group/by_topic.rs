//! Finds the groups of each topic: those that have an offset in it, or a member that consumes it.

use std::collections::BTreeMap;

use tidelog_client::Cluster;

use super::{
    list::positions_of,
    queries::{self, Listing},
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
        let positions = positions_of(cluster, &groups).await;
        let mut by_topic: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (group, positions) in &positions {
            for topic in positions.topics() {
                by_topic.entry(topic.clone()).or_default().push((*group).to_owned());
            }
        }
        let unread = groups.iter().filter(|it| !positions.contains_key(it.name.as_str())).count();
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
