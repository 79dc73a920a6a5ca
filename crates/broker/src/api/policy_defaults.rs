//! Gives the controller the brokers' defaults for topics, so that `topic.policy` judges the values
//! that will apply. The controller's own file may have others.

use std::sync::Arc;

use futures_util::FutureExt as _;
use tidelog_metadata::{Controller, MetadataRecord, broker_defaults::BrokerDefaults};
use tidelog_types::ErrorCode;

use crate::{
    metadata::controller_handle::{Completion, ControllerHandle, ControllerOperation},
    node_context::NodeContext,
};

/// Returns the handle for clients' requests.
pub(crate) fn controller_for_clients(node: &NodeContext) -> ControllerHandle {
    let shared = Arc::new(node.clone());
    node.controller.with_settings_hook(Arc::new(move |operation| send(&shared, operation)))
}

fn send(node: &Arc<NodeContext>, operation: Box<dyn ControllerOperation>) {
    let has_policy = node.image.load().configs().topic_policy().is_some();
    let Some(cluster) = node.cluster.as_ref().filter(|_| has_policy) else {
        return node.controller.send_plan(operation);
    };
    let node = Arc::clone(node);
    let mut sending = Box::pin(async move {
        let defaults = node.broker_defaults().await;
        node.controller.send_plan(Box::new(WithDefaults { operation, defaults }));
    });
    // Each broker's process is queried once. Later requests are queued here, and keep their order.
    let _runtime = cluster.runtime.enter();
    if sending.as_mut().now_or_never().is_none() {
        cluster.runtime.spawn(sending);
    }
}

struct WithDefaults {
    operation: Box<dyn ControllerOperation>,
    defaults: BrokerDefaults,
}

impl ControllerOperation for WithDefaults {
    fn plan(self: Box<Self>, controller: &Controller) -> (Vec<MetadataRecord>, Completion) {
        self.operation.plan(&controller.with_broker_defaults(self.defaults))
    }

    fn reject(self: Box<Self>, code: ErrorCode) {
        self.operation.reject(code);
    }
}
