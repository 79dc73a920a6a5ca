//! Finds the schema registry of a command: the one that the user names, or the brokers' own.

use clap::Args;
use kafka_protocol::messages::DescribeClusterRequest;
use tidelog_admin::{
    command_error::{Exit, Failure},
    topic::schemas_topic::SchemasTopic,
};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::{
    mirror::decode,
    registry::{RegistryReport, TAG},
};
use tidelog_records::{RegistrySettings, SchemaCodec};
use tidelog_types::Secret;

use crate::common_args::BrokerArgs;

/// The memory of the child process that decodes and encodes records.
pub(crate) const DECODER_BYTES_MAX: u64 = 256 << 20;

const FOREIGN_IDS: &str = "records from another cluster keep its schema ids, and this cluster's \
    registry may decode them to WRONG values; read them with that cluster's registry, or import \
    its schemas into a context";

/// The flag that names a schema registry.
#[derive(Debug, Args)]
pub struct RegistryArgs {
    /// The Confluent-compatible registry with the records' Avro, Protobuf and JSON schemas.
    /// --command-config has its login and TLS settings. "" is none [default: the brokers' own]
    #[arg(long, value_name = "URL", env = "TIDELOG_SCHEMA_REGISTRY", hide_env_values = true)]
    pub schema_registry: Option<String>,
}

impl RegistryArgs {
    /// Returns the registry that the user has named.
    pub(crate) fn named(&self, brokers: &BrokerArgs) -> Option<RegistrySettings> {
        let url = Secret::new(self.schema_registry.as_ref().filter(|url| !url.is_empty())?);
        Some(RegistrySettings { url, file: brokers.command_config.clone(), is_built_in: false })
    }

    /// Checks the named registry's settings, if there is one. Sends no request.
    pub(crate) fn codec(&self, brokers: &BrokerArgs) -> Result<Option<SchemaCodec>, Failure> {
        self.named(brokers).map(checked).transpose()
    }

    /// Returns the brokers' registry, unless the flag is given. One that was never written counts
    /// only if `is_required`, so that it changes nothing for those who don't use it.
    pub(crate) async fn built_in_codec(
        &self,
        cluster: &mut Cluster,
        brokers: &BrokerArgs,
        is_required: bool,
    ) -> Result<Option<SchemaCodec>, Failure> {
        if self.schema_registry.is_some() {
            return Ok(None);
        }
        let found =
            built_in(cluster, brokers).await?.filter(|(_, is_used)| *is_used || is_required);
        found.map(|(settings, _)| checked(settings)).transpose()
    }
}

/// Asks a broker for its registry, and whether that is in use.
pub(crate) async fn built_in(
    cluster: &mut Cluster,
    brokers: &BrokerArgs,
) -> Result<Option<(RegistrySettings, bool)>, Failure> {
    let version = cluster.version::<DescribeClusterRequest>(0..=0);
    let Some(version) = version.filter(|_| !cluster.is_operator()) else { return Ok(None) };
    let request =
        DescribeClusterRequest::default().with_unknown_tagged_fields([(TAG, "".into())].into());
    let mut response = cluster.send(&request, version).await;
    if response.is_err() {
        cluster.refresh(Some(&[])).await?;
        response = cluster.send(&request, version).await;
    }
    let report = response?.unknown_tagged_fields.get(&TAG).and_then(|json| decode(json));
    Ok(report.map(|RegistryReport { url, is_used }| {
        let file = brokers.command_config.clone();
        (RegistrySettings { url: Secret::new(url), file, is_built_in: true }, is_used)
    }))
}

/// Returns a warning if these topics come to a cluster with a registry, but without their schemas.
pub(crate) async fn foreign_ids_warning(
    cluster: &mut Cluster,
    brokers: &BrokerArgs,
    topics: impl IntoIterator<Item = &String>,
) -> Result<Option<String>, Failure> {
    if built_in(cluster, brokers).await?.is_none() {
        return Ok(None);
    }
    let schemas = SchemasTopic::find(cluster).await?;
    let has_schemas = topics.into_iter().any(|topic| schemas.is(topic));
    Ok((!has_schemas).then(|| FOREIGN_IDS.to_owned()))
}

pub(crate) fn invalid(why: String) -> Failure {
    Failure::new(Exit::Usage, "--schema-registry: ".to_owned() + &why)
}

fn checked(registry: RegistrySettings) -> Result<SchemaCodec, Failure> {
    registry.check().map_err(invalid)?;
    Ok(SchemaCodec::new(registry, DECODER_BYTES_MAX))
}
