//! Reads the settings of the source's brokers and the sizes of their replicas, for `mirror check`.

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    DescribeConfigsRequest, DescribeLogDirsRequest,
    describe_configs_response::DescribeConfigsResourceResult,
};
use tidelog_admin::log_dirs::{BrokerLogDirs, LogDirs};
use tidelog_client::request_builders::{BROKER_RESOURCE, config_resource};
use tidelog_types::{BrokerId, ErrorCode};

use super::{
    Result,
    configs::DEFAULT_CONFIG,
    connection::{Connection, check, malformed, try_join_requests},
    in_time,
    session::Session,
};
use crate::settings::running_broker::DescribedSetting;

impl Session {
    /// Returns the settings of each broker in the last metadata.
    pub async fn broker_settings(&mut self) -> Result<BTreeMap<BrokerId, Vec<DescribedSetting>>> {
        in_time(async {
            let (ids, brokers) = self.all_brokers().await?;
            let calls = ids.iter().zip(&brokers).map(|(id, broker)| read_settings(broker, *id));
            let settings = try_join_requests(Vec::from_iter(calls)).await?;
            Ok(ids.into_iter().zip(settings).collect())
        })
        .await
    }

    /// Returns the sizes of all replicas, also of the topics that the user may not describe.
    pub async fn log_dirs(&mut self) -> Result<LogDirs> {
        in_time(async {
            let (ids, brokers) = self.all_brokers().await?;
            let dirs = try_join_requests(Vec::from_iter(brokers.iter().map(read_dirs))).await?;
            let brokers = ids.iter().map(|id| id.0).zip(dirs).collect();
            Ok(LogDirs { brokers, is_refused: false })
        })
        .await
    }

    async fn all_brokers(&mut self) -> Result<(Vec<BrokerId>, Vec<Connection>)> {
        let ids = Vec::from_iter(self.addresses.keys().copied());
        let brokers = self.begin_call().brokers(&ids).await?;
        Ok((ids, brokers))
    }
}

async fn read_settings(broker: &Connection, id: BrokerId) -> Result<Vec<DescribedSetting>> {
    let resource = config_resource(BROKER_RESOURCE, &id.to_string(), None);
    let request = DescribeConfigsRequest::default()
        .with_resources(vec![resource])
        .with_include_synonyms(true);
    let results = broker.call(&request).await?.results;
    let result = results.first().ok_or_else(|| malformed("no settings for a broker"))?;
    check(result.error_code, "DescribeConfigs", "the cluster")?;
    Ok(result.configs.iter().map(to_setting).collect())
}

/// Kafka gives a key the source of any synonym that is set, so only the key's own entries count.
fn to_setting(config: &DescribeConfigsResourceResult) -> DescribedSetting {
    let own = config.synonyms.iter().filter(|synonym| synonym.name == config.name);
    let (defaults, chosen): (Vec<_>, Vec<_>) =
        own.partition(|synonym| synonym.source == DEFAULT_CONFIG);
    let value = config.value.as_ref().filter(|_| !config.is_sensitive);
    DescribedSetting {
        key: config.name.to_string(),
        value: value.map(ToString::to_string),
        is_chosen: !chosen.is_empty(),
        is_default: value.is_some() && defaults.iter().any(|it| it.value.as_ref() == value),
    }
}

async fn read_dirs(broker: &Connection) -> Result<BrokerLogDirs> {
    let response = broker.call(&DescribeLogDirsRequest::default().with_topics(None)).await?;
    // Before version 3, the response to a user without the right is only empty.
    let code = match response.error_code {
        0 if response.results.is_empty() => ErrorCode::ClusterAuthorizationFailed.code(),
        code => code,
    };
    check(code, "Describe", "the cluster")?;
    Ok(BrokerLogDirs::from(response))
}
