//! Creates the coordinators' topics when the first client needs them.

use super::broker::Broker;
use crate::{coordinator::CoordinatorKind, metadata::controller_handle::ControllerHandle};

/// Creates the topics that a client of this kind needs. Only the metadata shows the result, because
/// a concurrent request may create them first.
pub(crate) async fn create(broker: &Broker, controller: &ControllerHandle, kind: CoordinatorKind) {
    let image = broker.image.load_full();
    let topics =
        kind.missing(&image).map(|it| it.topic_to_create(&broker.settings, &image)).collect();
    let _ = controller.create_topics(topics, false, None).await;
}
