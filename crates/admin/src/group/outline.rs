//! What the console's forms show of a group. It takes no request to a partition's leader.

use std::collections::BTreeMap;

use tidelog_client::Cluster;

use super::{queries, running_reset, share::SHARE};
use crate::command_error::Failure;

/// A group's topics, and whether it runs.
#[derive(Debug)]
pub struct GroupOutline {
    pub is_share_group: bool,
    pub members: usize,
    /// Whether a reset has just removed the members, and they may still rejoin.
    pub awaits_members: bool,
    /// The topics with an offset or a member, each with its number of offsets.
    pub topics: BTreeMap<String, usize>,
}

impl GroupOutline {
    pub async fn fetch(cluster: &mut Cluster, name: &str) -> Result<GroupOutline, Failure> {
        let group = queries::find(cluster, name).await?;
        let mut topics = BTreeMap::new();
        for (topic, _) in queries::offsets(cluster, name, group.kind).await?.into_keys() {
            *topics.entry(topic).or_default() += 1;
        }
        let members = group.members.len();
        for (topic, _) in group.members.into_iter().flat_map(|member| member.partitions) {
            topics.entry(topic).or_default();
        }
        let report = running_reset::last_reset(cluster, name).await?.unwrap_or_default();
        let (is_share_group, awaits_members) = (group.kind == SHARE, report.awaits_members);
        Ok(GroupOutline { is_share_group, members, awaits_members, topics })
    }
}
