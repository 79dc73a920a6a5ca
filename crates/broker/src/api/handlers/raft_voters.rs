//! AddRaftVoter, RemoveRaftVoter: whose node may vote on the metadata (KIP-853).
//!
//! The answer holds once the rule is committed. Raft follows it by itself: it promotes a node that
//! has caught up, if there is a place among the voters.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        AddRaftVoterRequest, AddRaftVoterResponse, RemoveRaftVoterRequest, RemoveRaftVoterResponse,
    },
    protocol::{Encodable, StrBytes},
};
use tidelog_metadata::ControllerError;
use tidelog_net::service::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{BrokerId, ErrorCode, Uuid};

use crate::api::{
    broker::Broker,
    config_resource::Refusal,
    pending_reply::{PATIENCE, park, timeout},
    request_context::{RequestContext, message},
};

/// The addresses in the request are not needed: the broker gave its own when it registered.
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
    Ok(set(broker, context, wanted, timeout(request.timeout_ms), respond))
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
    Ok(set(broker, context, wanted, PATIENCE, respond))
}

/// What a request asks for.
struct VoterRule {
    /// The cluster that the client means, if it says so.
    cluster_id: Option<StrBytes>,
    broker_id: BrokerId,
    directory_id: Uuid,
    may_vote: bool,
}

fn set<R: Encodable + 'static>(
    broker: &Arc<Broker>,
    context: RequestContext,
    wanted: VoterRule,
    patience: Duration,
    respond: fn(i16, Option<StrBytes>) -> R,
) -> Handled {
    let VoterRule { cluster_id, broker_id, directory_id, may_vote } = wanted;
    let own = broker.cluster_id();
    if let Some(other) = cluster_id.filter(|id| *id != own) {
        let code = context.error(&broker.metrics, ErrorCode::InconsistentClusterId);
        let text = format!("This is cluster {}, not {}.", own.as_str(), other.as_str());
        return context.answer(&broker.metrics, &respond(code, Some(message(text))));
    }
    let standing = Standing::of(broker, broker_id);
    let receiver = broker.controller_for(&context).set_voter(broker_id, directory_id, may_vote);
    let broker = Arc::clone(broker);
    park(receiver, Some(patience), move |planned| {
        let refused = match planned.settled() {
            Ok(Ok(())) => standing.refusal(broker_id, may_vote),
            Ok(Err(error)) => Some(refusal(&error)),
            Err(code) => Some((code, code.text().to_owned())),
        };
        let code = refused.as_ref().map_or(ErrorCode::None, |(code, _)| *code);
        let code = context.error(&broker.metrics, code);
        context.encode(&broker.metrics, &respond(code, refused.map(|(_, text)| message(text))))
    })
}

/// To Kafka's clients, a node that is not there is a voter that is not there.
fn refusal(error: &ControllerError) -> Refusal {
    let code = match error {
        ControllerError::UnknownBroker { .. } => ErrorCode::VoterNotFound,
        error => error.error_code(),
    };
    (code, error.to_string())
}

/// How a broker's node stood before a request.
#[derive(Debug, Clone, Copy)]
struct Standing {
    may_vote: bool,
    votes: bool,
}

impl Standing {
    fn of(broker: &Broker, broker_id: BrokerId) -> Standing {
        let image = broker.image.load();
        // A node that is alone has no Raft id in the metadata.
        let raft_id = match broker_id == broker.identity.node_id {
            true => Some(broker.raft.status().raft_id),
            false => image.cluster().broker(broker_id).and_then(|known| known.raft_id),
        };
        let group = broker.raft.group();
        Standing {
            may_vote: image.cluster().may_vote(broker_id),
            votes: raft_id.is_some_and(|raft_id| group.voters.contains(&raft_id)),
        }
    }

    /// Why a request that changed nothing is refused all the same. What Raft is still about to do
    /// may be asked for again.
    fn refusal(self, broker_id: BrokerId, may_vote: bool) -> Option<Refusal> {
        match (may_vote, self) {
            (true, Standing { may_vote: true, votes: true }) => {
                let text = format!("Broker {broker_id} votes on the metadata already.");
                Some((ErrorCode::DuplicateVoter, text))
            }
            (false, Standing { may_vote: false, votes: false }) => {
                let text = format!("Broker {broker_id} does not vote on the metadata.");
                Some((ErrorCode::VoterNotFound, text))
            }
            _ => None,
        }
    }
}
