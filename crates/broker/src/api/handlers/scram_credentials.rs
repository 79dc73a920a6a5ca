//! Handles DescribeUserScramCredentials and AlterUserScramCredentials (KIP-554).

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse,
        DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
        alter_user_scram_credentials_request::{ScramCredentialDeletion, ScramCredentialUpsertion},
        alter_user_scram_credentials_response::AlterUserScramCredentialsResult,
        describe_user_scram_credentials_response::{
            CredentialInfo, DescribeUserScramCredentialsResult,
        },
    },
    protocol::StrBytes,
};
use tidelog_metadata::{AlterScramCredential, ControllerError, ScramChange};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request, user_import};
use tidelog_security::sasl::scram::derive_credential;
use tidelog_types::{
    ErrorCode,
    scram_credential::{ScramCredential, ScramMechanism},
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
    let info = |mechanism: ScramMechanism, credential: &ScramCredential| {
        let iterations = credential.iterations.cast_signed();
        CredentialInfo::default().with_mechanism(mechanism.code()).with_iterations(iterations)
    };
    let describe = |user: &str, mentions: usize, infos: Vec<CredentialInfo>| {
        let result = DescribeUserScramCredentialsResult::default()
            .with_user(StrBytes::from_string(user.to_owned()));
        let (code, text) = match (mentions, infos.is_empty()) {
            (1, false) => return result.with_error_message(None).with_credential_infos(infos),
            (1, true) => (ErrorCode::ResourceNotFound, "The user has no SCRAM credential."),
            _ => (ErrorCode::DuplicateResource, "The request names the user twice."),
        };
        result
            .with_error_code(context.error(&broker.metrics, code))
            .with_error_message(Some(text.into()))
    };
    let mut results = Vec::new();
    if named.is_empty() {
        for of_user in Vec::from_iter(image.scram().iter()).chunk_by(|a, b| a.0 == b.0) {
            let infos = of_user.iter().map(|(_, mechanism, keys)| info(*mechanism, keys));
            results.push(describe(of_user[0].0, 1, infos.collect()));
        }
    }
    let mut mentions: BTreeMap<&str, usize> = BTreeMap::new();
    named.iter().for_each(|user| *mentions.entry(user.name.as_str()).or_default() += 1);
    for (user, mentions) in mentions {
        let find = |mechanism| Some(info(mechanism, image.scram().credential(user, mechanism)?));
        let infos = ScramMechanism::ALL.into_iter().filter_map(find);
        results.push(describe(user, mentions, infos.collect()));
    }
    let response = DescribeUserScramCredentialsResponse::default()
        .with_error_message(None)
        .with_results(results);
    Ok(context.respond(&broker.metrics, &response))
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
