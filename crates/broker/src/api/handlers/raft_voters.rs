//! Handles AddRaftVoter and RemoveRaftVoter, which set whether a node may be a metadata voter
//! (KIP-853).
//!
//! The response is sent once that rule is committed. Raft then applies it by itself: it promotes a
//! node that has caught up, if the voter set has a vacancy.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        AddRaftVoterRequest, AddRaftVoterResponse, RemoveRaftVoterRequest, RemoveRaftVoterResponse,
    },
    protocol::{Encodable, StrBytes},
};
use tidelog_metadata::ControllerError;
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{BrokerId, ErrorCode, Uuid};

use crate::api::{
    broker::Broker,
    config_resource::ResourceError,
    pending_reply::{DEFAULT_TIMEOUT, park},
    request_context::{RequestContext, message},
};

/// Handles AddRaftVoter. The request's addresses are ignored, because the broker registered its
/// own.
pub(crate) fn add(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: AddRaftVoterRequest = request::decode(context.version(), body)?;
    let wanted = VoterRule {
        cluster_id: request.cluster_id,
        broker_id: BrokerId(request.voter_id),
        directory_id: Uuid(request.voter_directory_id.into_bytes()),
        may_vote: true,
    };
    let respond =
        |code, text| AddRaftVoterResponse::default().with_error_code(code).with_error_message(text);
    Ok(set(broker, context, wanted, broker.controller_timeout(request.timeout_ms), respond))
}

pub(crate) fn remove(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: RemoveRaftVoterRequest = request::decode(context.version(), body)?;
    let wanted = VoterRule {
        cluster_id: request.cluster_id,
        broker_id: BrokerId(request.voter_id),
        directory_id: Uuid(request.voter_directory_id.into_bytes()),
        may_vote: false,
    };
    let respond = |code, text| {
        RemoveRaftVoterResponse::default().with_error_code(code).with_error_message(text)
    };
    Ok(set(broker, context, wanted, DEFAULT_TIMEOUT, respond))
}

/// A requested change to whether a node may vote.
struct VoterRule {
    /// The cluster id that the client expects, if it sent one.
    cluster_id: Option<StrBytes>,
    broker_id: BrokerId,
    directory_id: Uuid,
    may_vote: bool,
}

fn set<R: Encodable + 'static>(
    broker: &Arc<Broker>,
    context: RequestContext,
    rule: VoterRule,
    wait: Duration,
    respond: fn(i16, Option<StrBytes>) -> R,
) -> Handled {
    let VoterRule { cluster_id, broker_id, directory_id, may_vote } = rule;
    let own = broker.cluster_id();
    if let Some(other) = cluster_id.filter(|id| *id != own) {
        let code = context.error(&broker.metrics, ErrorCode::InconsistentClusterId);
        let text = format!("This is cluster {}, not {}.", own.as_str(), other.as_str());
        return context.respond(&broker.metrics, &respond(code, Some(message(text))));
    }
    let before = VoterStatus::of(broker, broker_id);
    let receiver = broker.controller_for(&context).set_voter(broker_id, directory_id, may_vote);
    let broker = Arc::clone(broker);
    park(receiver, Some(wait), move |planned| {
        let failure = match planned.into_result() {
            Ok(Ok(())) => before.redundant_error(broker_id, may_vote),
            Ok(Err(error)) => Some(voter_error(&error)),
            Err(code) => Some((code, code.text().to_owned())),
        };
        let code = failure.as_ref().map_or(ErrorCode::None, |(code, _)| *code);
        let code = context.error(&broker.metrics, code);
        context.encode(&broker.metrics, &respond(code, failure.map(|(_, text)| message(text))))
    })
}

/// Maps a controller error. Kafka's clients expect `VOTER_NOT_FOUND` for an unknown broker.
fn voter_error(error: &ControllerError) -> ResourceError {
    let code = match error {
        ControllerError::UnknownBroker { .. } => ErrorCode::VoterNotFound,
        error => error.error_code(),
    };
    (code, error.to_string())
}

/// A node's voter status before a request.
#[derive(Debug, Clone, Copy)]
struct VoterStatus {
    may_vote: bool,
    votes: bool,
}

impl VoterStatus {
    fn of(broker: &Broker, broker_id: BrokerId) -> VoterStatus {
        let image = broker.image.load();
        // A standalone node has no Raft id in the metadata.
        let raft_id = match broker_id == broker.identity.node_id {
            true => Some(broker.raft.status().raft_id),
            false => image.cluster().broker(broker_id).and_then(|known| known.raft_id),
        };
        let group = broker.raft.group();
        VoterStatus {
            may_vote: image.cluster().may_vote(broker_id),
            votes: raft_id.is_some_and(|raft_id| group.voters.contains(&raft_id)),
        }
    }

    /// Returns the error for a request that changed nothing. A request whose change Raft has yet to
    /// carry out may be repeated without an error.
    fn redundant_error(self, broker_id: BrokerId, may_vote: bool) -> Option<ResourceError> {
        match (may_vote, self) {
            (true, VoterStatus { may_vote: true, votes: true }) => {
                let text = format!("Broker {broker_id} is already a voter.");
                Some((ErrorCode::DuplicateVoter, text))
            }
            (false, VoterStatus { may_vote: false, votes: false }) => {
                let text = format!("Broker {broker_id} is not a voter.");
                Some((ErrorCode::VoterNotFound, text))
            }
            _ => None,
        }
    }
}
