//! Removes the group of a deleted mirror's way back, and the holds on retention that it has.

use std::time::{Duration, Instant};

use kafka_protocol::messages::DescribeConfigsRequest;
use tidelog_client::{
    Cluster,
    request_builders::{DESCRIBE_CONFIGS_VERSION, TOPIC_RESOURCE, config_resource},
};
use tidelog_types::retention_hold::{RETENTION_GROUPS, group_ids};
use tokio::time::sleep;

use super::{delete::delete_group, queries::describe};
use crate::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    config::{
        requests::{Mode, Resource, alter},
        settings::Change,
    },
};

/// How long a copier may take to leave its group. A killed one stays for its session timeout.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_DELAY: Duration = Duration::from_millis(250);
const TOPICS_AT_ONCE: usize = 200;

/// Waits until the copier has exited, because a running one would add its group again. Returns the
/// topics whose settings the user may not read, and which may still name the group.
pub async fn remove(cluster: &mut Cluster, group: &str) -> Result<Vec<String>, Failure> {
    let began_at = Instant::now();
    while describe(cluster, group).await?.is_some_and(|found| !found.members.is_empty()) {
        if began_at.elapsed() >= EXIT_TIMEOUT {
            let text = format!("after 30 s, a copier is still a member of the group {group}");
            let tip = advice!["stop ", suggest("mirror copy-back").without_flags(), "."];
            return Err(Failure::new(Exit::Failed, text).tip(tip));
        }
        sleep(POLL_DELAY).await;
    }
    // The group goes last, because it shows a later run of the command that something is left.
    let unread = remove_holds(cluster, group).await?;
    match delete_group(cluster, group).await {
        Ok(()) | Err(Failure::Message { exit: Exit::NotFound, .. }) => Ok(unread),
        Err(failure) => Err(failure),
    }
}

async fn remove_holds(cluster: &mut Cluster, group: &str) -> Result<Vec<String>, Failure> {
    cluster.refresh(None).await?;
    let topics = cluster.metadata.topics.iter().filter(|topic| !topic.is_internal);
    let names = Vec::from_iter(topics.filter_map(|topic| Some(topic.name.as_ref()?.to_string())));
    let resource = |name: &String| config_resource(TOPIC_RESOURCE, name, Some(&[RETENTION_GROUPS]));
    let mut unread = Vec::new();
    let mut alterations = Vec::new();
    for chunk in names.chunks(TOPICS_AT_ONCE) {
        let resources = chunk.iter().map(resource).collect();
        let request = DescribeConfigsRequest::default().with_resources(resources);
        for result in cluster.send(&request, DESCRIBE_CONFIGS_VERSION).await?.results {
            let topic = result.resource_name.to_string();
            if result.error_code != 0 {
                unread.push(topic);
            } else if let Some(list) = result.configs.first().and_then(|it| it.value.as_deref())
                && let Some(change) = without_group(list, group)
            {
                alterations.push((Resource::Topic(topic), vec![change]));
            }
        }
    }
    let controller = cluster.controller().await?;
    alter(cluster, &controller, &alterations, Mode::Apply).await?;
    Ok(unread)
}

/// Returns the change that removes a group from a value of `retention.groups`, if it is there.
fn without_group(list: &str, group: &str) -> Option<Change> {
    if !group_ids(list).any(|id| id == group) {
        return None;
    }
    let others = Vec::from_iter(group_ids(list).filter(|id| *id != group));
    if others.is_empty() {
        return Some(Change::unset(RETENTION_GROUPS));
    }
    Some(Change::set(RETENTION_GROUPS, &others.join(",")))
}
