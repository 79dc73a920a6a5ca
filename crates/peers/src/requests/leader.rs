//! Asks one node, or whoever leads the metadata.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_types::BrokerId;
use tokio::time::{sleep_until, timeout, timeout_at};

use crate::{
    discovery::book::NODES_MAX,
    network::{dial::greet, incoming::answer, pace::Backoff},
    requests::request::{Answer, AskError, Request},
    shared::PeersInner,
    wire::{Question, Reply},
};

/// How long one node may take to answer.
const ANSWER_PATIENCE: Duration = Duration::from_secs(60);
/// Longest pause before the next node is asked.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Asks the node with this `node.id`.
pub(crate) async fn ask_node(
    shared: &Arc<PeersInner>,
    node: BrokerId,
    request: Request,
    deadline: Instant,
) -> Result<Answer, AskError> {
    let raft_id = shared.raft_id(node).ok_or_else(|| {
        let why = format!("nobody has said where node.id {node} is");
        AskError::NotAsked { why }
    })?;
    timeout_at(deadline.into(), ask(shared, raft_id, request)).await.unwrap_or_else(|_| {
        let why = format!("node.id {node} did not answer in time");
        Err(AskError::NoAnswer { why })
    })
}

async fn ask(shared: &Arc<PeersInner>, raft_id: u64, request: Request) -> Result<Answer, AskError> {
    let me = shared.me();
    let why = format!("no answer for {ANSWER_PATIENCE:?}");
    let answered = async {
        if raft_id == me.raft_id {
            return Ok(answer(Arc::clone(shared), me, request).await);
        }
        if let Some(courier) = &shared.around.courier {
            return courier.ask(raft_id, request).await;
        }
        let outgoing = shared.outgoing(raft_id);
        let asker = match request {
            Request::Fetch(_) | Request::Held { .. } => outgoing.records(shared),
            _ => Some(&outgoing.questions),
        };
        let asker = asker.ok_or_else(|| {
            let why = "this node has only begun to start".to_owned();
            AskError::NotAsked { why }
        })?;
        match asker.ask(Question::Request(request)).await? {
            Reply::Answer(answer) => Ok(answer),
            Reply::SnapshotHeld(_) => {
                Err(AskError::NoAnswer { why: "the answer is that to a snapshot".to_owned() })
            }
        }
    };
    timeout(ANSWER_PATIENCE, answered).await.unwrap_or(Err(AskError::NoAnswer { why }))
}

pub(crate) async fn ask_leader(
    shared: &Arc<PeersInner>,
    request: Request,
    deadline: Instant,
) -> Result<Answer, AskError> {
    let mut backoff = Backoff::new(PAUSE_MAX);
    // Those who can't be reached may take all of the time: the next request begins with others.
    let mut turn = rand::random_range(0..NODES_MAX);
    let (mut hint, mut asked_last) = (None, None);
    let mut why = "no other node is known".to_owned();
    while Instant::now() < deadline {
        let began = Instant::now();
        let whom = hint.take().or_else(|| whom_to_ask(shared, asked_last, &mut turn));
        if let Some(raft_id) = whom {
            asked_last = whom;
            let asked = ask(shared, raft_id, request.clone());
            match timeout_at(deadline.into(), asked).await {
                Ok(Ok(Answer::NotLeader { leader })) => {
                    why = format!("the node with the Raft id {raft_id} does not lead");
                    hint = leader.filter(|leader| *leader != raft_id);
                    if hint.is_some_and(|leader| shared.book().addresses(leader).is_empty()) {
                        ask_for_addresses(shared, raft_id).await;
                    }
                }
                Ok(Err(AskError::NotAsked { why: reason })) => why = reason,
                Ok(answered) => return answered,
                Err(_) => {
                    let why = "the metadata leader did not answer in time".to_owned();
                    return Err(AskError::NoAnswer { why });
                }
            }
        }
        let pause = (began + backoff.pause()).min(deadline);
        sleep_until(pause.into()).await;
    }
    Err(AskError::NotAsked { why: format!("no metadata leader was found in time: {why}") })
}

/// A node's welcome says where the others are, as far as it knows by then.
async fn ask_for_addresses(shared: &Arc<PeersInner>, raft_id: u64) {
    let addresses = shared.book().addresses(raft_id);
    if let Some(address) = addresses.first().filter(|_| shared.around.courier.is_none()) {
        let _ = greet(shared, address).await; // the next round finds out
    }
}

/// The metadata leader as far as Raft knows it. Without one, everybody in turn who can be reached:
/// a node that has just joined is in no group yet. Neither is one that was removed, and there Raft
/// names for ever who led then. That node may be gone, or lead no more.
fn whom_to_ask(shared: &PeersInner, asked_last: Option<u64>, turn: &mut usize) -> Option<u64> {
    let leader = shared.attached().and_then(|attached| attached.group.leader());
    if let Some(raft_id) = leader
        && leader != asked_last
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
