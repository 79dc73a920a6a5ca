//! Finds what a trim takes from the groups for which a topic's retention waits.

use std::{collections::BTreeMap, ops::Range};

use tidelog_client::Cluster;
use tidelog_types::retention_hold::group_ids;

use super::queries;
use crate::{
    command_error::Failure,
    offset_lookup::Offsets,
    text::{count, printable},
};

/// Returns a warning for each group in the list `named` that has not read all `deleted` offsets,
/// which are by partition.
pub async fn trim_warnings(
    cluster: &mut Cluster,
    topic: &str,
    named: &str,
    deleted: &BTreeMap<i32, Range<i64>>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for group in group_ids(named) {
        // A user who may delete records need not have the right to see offsets.
        let offsets = offsets_of(cluster, group).await.unwrap_or_default();
        let unread = deleted.iter().map(|(partition, range)| {
            let next = offsets.get(&(topic.to_owned(), *partition)).unwrap_or(&range.start);
            (range.end - range.start.max(*next)).max(0)
        });
        let unread = unread.fold(0, i64::saturating_add);
        if unread > 0 {
            let group = printable(group);
            let records = count(unread, "unread record");
            warnings.push(format!("group {group} of retention.groups loses up to {records}"));
        }
    }
    warnings
}

async fn offsets_of(cluster: &mut Cluster, name: &str) -> Result<Offsets, Failure> {
    let kind = queries::describe(cluster, name).await?.map_or("", |group| group.kind);
    queries::offsets(cluster, name, kind).await
}
