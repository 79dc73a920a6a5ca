//! Sets, reads and removes the limit on the rate at which moves copy.
//!
//! Tidelog has one setting for it, which its controller deletes after the last move. Apache Kafka
//! has two rates, and two lists of replicas in each topic. There the commands end each list with
//! `OWNER_MARK`, so that any later command can tell their throttle from that of another tool.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_balancer::Move;
use tidelog_client::Cluster;
use tidelog_types::BrokerId;

use super::{
    configs::{self, ConfigChange},
    requests::with_failover,
    snapshot::Snapshot,
};
use crate::{
    advice,
    advice::{SuggestedCommand, suggest},
    command_error::{Exit, Failure},
    config::requests::Resource,
};

const RATE: &str = "reassignment.throttled.rate";
pub(crate) const KAFKA_RATES: [&str; 2] =
    ["leader.replication.throttled.rate", "follower.replication.throttled.rate"];
pub(crate) const KAFKA_REPLICAS: [&str; 2] =
    ["leader.replication.throttled.replicas", "follower.replication.throttled.replicas"];
/// A `partition:broker` entry for a partition that no topic can have.
const OWNER_MARK: &str = "2147483647:2147483647";

/// Kafka's throttle settings, by their owner.
#[derive(Debug, Default)]
struct KafkaThrottle {
    /// The topics whose lists have the `OWNER_MARK`.
    own_topics: Vec<String>,
    /// A setting that another tool made, and the command that deletes it.
    foreign: Option<(String, SuggestedCommand)>,
}

/// Returns the rate that the commands have set, in bytes per second.
pub async fn rate(cluster: &mut Cluster, snapshot: &Snapshot) -> Result<Option<u64>, Failure> {
    if snapshot.configs.has_decommission() {
        return cluster_rate(cluster, RATE).await;
    }
    Ok(own_kafka_throttle(cluster).await?.map(|(rate, _)| rate))
}

/// Returns whether Tidelog's own throttle is set.
pub(crate) async fn is_set(cluster: &mut Cluster) -> Result<bool, Failure> {
    Ok(cluster_rate(cluster, RATE).await?.is_some())
}

/// Returns whether the cluster or one of these nodes has a rate for Kafka's replication throttle.
pub(crate) async fn has_kafka_rate(
    cluster: &Cluster,
    ids: impl Iterator<Item = i32>,
) -> Result<bool, Failure> {
    let resources = Vec::from_iter(ids.map(Resource::Node).chain([Resource::Cluster]));
    let results = configs::describe(cluster, &resources, &KAFKA_RATES).await?;
    let values =
        results.iter().flat_map(|result| KAFKA_RATES.map(|key| configs::value(result, key)));
    Ok(values.flatten().any(|rate| rate.parse::<i64>().is_ok_and(|rate| rate < i64::MAX)))
}

/// Fails if a throttle would replace that of another tool, or be overridden by it.
pub async fn check_available(cluster: &mut Cluster, snapshot: &Snapshot) -> Result<(), Failure> {
    if snapshot.configs.has_decommission() {
        return Ok(());
    }
    let throttle = KafkaThrottle::read(cluster).await?;
    let mut foreign = throttle.foreign;
    if let Some((id, key)) = snapshot.configs.own_rate() {
        let command = suggest("config unset").words(key).flag("node", id);
        foreign = Some((format!("{key} of node {id}"), command));
    }
    for key in KAFKA_RATES {
        if throttle.own_topics.is_empty() && cluster_rate(cluster, key).await?.is_some() {
            foreign = Some((key.to_owned(), suggest("config unset").words(key)));
        }
    }
    let Some((setting, command)) = foreign else { return Ok(()) };
    let message = format!("cannot throttle the moves: another tool has set {setting}");
    Err(Failure::new(Exit::Failed, message)
        .tip(advice!["leave out --throttle, or delete that setting with ", command]))
}

/// Limits the running moves and those that are about to start.
pub async fn set(
    cluster: &mut Cluster,
    snapshot: &Snapshot,
    starting: &[Move],
    rate: u64,
) -> Result<(), Failure> {
    if snapshot.configs.has_decommission() {
        return set_cluster_rates(cluster, &[RATE], Some(rate)).await;
    }
    check_available(cluster, snapshot).await?;
    // The marks come first and go last, so an interrupted command leaves no rate without an owner.
    let lists = replica_lists(snapshot, starting);
    configs::alter(cluster, &lists).await?;
    match lists.is_empty() {
        true => Ok(()),
        false => set_cluster_rates(cluster, &KAFKA_RATES, Some(rate)).await,
    }
}

/// Removes the throttle that the commands have set. Returns whether there was one.
pub async fn remove(cluster: &mut Cluster, has_decommission: bool) -> Result<bool, Failure> {
    if has_decommission {
        let was_set = cluster_rate(cluster, RATE).await?.is_some();
        if was_set {
            set_cluster_rates(cluster, &[RATE], None).await?;
        }
        return Ok(was_set);
    }
    let Some((_, topics)) = own_kafka_throttle(cluster).await? else { return Ok(false) };
    set_cluster_rates(cluster, &KAFKA_RATES, None).await?;
    let unset = |topic| (Resource::Topic(topic), KAFKA_REPLICAS.map(|key| (key, None)).to_vec());
    configs::alter(cluster, &topics.into_iter().map(unset).collect::<Vec<_>>()).await?;
    Ok(true)
}

/// Returns the rate and the throttled topics, if the commands have set them.
async fn own_kafka_throttle(cluster: &mut Cluster) -> Result<Option<(u64, Vec<String>)>, Failure> {
    let Some(rate) = cluster_rate(cluster, KAFKA_RATES[0]).await? else { return Ok(None) };
    let topics = KafkaThrottle::read(cluster).await?.own_topics;
    Ok((!topics.is_empty()).then_some((rate, topics)))
}

async fn cluster_rate(cluster: &mut Cluster, key: &'static str) -> Result<Option<u64>, Failure> {
    with_failover(cluster, async |cluster| {
        let mut results = configs::describe(cluster, &[Resource::Cluster], &[key]).await?;
        let Some(result) = results.pop() else { return Ok(None) };
        configs::check_described(&result, &Resource::Cluster)?;
        Ok(configs::value(&result, key).and_then(|rate| rate.parse().ok()))
    })
    .await
}

async fn set_cluster_rates(
    cluster: &mut Cluster,
    keys: &[&'static str],
    rate: Option<u64>,
) -> Result<(), Failure> {
    let values = keys.iter().map(|key| (*key, rate.map(|rate| rate.to_string()))).collect();
    configs::alter(cluster, &[(Resource::Cluster, values)]).await
}

impl KafkaThrottle {
    /// Reads the lists of all topics in the cached metadata that the user may describe.
    async fn read(cluster: &mut Cluster) -> Result<KafkaThrottle, Failure> {
        let names = cluster.metadata.topics.iter().filter_map(|topic| topic.name.as_ref());
        let topics: Vec<Resource> = names.map(|name| Resource::Topic(name.to_string())).collect();
        let results = with_failover(cluster, async |cluster| {
            configs::describe(cluster, &topics, &KAFKA_REPLICAS).await
        });
        let mut throttle = KafkaThrottle::default();
        for result in results.await? {
            let lists = KAFKA_REPLICAS.map(|key| configs::value(&result, key));
            throttle.add(&result.resource_name, lists);
        }
        Ok(throttle)
    }

    fn add(&mut self, topic: &str, lists: [Option<&str>; 2]) {
        let is_own = |list: &str| list.ends_with(OWNER_MARK);
        let mut keyed = KAFKA_REPLICAS.into_iter().zip(lists);
        if let Some((key, _)) = keyed.find(|(_, list)| list.is_some_and(|list| !is_own(list))) {
            let command = suggest("topic alter").operand(topic).flag("unset", key);
            self.foreign = Some((format!("{key} of topic {topic}"), command));
        } else if lists.iter().any(Option::is_some) {
            self.own_topics.push(topic.to_owned());
        }
    }
}

/// Lists, for each topic, the replicas that may send a copy and those that receive one.
fn replica_lists(snapshot: &Snapshot, starting: &[Move]) -> Vec<ConfigChange> {
    let running = snapshot.running.iter().map(|((topic, partition), running)| {
        (topic, *partition, running.original_replicas(), running.target_replicas())
    });
    let starting =
        starting.iter().map(|it| (&it.topic, it.partition, it.from.clone(), it.to.clone()));
    let mut topics: BTreeMap<&String, [BTreeSet<(i32, BrokerId)>; 2]> = BTreeMap::new();
    for (topic, partition, from, to) in running.chain(starting) {
        for added in to.iter().filter(|id| !from.contains(id)) {
            let [leaders, followers] = topics.entry(topic).or_default();
            leaders.extend(from.iter().map(|id| (partition, *id)));
            followers.insert((partition, *added));
        }
    }
    let marked = |replicas: BTreeSet<(i32, BrokerId)>| {
        let entries = replicas.iter().map(|(partition, id)| format!("{partition}:{id},"));
        Some(entries.collect::<String>() + OWNER_MARK)
    };
    let changes = topics.into_iter().map(|(topic, lists)| {
        let values = KAFKA_REPLICAS.into_iter().zip(lists.map(marked));
        (Resource::Topic(topic.clone()), values.collect())
    });
    changes.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reassignment::test_snapshot::{moved, snapshot, start_move};

    #[test]
    fn kafkas_lists_name_the_senders_and_the_receivers_of_copies() {
        let mut cluster = snapshot(3, &[&[1, 2], &[2], &[1, 3]]);
        start_move(&mut cluster, 0, &[1, 3]);
        let starting = [moved(1, &[2], &[3]), moved(2, &[1, 3], &[3, 1])];
        let values = vec![
            (KAFKA_REPLICAS[0], Some(format!("0:1,0:2,1:2,{OWNER_MARK}"))),
            (KAFKA_REPLICAS[1], Some(format!("0:3,1:3,{OWNER_MARK}"))),
        ];
        assert_eq!(replica_lists(&cluster, &starting), [(Resource::Topic("t".into()), values)]);
    }

    #[test]
    fn a_topic_with_an_unmarked_list_belongs_to_another_tool() {
        let own = format!("0:1,{OWNER_MARK}");
        let mut throttle = KafkaThrottle::default();
        throttle.add("ours", [Some(&own), Some(&own)]);
        throttle.add("plain", [None, None]);
        throttle.add("theirs", [Some(&own), Some("*")]);
        assert_eq!(throttle.own_topics, ["ours"]);
        let (_, command) = throttle.foreign.unwrap();
        assert_eq!(
            command.to_string(),
            format!("tidelog topic alter theirs --unset {}", KAFKA_REPLICAS[1])
        );
    }
}
