//! The schema registry with which `consume` decodes and `produce` encodes.

use clap::Args;
use tidelog_admin::command_error::{Exit, Failure};
use tidelog_records::{RegistrySettings, SchemaCodec};
use tidelog_types::Secret;

use crate::common_args::BrokerArgs;

/// The flag that names a schema registry.
#[derive(Debug, Args)]
pub struct RegistryArgs {
    /// The Confluent-compatible registry with the records' Avro, Protobuf and JSON schemas.
    /// --command-config has its login and TLS settings
    #[arg(long, value_name = "URL", env = "TIDELOG_SCHEMA_REGISTRY", hide_env_values = true)]
    pub schema_registry: Option<String>,
}

impl RegistryArgs {
    /// Checks the registry's settings, if there is one. Sends no request.
    pub(crate) fn codec(&self, brokers: &BrokerArgs) -> Result<Option<SchemaCodec>, Failure> {
        let Some(url) = self.schema_registry.as_ref().filter(|url| !url.is_empty()) else {
            return Ok(None);
        };
        let file = brokers.command_config.clone();
        let registry = RegistrySettings { url: Secret::new(url), file };
        let invalid = |why| Failure::new(Exit::Usage, format!("--schema-registry: {why}"));
        registry.check().map_err(invalid)?;
        Ok(Some(SchemaCodec::new(registry)))
    }
}
