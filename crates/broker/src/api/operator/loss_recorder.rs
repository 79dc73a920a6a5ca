//! Stores changes of the list of recorded losses at the active controller, wherever it runs.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use tidelog_metadata::ControllerResult;
use tidelog_peers::{Request, Response};
use tidelog_types::{
    ErrorCode,
    recorded_loss::{LossChange, LossKind},
};
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::{
    common::{
        RETRY_BACKOFF, Rejection, loss_queue::LossQueue, rejection, service_tasks::ServiceTasks,
    },
    node_context::NodeContext,
};

const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
const SHARE_TIMEOUT: Duration = Duration::from_secs(1);
/// The most reports in one request to another broker.
const SHARED_MAX: usize = 100;

/// Both ends of the requests that change the list.
pub(crate) struct LossRecorder {
    pub node: NodeContext,
}

impl LossRecorder {
    pub fn start(node: NodeContext, tasks: &mut ServiceTasks) -> Arc<LossRecorder> {
        let recorder = Arc::new(LossRecorder { node });
        tasks.spawn(Arc::clone(&recorder).drain_queue());
        recorder
    }

    pub fn queue(&self) -> &LossQueue {
        &self.node.losses
    }

    /// Returns once this node's image has the change. After a timeout, it may still take effect.
    pub async fn commit(&self, request: Request) -> Result<(), Rejection> {
        let timed_out = || rejection(ErrorCode::RequestTimedOut);
        let committed = async {
            let Some(cluster) = &self.node.cluster else {
                return self.serve(request).await.map(drop);
            };
            match cluster.peers.send_to_controller(request, Instant::now() + COMMIT_TIMEOUT).await {
                Ok(Response::LossesChanged { index }) => {
                    let mut published = cluster.published.subscribe();
                    published.wait_for(|it| *it >= index).await.map(drop).map_err(|_| timed_out())
                }
                Ok(Response::Rejected { code, message }) => Err(Rejection { code, message }),
                Ok(_) | Err(_) => Err(timed_out()),
            }
        };
        timeout(COMMIT_TIMEOUT, committed).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Executes a request on the active controller. Another node only queues its shared losses.
    pub async fn serve(&self, request: Request) -> Result<Response, Rejection> {
        let (controller, now_ms) = (&self.node.controller, self.node.clock.wall_ms());
        let is_active = self.node.cluster.as_ref().is_none_or(|it| it.is_active_controller());
        let planned = match request {
            Request::ChangeLosses(changes) if !is_active => {
                changes.into_iter().filter(is_shared).for_each(|it| self.queue().push(it));
                return Err(rejection(ErrorCode::NotController));
            }
            Request::ChangeLosses(changes) => controller.plan(changes.len(), move |it| {
                ControllerResult { records: it.change_losses(&changes, now_ms), response: Ok(()) }
            }),
            Request::AcknowledgeLosses(ids) => {
                controller.plan(ids.len(), move |it| it.acknowledge_losses(&ids, now_ms))
            }
            Request::RaiseIdBound { topic, bound } => controller.plan(1, move |it| {
                let records = Vec::from_iter(it.raise_id_bound(&topic, bound));
                ControllerResult { records, response: Ok(()) }
            }),
            _ => unreachable!("another request was routed to the list of losses"),
        };
        let response = planned.await.unwrap_or(Err(ErrorCode::NotController)).map_err(rejection)?;
        response.map_err(|id| unknown_id(&id))?;
        Ok(Response::LossesChanged { index: self.node.image.load().index() })
    }

    async fn drain_queue(self: Arc<Self>) {
        let mut backoff = RETRY_BACKOFF;
        loop {
            let batch = self.queue().next_batch().await;
            match self.commit(Request::ChangeLosses(batch.changes())).await {
                Ok(()) => {
                    self.queue().on_stored(&batch);
                    backoff.reset();
                }
                Err(error) => {
                    debug!(%error, "cannot change the list of recorded losses yet");
                    self.share_pending().await;
                    sleep(backoff.delay()).await;
                }
            }
        }
    }

    /// Sends losses that no controller stores to the other nodes, so that they outlast this node's
    /// restart. Those nodes then also keep their copies of damaged records.
    async fn share_pending(&self) {
        let Some(cluster) = &self.node.cluster else { return };
        let mut changes = Vec::from_iter(self.queue().pending().into_iter().map(LossChange::Found));
        changes.retain(is_shared);
        let mut others =
            Vec::from_iter(self.node.image.load().cluster().alive().map(|it| it.broker_id));
        others.retain(|node| *node != self.node.me);
        for changes in changes.chunks(SHARED_MAX) {
            let (request, deadline) =
                (Request::ChangeLosses(changes.to_vec()), Instant::now() + SHARE_TIMEOUT);
            let sent = Vec::from_iter(
                others.iter().map(|node| cluster.peers.send(*node, request.clone(), deadline)),
            );
            join_all(sent).await; // the next attempt repeats it
        }
    }
}

fn is_shared(change: &LossChange) -> bool {
    let LossChange::Found(report) = change else { return false };
    matches!(report.key.kind, LossKind::RemoteLogDamaged | LossKind::DeletedUnread)
}

pub(crate) fn unknown_id(id: &str) -> Rejection {
    let id = &id[..id.floor_char_boundary(64)];
    Rejection::new(
        ErrorCode::ResourceNotFound,
        format!("no entry has the id {id}; it may have changed or ended"),
    )
}
