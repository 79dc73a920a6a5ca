//! Reads and changes the settings that control placement and throttling.

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    DescribeConfigsRequest, IncrementalAlterConfigsRequest,
    describe_configs_response::DescribeConfigsResult,
};
use tidelog_balancer::{Broker, Placement};
use tidelog_client::{
    Cluster,
    request_builders::{DESCRIBE_CONFIGS_VERSION, config_resource},
};
use tidelog_types::{BrokerId, ErrorCode};

use super::{
    requests::{BATCH_ITEMS_MAX, check, with_failover},
    throttle_settings::KAFKA_RATES,
};
use crate::{
    command_error::Failure,
    config::{
        requests::{Resource, alteration},
        settings::Change,
    },
    metadata_level::Level,
};

/// The log directories of a broker that take no new replicas (KIP-1066).
pub const CORDONED_LOG_DIRS: &str = "cordoned.log.dirs";
/// Makes Tidelog's controller empty a broker and unregister it.
pub const DECOMMISSION: &str = "broker.decommission.enable";
/// The metadata level that Tidelog needs for these settings. Below it the controller rejects them,
/// so the commands work as with Apache Kafka.
const DECOMMISSION_LEVEL: i16 = 3;
const LOG_DIRS: &str = "log.dirs";
const ALTER_CONFIGS_VERSION: i16 = 0;
/// Kafka's `ConfigSource` of a dynamic value for one broker.
const DYNAMIC_BROKER_SOURCE: i8 = 2;

/// New values for some keys of a resource. `None` deletes a key.
pub type ConfigChange = (Resource, Vec<(&'static str, Option<String>)>);

/// The settings of the brokers that could be described.
#[derive(Debug, Default)]
pub struct BrokerConfigs(BTreeMap<BrokerId, DescribeConfigsResult>);

impl BrokerConfigs {
    /// A Tidelog node describes the placement of all nodes. An Apache Kafka broker describes only
    /// itself, so nothing is known about those that are down.
    pub async fn read(cluster: &mut Cluster, brokers: &[Broker]) -> Result<Self, Failure> {
        let mut configs = BrokerConfigs::default();
        let level = Level::of(cluster, vec![cluster.metadata.controller_id]).await;
        if level.is_some_and(|level| level.is_below(DECOMMISSION_LEVEL)) {
            return Ok(configs);
        }
        let resources: Vec<Resource> = brokers.iter().map(|it| Resource::Node(it.id.0)).collect();
        for result in describe(cluster, &resources, &[CORDONED_LOG_DIRS, DECOMMISSION]).await? {
            let id = result.resource_name.parse().map(BrokerId);
            if let (Ok(id), Some(_)) = (id, value(&result, DECOMMISSION)) {
                configs.0.insert(id, result);
            }
        }
        for broker in brokers.iter().filter(|broker| broker.is_alive) {
            if !configs.0.contains_key(&broker.id) && cluster.can_reach(broker.id.0.into()) {
                let result = describe_at_broker(cluster, broker.id).await?;
                configs.0.extend(result.map(|result| (broker.id, result)));
            }
        }
        Ok(configs)
    }

    /// Returns whether the controller itself removes nodes and ends throttles, as Tidelog's does.
    pub fn has_decommission(&self) -> bool {
        !self.0.is_empty() && self.0.keys().all(|id| self.knows(*id, DECOMMISSION))
    }

    /// Returns whether a broker was described and has this setting.
    pub fn knows(&self, id: BrokerId, key: &str) -> bool {
        self.0.get(&id).is_some_and(|it| it.configs.iter().any(|it| it.name.as_str() == key))
    }

    pub fn placement(&self, id: BrokerId) -> Placement {
        let Some(result) = self.0.get(&id) else { return Placement::Open };
        let [decommission, cordoned, log_dirs] =
            [DECOMMISSION, CORDONED_LOG_DIRS, LOG_DIRS].map(|key| value(result, key));
        placement(decommission, cordoned, log_dirs)
    }

    /// Finds a broker with its own value for one of Kafka's throttle rates.
    pub(super) fn own_rate(&self) -> Option<(BrokerId, &str)> {
        self.0.iter().find_map(|(id, result)| {
            let own = result.configs.iter().filter(|it| it.config_source == DYNAMIC_BROKER_SOURCE);
            let key = own.map(|it| it.name.as_str()).find(|key| KAFKA_RATES.contains(key))?;
            Some((*id, key))
        })
    }
}

/// Returns whether each of these Tidelog nodes is open, cordoned or being removed.
pub(crate) async fn node_placements(
    cluster: &Cluster,
    ids: impl Iterator<Item = i32>,
) -> Result<BTreeMap<i32, Placement>, Failure> {
    let resources = Vec::from_iter(ids.map(Resource::Node));
    let results = describe(cluster, &resources, &[CORDONED_LOG_DIRS, DECOMMISSION]).await?;
    let placement_of = |result: &DescribeConfigsResult| {
        let found = placement(value(result, DECOMMISSION), value(result, CORDONED_LOG_DIRS), None);
        Some((result.resource_name.parse().ok()?, found))
    };
    Ok(results.iter().filter_map(placement_of).collect())
}

/// A broker is cordoned if all its log directories are. It accepts only its own in the list.
fn placement(
    decommission: Option<&str>,
    cordoned: Option<&str>,
    log_dirs: Option<&str>,
) -> Placement {
    let count = |dirs: &str| dirs.split(',').count();
    match cordoned {
        _ if decommission.is_some_and(|it| it.eq_ignore_ascii_case("true")) => Placement::Draining,
        Some(dirs) if dirs == "*" || count(dirs) >= log_dirs.map_or(1, count) => {
            Placement::Cordoned
        }
        _ => Placement::Open,
    }
}

/// Describes some keys of each resource at the bootstrap broker. Each result has its own error.
pub(super) async fn describe(
    cluster: &Cluster,
    resources: &[Resource],
    keys: &[&'static str],
) -> Result<Vec<DescribeConfigsResult>, Failure> {
    let mut results = Vec::new();
    for batch in resources.chunks(BATCH_ITEMS_MAX) {
        let request = describe_request(batch, keys);
        results.extend(cluster.send(&request, DESCRIBE_CONFIGS_VERSION).await?.results);
    }
    Ok(results)
}

async fn describe_at_broker(
    cluster: &mut Cluster,
    id: BrokerId,
) -> Result<Option<DescribeConfigsResult>, Failure> {
    let keys = [CORDONED_LOG_DIRS, DECOMMISSION, LOG_DIRS, KAFKA_RATES[0], KAFKA_RATES[1]];
    let request = describe_request(&[Resource::Node(id.0)], &keys);
    let response =
        cluster.broker(id.0.into()).await?.call(&request, DESCRIBE_CONFIGS_VERSION).await;
    let mut results = response.map_err(|it| cluster.request_failure(id.0.into(), &it))?.results;
    results.iter().try_for_each(|result| check_described(result, &Resource::Node(id.0)))?;
    Ok(results.pop())
}

fn describe_request(resources: &[Resource], keys: &[&'static str]) -> DescribeConfigsRequest {
    let resources = resources.iter().map(|it| config_resource(it.kind(), &it.name(), Some(keys)));
    DescribeConfigsRequest::default().with_resources(resources.collect())
}

pub(super) fn check_described(
    result: &DescribeConfigsResult,
    resource: &Resource,
) -> Result<(), Failure> {
    let context = format!("cannot read the settings of {resource}");
    check(result.error_code, &context, result.error_message.as_deref())
}

/// Returns a setting's value, unless it is empty.
pub(super) fn value<'a>(result: &'a DescribeConfigsResult, key: &str) -> Option<&'a str> {
    let config = result.configs.iter().find(|config| config.name.as_str() == key)?;
    config.value.as_deref().map(str::trim).filter(|value| !value.is_empty())
}

/// Changes settings through any broker. A topic that was deleted is no error.
pub async fn alter(cluster: &mut Cluster, changes: &[ConfigChange]) -> Result<(), Failure> {
    for batch in changes.chunks(BATCH_ITEMS_MAX) {
        with_failover(cluster, async |cluster| alter_at(cluster, None, batch).await).await?;
    }
    Ok(())
}

/// Changes settings at one broker, or else at the bootstrap broker. An Apache Kafka broker accepts
/// no change for another broker.
pub async fn alter_at(
    cluster: &mut Cluster,
    broker: Option<BrokerId>,
    changes: &[ConfigChange],
) -> Result<(), Failure> {
    send_alter(cluster, broker, changes, alter_request(changes)).await
}

/// Checks that the controller would accept a change.
pub async fn validate(cluster: &mut Cluster, changes: &[ConfigChange]) -> Result<(), Failure> {
    let request = || alter_request(changes).with_validate_only(true);
    with_failover(cluster, async |cluster| send_alter(cluster, None, changes, request()).await)
        .await
}

async fn send_alter(
    cluster: &mut Cluster,
    broker: Option<BrokerId>,
    changes: &[ConfigChange],
    request: IncrementalAlterConfigsRequest,
) -> Result<(), Failure> {
    let response = match broker {
        None => cluster.send(&request, ALTER_CONFIGS_VERSION).await?,
        Some(BrokerId(id)) => {
            let client = cluster.broker(id.into()).await?;
            let response = client.call(&request, ALTER_CONFIGS_VERSION).await;
            response.map_err(|error| cluster.request_failure(id.into(), &error))?
        }
    };
    let is_deleted = |code: i16| code == ErrorCode::UnknownTopicOrPartition.code();
    for result in response.responses.iter().filter(|result| !is_deleted(result.error_code)) {
        let mut resources = changes.iter().map(|(resource, _)| resource);
        let resource = resources.find(|it| it.name() == result.resource_name.as_str());
        let resource = resource.unwrap_or(&Resource::Cluster);
        let context = format!("cannot change the settings of {resource}");
        check(result.error_code, &context, result.error_message.as_deref())?;
    }
    Ok(())
}

fn alter_request(changes: &[ConfigChange]) -> IncrementalAlterConfigsRequest {
    let change = |(key, value): &(&str, Option<String>)| Change {
        key: (*key).to_owned(),
        value: value.clone(),
        is_secret: false,
    };
    let resources = changes.iter().map(|(resource, values)| {
        alteration(resource, &values.iter().map(change).collect::<Vec<_>>())
    });
    IncrementalAlterConfigsRequest::default().with_resources(resources.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_is_cordoned_only_if_all_its_directories_are() {
        for (decommission, cordoned, log_dirs, expected) in [
            (None, None, Some("/a"), Placement::Open),
            (Some("false"), Some("/a"), Some("/a,/b"), Placement::Open),
            (None, Some("/b,/a"), Some("/a,/b"), Placement::Cordoned),
            (None, Some("*"), Some("/a,/b"), Placement::Cordoned),
            (None, Some("/a"), None, Placement::Cordoned),
            (Some("true"), Some("*"), None, Placement::Draining),
        ] {
            assert_eq!(placement(decommission, cordoned, log_dirs), expected, "{cordoned:?}");
        }
    }
}
