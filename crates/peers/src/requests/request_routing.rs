//! Routes a request to a specific node, or to the active controller with retries.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_base::Backoff;
use tidelog_types::BrokerId;
use tokio::time::{sleep_until, timeout, timeout_at};

use crate::{
    discovery::address_book::NODES_MAX,
    network::{
        backoff::{BACKOFF_MIN, jittered},
        dial::{Target, greet},
        incoming_connections::handle_request,
    },
    requests::request::{Request, Response, RpcError},
    shared_state::PeersInner,
    wire::{RpcRequest, RpcResponse},
};

/// How long one node may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum backoff before the next node is tried.
const BACKOFF_MAX: Duration = Duration::from_millis(200);

/// Sends a request to the node with this `node.id`.
pub(crate) async fn send_to_node(
    shared: &Arc<PeersInner>,
    node: BrokerId,
    request: Request,
    deadline: Instant,
) -> Result<Response, RpcError> {
    let raft_id = shared.raft_id(node).ok_or_else(|| {
        let why = format!("the address of node.id {node} is unknown");
        RpcError::NotSent { why }
    })?;
    timeout_at(deadline.into(), send(shared, raft_id, request)).await.unwrap_or_else(|_| {
        let why = format!("node.id {node} did not respond in time");
        Err(RpcError::NoResponse { why })
    })
}

async fn send(
    shared: &Arc<PeersInner>,
    raft_id: u64,
    request: Request,
) -> Result<Response, RpcError> {
    let me = shared.me();
    let why = format!("timed out after {RESPONSE_TIMEOUT:?}");
    let exchange = async {
        if raft_id == me.raft_id {
            return Ok(handle_request(Arc::clone(shared), me, request).await);
        }
        if let Some(network) = &shared.options.simulated_network {
            return network.send(raft_id, request).await;
        }
        let outgoing = shared.outgoing(raft_id);
        let client = match request {
            Request::Fetch(_) | Request::Repair(_) | Request::DurableOffsets { .. } => {
                outgoing.records(shared)
            }
            _ => Some(&outgoing.requests),
        };
        let client = client.ok_or_else(|| {
            let why = "this node is still starting".to_owned();
            RpcError::NotSent { why }
        })?;
        match client.send(RpcRequest::Request(request)).await? {
            RpcResponse::Response(response) => Ok(response),
            RpcResponse::SnapshotReceived(_) => Err(RpcError::NoResponse {
                why: "received a snapshot response to an ordinary request".to_owned(),
            }),
        }
    };
    timeout(RESPONSE_TIMEOUT, exchange).await.unwrap_or(Err(RpcError::NoResponse { why }))
}

pub(crate) async fn send_to_controller(
    shared: &Arc<PeersInner>,
    request: Request,
    deadline: Instant,
) -> Result<Response, RpcError> {
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    // Start at a random peer: unreachable peers may use up the whole deadline, so the next request
    // should try others first.
    let mut turn = rand::random_range(0..NODES_MAX);
    let (mut hint, mut last_tried) = (None, None);
    let mut why = "no other node is known".to_owned();
    while Instant::now() < deadline {
        let started = Instant::now();
        let target = hint.take().or_else(|| next_target(shared, last_tried, &mut turn));
        if let Some(raft_id) = target {
            last_tried = target;
            let sent = send(shared, raft_id, request.clone());
            match timeout_at(deadline.into(), sent).await {
                Ok(Ok(Response::NotLeader { leader })) => {
                    why = match shared.book().node_id(raft_id) {
                        Some(node_id) => format!("node.id {node_id} is not the active controller"),
                        None => "the last node tried is not the active controller".to_owned(),
                    };
                    hint = leader.filter(|leader| *leader != raft_id);
                    if hint.is_some_and(|leader| shared.book().addresses(leader).is_empty()) {
                        discover_addresses(shared, raft_id).await;
                    }
                }
                Ok(Err(RpcError::NotSent { why: reason })) => why = reason,
                Ok(result) => return result,
                Err(_) => {
                    let why = "the active controller did not respond in time".to_owned();
                    return Err(RpcError::NoResponse { why });
                }
            }
        }
        let retry_at = (started + jittered(backoff.delay())).min(deadline);
        sleep_until(retry_at.into()).await;
    }
    Err(RpcError::NotSent { why: format!("no active controller was found in time: {why}") })
}

/// Greets a peer to learn the addresses of the other nodes, which its welcome lists.
async fn discover_addresses(shared: &Arc<PeersInner>, raft_id: u64) {
    let addresses = shared.book().addresses(raft_id);
    if let Some(address) = addresses.first().filter(|_| shared.options.simulated_network.is_none())
    {
        let target = Target { address, socket: None };
        let _ = greet(shared, target).await; // a failure shows in the next attempt
    }
}

/// Picks the next node to try: the Raft leader if one is known, otherwise each reachable peer in
/// turn. A node that has just joined is not in the Raft group yet. On a removed node, Raft keeps
/// reporting the last leader, which may be gone or no longer lead.
fn next_target(shared: &PeersInner, last_tried: Option<u64>, turn: &mut usize) -> Option<u64> {
    let leader = shared.attached().and_then(|attached| attached.group.leader());
    if let Some(raft_id) = leader
        && leader != last_tried
        && (shared.is_up(raft_id) || raft_id == shared.me().raft_id)
    {
        return leader;
    }
    let mut raft_ids = shared.book().raft_ids();
    if raft_ids.iter().any(|raft_id| shared.is_up(*raft_id)) {
        raft_ids.retain(|raft_id| shared.is_up(*raft_id));
    }
    *turn += 1;
    raft_ids.get(*turn % raft_ids.len().max(1)).copied()
}
