//! Commits the changes of remote logs, for many partitions in one request.

use tidelog_types::{ErrorCode, remote_log::RemoteLogChange};
use tokio::sync::{mpsc, oneshot};

use super::{controller_link, jobs::JobError};
use crate::{node_context::NodeContext, remote_store::RemoteError};

/// The most changes in one request, and in the queue.
const CHANGES_MAX: usize = 1000;

struct QueuedChange {
    change: RemoteLogChange,
    reply: oneshot::Sender<Result<(), JobError>>,
}

/// The queue of changes that wait for the request in flight.
pub(super) struct CommitQueue(mpsc::Sender<QueuedChange>);

impl CommitQueue {
    /// Returns the queue, and the task that sends its changes.
    pub fn new(node: NodeContext) -> (CommitQueue, impl Future<Output = ()>) {
        let (sender, mut receiver) = mpsc::channel::<QueuedChange>(CHANGES_MAX);
        let task = async move {
            let mut queued = Vec::new();
            while receiver.recv_many(&mut queued, CHANGES_MAX).await > 0 {
                let changes = queued.iter().map(|queued| queued.change).collect();
                let results = controller_link::commit(&node, changes).await;
                for (index, QueuedChange { reply, .. }) in queued.drain(..).enumerate() {
                    let result = match &results {
                        Ok(results) if results.get(index) == Some(&Ok(())) => Ok(()),
                        Ok(_) => Err(JobError::Outdated),
                        Err(code) => Err(unreachable_controller(*code)),
                    };
                    let _ = reply.send(result); // the job may have been aborted
                }
            }
        };
        (CommitQueue(sender), task)
    }

    /// Commits a change. On success, this broker's partition has it.
    pub async fn commit(&self, change: RemoteLogChange) -> Result<(), JobError> {
        let (reply, result) = oneshot::channel();
        self.0.send(QueuedChange { change, reply }).await.map_err(|_| JobError::Outdated)?;
        result.await.unwrap_or(Err(JobError::Outdated))
    }
}

fn unreachable_controller(code: ErrorCode) -> JobError {
    match code {
        ErrorCode::NotController => JobError::Outdated,
        code => RemoteError::NotCommitted(code).into(),
    }
}
