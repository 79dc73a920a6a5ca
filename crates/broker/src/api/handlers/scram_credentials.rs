//! Handles DescribeUserScramCredentials and AlterUserScramCredentials (KIP-554).

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse,
        DescribeUserScramCredentialsRequest,
        alter_user_scram_credentials_request::{ScramCredentialDeletion, ScramCredentialUpsertion},
        alter_user_scram_credentials_response::AlterUserScramCredentialsResult,
    },
    protocol::StrBytes,
};
use tidelog_metadata::{AlterScramCredential, ControllerError, ScramChange};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{
    RequestError, request,
    security_responses::{ScramUser, describe_scram_users},
    user_import,
};
use tidelog_security::sasl::scram::derive_credential;
use tidelog_types::{
    ErrorCode,
    scram_credential::{Iterations, ScramMechanism},
};

use crate::api::{
    broker::Broker,
    pending_reply::{DEFAULT_TIMEOUT, park},
    request_context::{RequestContext, message},
};

pub(crate) fn describe(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeUserScramCredentialsRequest = request::decode(context.version(), body)?;
    let named = request.users.unwrap_or_default();
    context.check_items(named.len())?;
    let image = broker.image.load();
    let mut results = Vec::new();
    if named.is_empty() {
        let users = image.scram().users();
        results.extend(users.map(|(name, iterations)| ScramUser {
            name,
            error_code: 0,
            error_message: None,
            iterations,
        }));
    }
    let mut mentions: BTreeMap<&str, usize> = BTreeMap::new();
    named.iter().for_each(|user| *mentions.entry(user.name.as_str()).or_default() += 1);
    for (name, mentions) in mentions {
        let (code, error_message, iterations) = match (mentions, image.scram().iterations(name)) {
            (1, Some(iterations)) => (ErrorCode::None, None, iterations),
            (1, None) => {
                let text = "The user has no SCRAM credential.";
                (ErrorCode::ResourceNotFound, Some(text), Iterations::default())
            }
            _ => {
                let text = "The request names the user twice.";
                (ErrorCode::DuplicateResource, Some(text), Iterations::default())
            }
        };
        let error_code = context.error(&broker.metrics, code);
        results.push(ScramUser { name, error_code, error_message, iterations });
    }
    let encoded = describe_scram_users(&context.header, results);
    Ok(context.respond_encoded(&broker.metrics, Ok(encoded)))
}

pub(crate) fn alter(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: AlterUserScramCredentialsRequest = request::decode(context.version(), body)?;
    context.check_items(request.deletions.len() + request.upsertions.len())?;
    let deletions = request.deletions.iter().map(deletion);
    let alterations: Vec<_> = deletions.chain(request.upsertions.iter().map(upsertion)).collect();
    let mut users: Vec<String> = alterations.iter().map(|it| it.user.clone()).collect();
    users.sort_unstable();
    users.dedup();
    let controller = broker.controller_for(&context);
    let receiver = match user_import::from_request(&request) {
        Some(imported) => controller.import_scram_users(imported),
        None => controller.alter_scram_credentials(alterations),
    };
    let broker = Arc::clone(broker);
    Ok(park(receiver, Some(DEFAULT_TIMEOUT), move |outcome| {
        let planned = outcome.into_result();
        let results = users.into_iter().map(|user| {
            let (code, text) = match planned.as_ref().map(|results| &results[&user]) {
                Ok(Ok(())) => (ErrorCode::None, None),
                Ok(Err(error)) => (error.error_code(), Some(error.to_string())),
                Err(code) => (*code, Some(code.text().to_owned())),
            };
            AlterUserScramCredentialsResult::default()
                .with_user(StrBytes::from_string(user))
                .with_error_code(context.error(&broker.metrics, code))
                .with_error_message(text.map(message))
        });
        let response = AlterUserScramCredentialsResponse::default().with_results(results.collect());
        context.encode(&broker.metrics, &response)
    }))
}

fn deletion(request: &ScramCredentialDeletion) -> AlterScramCredential {
    let change =
        mechanism(request.mechanism).map(|mechanism| ScramChange { mechanism, credential: None });
    AlterScramCredential { user: request.name.to_string(), change }
}

/// Derives the keys here, so that the salted password never reaches the metadata log.
fn upsertion(request: &ScramCredentialUpsertion) -> AlterScramCredential {
    let change = mechanism(request.mechanism).and_then(|mechanism| {
        if request.salted_password.is_empty() {
            return Err(ControllerError::UnacceptableCredential("The salted password is empty"));
        }
        let (salt, iterations) =
            (request.salt.to_vec(), request.iterations.try_into().unwrap_or(0));
        let credential = derive_credential(mechanism, &request.salted_password, salt, iterations);
        Ok(ScramChange { mechanism, credential: Some(credential) })
    });
    AlterScramCredential { user: request.name.to_string(), change }
}

fn mechanism(code: i8) -> Result<ScramMechanism, ControllerError> {
    ScramMechanism::from_code(code).ok_or(ControllerError::UnknownScramMechanism)
}
