//! Handles ListTransactions, which lists the transactional ids that this broker coordinates.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        ListTransactionsRequest, ListTransactionsResponse, TransactionalId,
        list_transactions_response::TransactionState as WireListing,
    },
    protocol::StrBytes,
};
use regex::bytes::{Regex, RegexBuilder};
use tidelog_coordinator::transaction::{
    TransactionRequest, TransactionResponse,
    request::{ListTransactions, TransactionListing, TransactionState},
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{ErrorCode, ProducerId, TopicIdPartition, acl::Resource};

use crate::{
    api::{
        broker::Broker,
        request_context::RequestContext,
        routing::transaction_shard_routing::{
            ShardResult, TransactionCall, call_shards, unexpected,
        },
    },
    coordinator::transaction::TRANSACTION_STATE_TOPIC,
};

/// States that clients may filter by, but that Kafka's coordinator only passes through.
const TRANSIENT_STATES: [&str; 2] = ["PrepareEpochFence", "Dead"];
/// The limit for a pattern's text and for its compiled form. It bounds the time of a match.
const PATTERN_BYTES_MAX: usize = 32 << 10;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: ListTransactionsRequest = request::decode(context.version(), body)?;
    context.check_items(request.state_filters.len() + request.producer_id_filters.len())?;
    let pattern = request.transactional_id_pattern.as_deref().filter(|text| !text.is_empty());
    let (calls, pattern) = match pattern.map(compile).transpose() {
        Ok(pattern) => (calls(broker, &request), pattern),
        Err(code) => (vec![Err(code)], None),
    };
    let owner = Arc::clone(broker);
    Ok(call_shards(broker, context.user(), calls, move |results| {
        let unknown = request.state_filters.into_iter().filter(|name| !is_state(name));
        let response =
            ListTransactionsResponse::default().with_unknown_state_filters(unknown.collect());
        let matches = |listing: &TransactionListing| {
            let id = &*listing.transactional_id;
            owner.may_list(&context, Resource::transactional_id(id))
                && pattern.as_ref().is_none_or(|it| it.is_match(id.as_bytes()))
        };
        let response = match results.into_iter().map(listed).collect::<Result<Vec<_>, _>>() {
            Ok(shards) => {
                let mut states = Vec::with_capacity(shards.iter().map(Vec::len).sum());
                states.extend(shards.into_iter().flatten().filter(matches).map(to_wire));
                response.with_transaction_states(states)
            }
            Err(code) => response.with_error_code(context.error(&owner.metrics, code)),
        };
        context.encode(&owner.metrics, &response)
    }))
}

/// Compiles a pattern that must match a whole id. Character classes are ASCII, as in Kafka's RE2.
fn compile(pattern: &str) -> Result<Regex, ErrorCode> {
    let build = |text: &str| {
        let fits = text.len() <= PATTERN_BYTES_MAX;
        let mut builder = RegexBuilder::new(text);
        let built = fits.then(|| builder.unicode(false).size_limit(PATTERN_BYTES_MAX).build().ok());
        built.flatten().ok_or(ErrorCode::InvalidRegularExpression)
    };
    // Check the pattern by itself first, or `a)(b` would pair up with the group around it.
    build(pattern).and_then(|_| build(&format!("^(?:{pattern})$")))
}

/// Returns a call for each shard that this broker leads.
fn calls(broker: &Broker, request: &ListTransactionsRequest) -> Vec<TransactionCall> {
    let is_wanted = |state: &TransactionState| {
        request.state_filters.iter().any(|name| name.as_str() == state.name())
    };
    let producer_ids: BTreeSet<_> = request.producer_id_filters.iter().map(|id| id.0).collect();
    let list = ListTransactions {
        states: TransactionState::ALL.into_iter().filter(is_wanted).collect(),
        producer_ids: producer_ids.into_iter().map(ProducerId).collect(),
        duration_ms: Some(request.duration_filter).filter(|duration| *duration >= 0),
    };
    let can_match = request.state_filters.is_empty() || !list.states.is_empty();
    let image = broker.image.load();
    let Some(topic) = image.topics().get(TRANSACTION_STATE_TOPIC).filter(|_| can_match) else {
        return Vec::new();
    };
    let led = topic.partitions().filter(|(_, it)| it.leader == Some(broker.identity.node_id));
    let shards =
        led.map(|(partition, _)| TopicIdPartition { topic_id: topic.topic_id(), partition });
    shards.map(|shard| Ok((shard, TransactionRequest::List(list.clone())))).collect()
}

fn is_state(name: &str) -> bool {
    TransactionState::ALL.iter().any(|state| state.name() == name)
        || TRANSIENT_STATES.contains(&name)
}

/// Returns one shard's ids. A shard that has moved to another broker contributes none.
fn listed(result: ShardResult) -> Result<Vec<TransactionListing>, ErrorCode> {
    match result {
        Ok(TransactionResponse::Listed(listings)) => Ok(listings),
        Ok(other) => Err(unexpected(&other)),
        Err(ErrorCode::NotCoordinator) => Ok(Vec::new()),
        Err(code) => Err(code),
    }
}

fn to_wire(listing: TransactionListing) -> WireListing {
    let id = StrBytes::from_string(String::from(&*listing.transactional_id));
    WireListing::default()
        .with_transactional_id(TransactionalId(id))
        .with_producer_id(listing.producer_id.0.into())
        .with_transaction_state(StrBytes::from_static_str(listing.state.name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_whole_ids_or_is_rejected() {
        let invalid = Err(ErrorCode::InvalidRegularExpression);
        for (pattern, id, expected) in [
            (r"job-\d+", "job-17", Ok(true)),
            (r"job-\d", "job-17", Ok(false)),
            ("a|b", "ab", Ok(false)),
            ("(?i)JOB.*", "job-é", Ok(true)),
            ("é.*", "été", Ok(true)),
            ("a)(b", "ab", invalid),
            ("[", "[", invalid),
            ("(a{1000}){1000}", "a", invalid),
        ] {
            let matched = compile(pattern).map(|regex| regex.is_match(id.as_bytes()));
            assert_eq!(matched, expected, "{pattern}");
        }
    }
}
