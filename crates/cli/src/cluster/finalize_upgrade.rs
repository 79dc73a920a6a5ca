//! `tidelog cluster finalize-upgrade`: raises the metadata level, unless the controller has.

use clap::Args;
use kafka_protocol::{
    messages::{UpdateFeaturesRequest, update_features_request::FeatureUpdateKey},
    protocol::StrBytes,
};
use tidelog_admin::{
    command_error::{Exit, Failure},
    metadata_level::{Level, METADATA_FEATURE},
};
use tidelog_client::Cluster;

use crate::{cluster_connection::connect, common_args::BrokerArgs, output, prompt};

/// Arguments of `tidelog cluster finalize-upgrade`.
#[derive(Debug, Args)]
pub struct FinalizeArgs {
    /// Don't ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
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
             supports a higher metadata feature level\n"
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
