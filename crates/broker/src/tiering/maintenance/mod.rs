//! The active controller's work in the remote store: it takes a prefix and claims it.

mod claims;

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use tidelog_metadata::{MetadataImage, StoreState};
use tidelog_types::{BrokerId, Clock};
use tokio::time::sleep;

pub(crate) use self::claims::check_claim;
use crate::{
    common::random_uuid,
    config::NodeSettings,
    lifecycle::Cluster,
    metadata::controller_handle::ControllerHandle,
    remote_store::{Activity, RemoteStore},
};

/// The components that the maintenance works with.
pub(crate) struct MaintenanceParts {
    pub store: Arc<RemoteStore>,
    pub controller: ControllerHandle,
    pub cluster: Option<Arc<Cluster>>,
    pub image: Arc<ArcSwap<MetadataImage>>,
    pub settings: Arc<NodeSettings>,
    pub me: BrokerId,
    pub clock: Arc<dyn Clock>,
}

/// Maintains the store whenever this node is the active controller. Never returns.
pub(crate) async fn run(parts: MaintenanceParts) {
    loop {
        let image = parts.image.load_full();
        let is_active = parts.cluster.as_ref().is_none_or(|it| it.is_active_controller());
        let state = image.remote().store().cloned();
        let next = match &state {
            _ if !is_active => None,
            None => {
                let prefix = format!(
                    "{}-{}",
                    image.cluster().cluster_id().unwrap_or_default(),
                    random_uuid()
                );
                Some(StoreState { prefix, token: random_uuid(), ..StoreState::default() })
            }
            Some(state) if state.is_claimed => None,
            Some(state) => {
                let claimed =
                    claims::claim(&parts.store, &state.prefix, state.epoch, state.token).await;
                parts.store.health.record(Activity::Maintain, "claim", claimed.as_ref().err());
                (claimed == Ok(true)).then(|| StoreState { is_claimed: true, ..state.clone() })
            }
        };
        match next {
            Some(next)
                if parts.controller.replace_store_state(state.clone(), next.clone()).await
                    == Ok(Ok(true)) => {}
            _ => sleep(Duration::from_secs(1)).await,
        }
    }
}
