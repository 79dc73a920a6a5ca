//! `tidelog cluster finalize-upgrade`, and the feature levels that `status` shows.

use clap::Args;
use kafka_protocol::{
    messages::{
        ApiVersionsRequest, ApiVersionsResponse, BrokerId, UpdateFeaturesRequest,
        update_features_request::FeatureUpdateKey,
    },
    protocol::StrBytes,
};
use serde_json::{Value, json};
use tidelog_client::Cluster;

use crate::{
    cluster_connection::connect,
    command_error::{Exit, Failure},
    common_args::BrokerArgs,
    output, prompt,
};

/// The feature whose level determines which formats Tidelog's nodes may store.
const METADATA_FEATURE: &str = "tidelog.metadata.version";
/// The first version of ApiVersions that has features.
const API_VERSIONS_VERSION: i16 = 3;

/// Arguments of `tidelog cluster finalize-upgrade`.
#[derive(Debug, Args)]
pub struct FinalizeArgs {
    /// Does not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// A cluster's metadata level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Level {
    finalized: i16,
    /// The highest level that any responding broker supports.
    supported: i16,
}

pub(crate) async fn run(args: &FinalizeArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    cluster.refresh(Some(&[])).await?;
    let brokers = cluster.metadata.brokers.iter().map(|broker| broker.node_id).collect();
    let Some(Level { finalized, supported }) = Level::of(&mut cluster, brokers).await else {
        let what =
            format!("no broker of {} reports the feature {METADATA_FEATURE}", cluster.server);
        return Err(Failure::new(Exit::Failed, what).tip("for Apache Kafka, use kafka-features.sh"));
    };
    if finalized >= supported {
        return output::text(&format!(
            "nothing to finalize: the cluster is at level {finalized}, and no running node \
             supports a higher one\n"
        ));
    }
    update(&cluster, supported, true).await?;
    if !args.yes {
        let question = format!(
            "Raise the metadata level from {finalized} to {supported}? No node can be downgraded \
             afterwards."
        );
        prompt::confirm(&question, "the upgrade was not finalized")?;
    }
    update(&cluster, supported, false).await?;
    output::text(&format!("finalized at level {supported}: nodes can no longer be downgraded\n"))
}

async fn update(cluster: &Cluster, level: i16, validate_only: bool) -> Result<(), Failure> {
    let update = FeatureUpdateKey::default()
        .with_feature(StrBytes::from_static_str(METADATA_FEATURE))
        .with_max_version_level(level);
    let request = UpdateFeaturesRequest::default()
        .with_feature_updates(vec![update])
        .with_validate_only(validate_only)
        .with_timeout_ms(cluster.config.timeout_ms());
    let response = cluster.send(&request, 2).await?;
    match response.error_code {
        0 => Ok(()),
        code => {
            let message = response.error_message.as_deref();
            let failure = Failure::from_code(code, "cannot finalize the upgrade", message);
            let tip = "every registered node must run the new release";
            Err(if failure.is_refusal() { failure } else { failure.tip(tip) })
        }
    }
}

impl Level {
    /// Queries every broker, because their levels differ during an upgrade. Returns `None` if the
    /// cluster is not Tidelog.
    pub(crate) async fn of(cluster: &mut Cluster, brokers: Vec<BrokerId>) -> Option<Level> {
        let version = cluster.version::<ApiVersionsRequest>(API_VERSIONS_VERSION..=4)?;
        let request = ApiVersionsRequest::default()
            .with_client_software_name(StrBytes::from_static_str("tidelog-cli"))
            .with_client_software_version(StrBytes::from_static_str(env!("CARGO_PKG_VERSION")));
        let mut levels = Vec::new();
        for broker in brokers {
            // The controller checks the brokers that don't respond, by their registrations.
            let Ok(client) = cluster.broker(broker).await else { continue };
            let response = client.call(&request, version).await;
            levels.extend(response.ok().as_ref().and_then(Level::read));
        }
        levels.into_iter().reduce(|one, other| Level {
            finalized: one.finalized.max(other.finalized),
            supported: one.supported.max(other.supported),
        })
    }

    fn read(response: &ApiVersionsResponse) -> Option<Level> {
        let mut finalized = response.finalized_features.iter();
        let mut supported = response.supported_features.iter();
        Some(Level {
            finalized: finalized.find(|of| of.name.as_str() == METADATA_FEATURE)?.max_version_level,
            supported: supported.find(|of| of.name.as_str() == METADATA_FEATURE)?.max_version,
        })
    }

    pub(crate) fn is_below(self, level: i16) -> bool {
        self.finalized < level
    }

    pub(crate) fn to_json(self) -> Value {
        json!({ "finalized": self.finalized, "supported": self.supported })
    }

    pub(crate) fn to_text(self) -> String {
        let Level { finalized, supported } = self;
        match finalized < supported {
            true => format!(
                "{finalized} of {supported}; once all nodes are upgraded, run `tidelog cluster \
                 finalize-upgrade`"
            ),
            false => format!("{finalized} (metadata format); no upgrade to finalize"),
        }
    }
}
