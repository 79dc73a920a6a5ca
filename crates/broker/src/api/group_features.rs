//! Switches consumer, share and Streams groups on when a cluster first needs them.
//!
//! An older release ignores their records, and would give the same partitions to classic members.

use std::sync::Arc;

use tidelog_coordinator::modern_request::{GroupError, GroupKind};
use tidelog_metadata::control::features::{
    FeatureUpdate, GROUP_FEATURE, GROUP_LEVEL, SHARE_FEATURE, SHARE_LEVEL, STREAMS_FEATURE,
    STREAMS_LEVEL, UpgradeType,
};
use tidelog_net::request_handler_trait::{CloseReason, Handled};
use tidelog_protocol::Outgoing;
use tidelog_types::ErrorCode;

use super::{
    broker::Broker,
    pending_reply::{DEFAULT_TIMEOUT, park, ready},
    request_context::{Origin, RequestContext},
    routing::forwarding::forward,
};

pub(crate) const STREAMS: GroupFeature =
    GroupFeature { name: STREAMS_FEATURE, level: STREAMS_LEVEL, kind: "Streams" };

/// The feature level that a kind of group needs.
#[derive(Clone, Copy)]
pub(crate) struct GroupFeature {
    name: &'static str,
    level: i16,
    kind: &'static str,
}

/// Returns whether `group.coordinator.rebalance.protocols` admits members of this kind of group. As
/// in Kafka, it has no effect on share groups.
pub(crate) fn is_allowed(broker: &Broker, kind: GroupKind) -> bool {
    kind == GroupKind::Share || broker.settings.broker.group_rebalance_protocols.has_consumer()
}

/// Returns whether a request for a group of this kind can be served. A forwarded one can't: it has
/// come to the controller only to switch the feature on.
pub(crate) fn is_enabled(
    broker: &Broker,
    context: &RequestContext,
    kind: impl Into<GroupFeature>,
) -> bool {
    matches!(context.origin, Origin::Connection(_))
        && broker.image.load().features().level(kind.into().name) > 0
}

/// Raises the feature's level on the controller, and fails the request so that the client retries.
/// While a broker lacks the feature, the error is final.
pub(crate) fn enable<F>(
    broker: &Arc<Broker>,
    mut context: RequestContext,
    kind: impl Into<GroupFeature>,
    fail: F,
) -> Handled
where
    F: FnOnce(&Broker, &RequestContext, GroupError) -> Result<Outgoing, CloseReason>,
    F: Send + Unpin + 'static,
{
    let GroupFeature { name, level, kind } = kind.into();
    if let Some(outdated) = broker.image.load().broker_without(name) {
        let text = format!("Broker {outdated} runs a release without {kind} groups. Upgrade it.");
        return ready(fail(broker, &context, GroupError::new(ErrorCode::UnsupportedVersion, text)));
    }
    if let Some(original) = context.raw_request.take() {
        return forward(broker, context, original);
    }
    let update = FeatureUpdate { name: name.to_owned(), level, upgrade_type: UpgradeType::Upgrade };
    let raised = broker.controller_for(&context).update_features(vec![update], false);
    let broker = Arc::clone(broker);
    park(raised, Some(DEFAULT_TIMEOUT), move |_| {
        fail(&broker, &context, ErrorCode::CoordinatorLoadInProgress.into())
    })
}

impl From<GroupKind> for GroupFeature {
    fn from(kind: GroupKind) -> GroupFeature {
        let (name, level) = match kind {
            GroupKind::Consumer => (GROUP_FEATURE, GROUP_LEVEL),
            GroupKind::Share => (SHARE_FEATURE, SHARE_LEVEL),
        };
        GroupFeature { name, level, kind: kind.name() }
    }
}
