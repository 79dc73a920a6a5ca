//! Stores changes of the list of recorded losses at the active controller, wherever it runs.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_metadata::ControllerResult;
use tidelog_peers::{Request, Response, RpcError};
use tidelog_types::ErrorCode;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::{
    common::{
        RETRY_BACKOFF, Rejection, loss_queue::LossQueue, rejection, service_tasks::ServiceTasks,
    },
    node_context::NodeContext,
};

const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Both ends of the requests that change the list.
pub(crate) struct LossRecorder {
    node: NodeContext,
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
                Ok(Response::Rejected { code, message }) => Err((code, message)),
                Err(RpcError::Unsupported { .. }) => {
                    let text = "the active controller runs an earlier release; finish the upgrade";
                    Err((ErrorCode::InvalidRequest, text.to_owned()))
                }
                Ok(_) | Err(_) => Err(timed_out()),
            }
        };
        timeout(COMMIT_TIMEOUT, committed).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Executes a request on the active controller.
    pub async fn serve(&self, request: Request) -> Result<Response, Rejection> {
        let (controller, now_ms) = (&self.node.controller, self.node.clock.wall_ms());
        let planned = match request {
            Request::ChangeLosses(changes) => controller.plan(changes.len(), move |it| {
                ControllerResult { records: it.change_losses(&changes, now_ms), response: Ok(()) }
            }),
            Request::AcknowledgeLosses(ids) => {
                controller.plan(ids.len(), move |it| it.acknowledge_losses(&ids, now_ms))
            }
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
                Err((_, error)) => {
                    debug!(error, "cannot change the list of recorded losses yet");
                    sleep(backoff.delay()).await;
                }
            }
        }
    }
}

pub(super) fn unknown_id(id: &str) -> Rejection {
    let id = &id[..id.floor_char_boundary(64)];
    (ErrorCode::ResourceNotFound, format!("no entry has the id {id}; it may have changed or ended"))
}
