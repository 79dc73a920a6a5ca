//! Handles UpdateFeatures, which changes the cluster's feature levels (KIP-584, KIP-778).

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        UpdateFeaturesRequest, UpdateFeaturesResponse, update_features_request::FeatureUpdateKey,
        update_features_response::UpdatableFeatureResult,
    },
    protocol::StrBytes,
};
use tidelog_metadata::{ControllerError, FeatureUpdate, UpgradeType};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::ErrorCode;

use crate::api::{
    broker::Broker,
    pending_reply::park,
    request_context::{RequestContext, message},
};

/// The first version with an upgrade type. Earlier versions only have `allow_downgrade`.
const UPGRADE_TYPE_FROM: i16 = 1;
/// The first version whose response has no per-feature results.
const SINGLE_RESULT_FROM: i16 = 2;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: UpdateFeaturesRequest = request::decode(context.version(), body)?;
    context.check_items(request.feature_updates.len())?;
    let names: Vec<StrBytes> =
        request.feature_updates.iter().map(|update| update.feature.clone()).collect();
    let updates =
        request.feature_updates.iter().map(|update| parse_update(context.version(), update));
    let updates = match updates.collect::<Result<Vec<_>, _>>() {
        Ok(updates) => updates,
        Err(error) => {
            let response = respond(broker, &context, names, Some(update_error(&error)));
            return Ok(context.respond(&broker.metrics, &response));
        }
    };
    let receiver = broker.controller_for(&context).update_features(updates, request.validate_only);
    let (wait, broker) = (broker.controller_timeout(request.timeout_ms), Arc::clone(broker));
    Ok(park(receiver, Some(wait), move |updated| {
        let failure = match updated.into_result() {
            Ok(updated) => updated.err().map(|error| update_error(&error)),
            Err(code) => Some((code, code.text().to_owned())),
        };
        let response = respond(&broker, &context, names, failure);
        context.encode(&broker.metrics, &response)
    }))
}

fn parse_update(version: i16, update: &FeatureUpdateKey) -> Result<FeatureUpdate, ControllerError> {
    let (name, level) = (update.feature.to_string(), update.max_version_level);
    let upgrade_type = match (version, update.allow_downgrade) {
        (UPGRADE_TYPE_FROM.., _) => UpgradeType::from_number(update.upgrade_type),
        (_, true) => Some(UpgradeType::SafeDowngrade),
        (_, false) => Some(UpgradeType::Upgrade),
    };
    match upgrade_type {
        Some(upgrade_type) => Ok(FeatureUpdate { name, level, upgrade_type }),
        None => Err(ControllerError::InvalidUpdateVersion(format!(
            "Invalid update version {level} for feature {name}. The controller does not support \
             the given upgrade type."
        ))),
    }
}

/// Builds the error for the whole request: one invalid feature fails all updates.
fn update_error(error: &ControllerError) -> (ErrorCode, String) {
    let text = "The update failed for all features since the following feature had an error";
    (error.error_code(), format!("{text}: {error}"))
}

fn respond(
    broker: &Broker,
    context: &RequestContext,
    names: Vec<StrBytes>,
    failure: Option<(ErrorCode, String)>,
) -> UpdateFeaturesResponse {
    let response = UpdateFeaturesResponse::default();
    if let Some((code, text)) = failure {
        let error_code = context.error(&broker.metrics, code);
        return response.with_error_code(error_code).with_error_message(Some(message(text)));
    }
    let response = response.with_error_message(None);
    if context.version() >= SINGLE_RESULT_FROM {
        return response;
    }
    let updated =
        |name| UpdatableFeatureResult::default().with_feature(name).with_error_message(None);
    response.with_results(names.into_iter().map(updated).collect())
}
