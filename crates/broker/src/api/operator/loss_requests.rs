//! Authorizes, executes and audits the requests of `tidelog loss`, and the one for a lost store.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use tidelog_net::request_handler_trait::Handled;
use tidelog_peers::Request;
use tidelog_protocol::extensions::loss::{
    IDS_MAX, ListedLoss, LossRequest, OwnProblem, TAG, decode, encode,
};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
};
use tracing::info;

use super::{loss_recorder::unknown_id, tagged_reply::respond_in_field};
use crate::{
    api::{broker::Broker, reports::loss_report::describe, request_context::RequestContext},
    common::{Rejection, rejection},
    tiering::reset::{self, GiveUpOutcome},
};

/// The size of a request that is not decoded any more.
const REQUEST_BYTES_MAX: usize = 32 * IDS_MAX;

/// Responds to a DescribeCluster request that carries a [`LossRequest`].
pub(crate) fn respond(broker: Arc<Broker>, context: RequestContext, request: Bytes) -> Handled {
    let work = execute(Arc::clone(&broker), context.clone(), request);
    respond_in_field(broker, context, TAG, work)
}

async fn execute(
    broker: Arc<Broker>,
    context: RequestContext,
    encoded: Bytes,
) -> Result<Bytes, Rejection> {
    let request = Some(&encoded[..]).filter(|it| it.len() < REQUEST_BYTES_MAX).and_then(decode);
    match request {
        Some(LossRequest::List) => Ok(encode(&broker.listed_losses(&context))),
        // It has only the entries whose group and topic the user may describe.
        Some(LossRequest::OfGroup(group)) => {
            Ok(encode(&broker.group_losses(&context, &broker.listed_losses(&context), &group)))
        }
        Some(LossRequest::OwnProblems) => {
            let problems = broker.group_problems(&context).into_iter();
            Ok(encode(&Vec::<OwnProblem>::from_iter(
                problems.map(|it| (it.kind.code(), it.detail, it.facts)),
            )))
        }
        Some(LossRequest::EndNotes { group, topic }) => {
            for resource in [Resource::group(&group), Resource::topic(&topic)] {
                broker.require(&context, AclOperation::Read, resource).map_err(rejection)?;
            }
            broker.unread.end_notes(&group, Some(&topic));
            Ok(Bytes::new())
        }
        Some(LossRequest::Acknowledge(ids)) => {
            Ok(encode(&acknowledge(&broker, &context, ids).await?))
        }
        Some(LossRequest::GiveUpStore { topic, partitions }) if partitions.len() <= IDS_MAX => {
            Ok(encode(&give_up_store(&broker, &context, &topic, partitions).await?))
        }
        Some(LossRequest::GiveUpStore { .. }) | None => {
            let text = "the request is too large, or needs a later release on this node";
            Err(Rejection::invalid(text))
        }
    }
}

async fn acknowledge(
    broker: &Broker,
    context: &RequestContext,
    ids: Vec<String>,
) -> Result<Vec<ListedLoss>, Rejection> {
    broker.require(context, AclOperation::Alter, Resource::CLUSTER).map_err(rejection)?;
    let listed = broker.listed_losses(context);
    // A hidden entry has no id.
    let find = |id: &String| {
        listed.iter().find(|it| it.id.as_ref() == Some(id)).cloned().ok_or_else(|| unknown_id(id))
    };
    let named = ids.iter().map(find).collect::<Result<Vec<_>, _>>()?;
    let result = broker.losses.commit(Request::AcknowledgeLosses(ids.clone())).await;
    let code = result.as_ref().map_or_else(|it| it.code, |()| ErrorCode::None);
    let (user, address) = (&context.identity(), context.client_address().ip());
    for (id, loss) in ids.iter().zip(&named) {
        let (kind, detail) = (&loss.kind, describe(loss));
        let change = format!("acknowledge the loss {id} ({kind}): {detail}");
        broker.audit.change(user, address, "DescribeCluster", &change, Some(code));
        if result.is_ok() {
            info!(principal = user.principal.as_str(), kind, detail, "a loss was acknowledged");
        }
    }
    result.map(|()| named)
}

/// Follows every trim of a tiered topic, so it needs no further right while the store is there.
async fn give_up_store(
    broker: &Broker,
    context: &RequestContext,
    topic: &str,
    partitions: Vec<i32>,
) -> Result<Vec<String>, Rejection> {
    broker.require(context, AclOperation::Delete, Resource::topic(topic)).map_err(rejection)?;
    let node = &broker.losses.node;
    let Some(store) = &broker.remote else { return Ok(Vec::new()) };
    if !reset::is_store_missing(node, store).await {
        return Ok(Vec::new());
    }
    if !broker.authorize(context, AclOperation::Alter, Resource::CLUSTER) {
        let text = "the remote store is missing; giving it up needs Alter on the cluster";
        return Ok(vec![text.to_owned()]);
    }
    let topics = &Arc::clone(&broker.replicas.topics());
    let give_up = |index: i32| async move {
        let partition = topics.named(topic).and_then(|topic| topic.partition(index));
        let partition = partition.map_err(|error| rejection(error.error_code()))?;
        let outcome = reset::give_up_store(node, store, partition).await;
        report(broker, context, &format!("{topic}-{index}"), outcome)
    };
    let results = join_all(Vec::from_iter(partitions.into_iter().map(give_up))).await;
    results.into_iter().filter_map(Result::transpose).collect()
}

/// Audits what may have changed a partition, and returns the note for the operator.
fn report(
    broker: &Broker,
    context: &RequestContext,
    name: &str,
    outcome: Result<GiveUpOutcome, Rejection>,
) -> Result<Option<String>, Rejection> {
    if matches!(outcome, Ok(GiveUpOutcome::Emptied) | Err(_)) {
        let code = outcome.as_ref().map_or_else(|it| it.code, |_| ErrorCode::None);
        let (user, address) = (&context.identity(), context.client_address().ip());
        let change = format!("give up the missing remote log of {name}");
        broker.audit.change(user, address, "DescribeCluster", &change, Some(code));
    }
    Ok(match outcome? {
        GiveUpOutcome::NotNeeded => None,
        GiveUpOutcome::Emptied => {
            Some(format!("the remote store is missing, so {name} will upload its records again"))
        }
        GiveUpOutcome::Lacks(offsets) => Some(format!(
            "the remote store is missing, and {name} still needs it: its leader lacks offsets {} \
             to {}; see docs/operations/tiered-storage.md",
            offsets.start,
            offsets.end.plus(-1)
        )),
    })
}
