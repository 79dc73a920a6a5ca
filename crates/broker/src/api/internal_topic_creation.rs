//! Creates the coordinators' topics when the first client needs them, and switches transactions on.

use tidelog_metadata::control::features::{
    FeatureUpdate, TRANSACTION_FEATURE, TRANSACTION_LEVEL, UpgradeType,
};
use tracing::debug;

use super::broker::Broker;
use crate::{
    coordinator::{CoordinatorKind, transaction},
    metadata::controller_handle::ControllerHandle,
};

/// Creates the topics that a client of this kind needs. Only the metadata shows the result, because
/// a concurrent request may create them first.
pub(crate) async fn create(broker: &Broker, controller: &ControllerHandle, kind: CoordinatorKind) {
    // `__transaction_state` exists only in a cluster that has transactions on.
    if kind == CoordinatorKind::Transaction && !transaction::is_enabled(&broker.image.load()) {
        let (name, level) = (TRANSACTION_FEATURE.to_owned(), TRANSACTION_LEVEL);
        let update = FeatureUpdate { name, level, upgrade_type: UpgradeType::Upgrade };
        let outcome = controller.update_features(vec![update], false).await;
        if !matches!(outcome, Ok(Ok(Ok(())))) {
            return debug!(?outcome, "cannot enable transactions; the client will retry");
        }
    }
    let image = broker.image.load_full();
    let topics =
        kind.missing(&image).map(|it| it.topic_to_create(&broker.settings, &image)).collect();
    let _ = controller.create_topics(topics, false, None).await;
}
