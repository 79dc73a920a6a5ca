//! The bounded command queue and the mailbox through which other threads reach a coordinator's
//! loop.

use tidelog_types::{ErrorCode, Principal};
use tokio::sync::{
    mpsc::{self, error::TrySendError},
    oneshot,
};

/// Capacity of the command queue, in client requests. Each may address any number of shards. While
/// the queue is full, connections with further requests stop reading.
pub(crate) const COMMANDS_MAX: usize = 4096;

/// One request to one shard.
pub(crate) struct ShardRequest<Request, Response> {
    /// The shard's partition of the internal topic.
    pub partition: i32,
    /// The request for the shard's state machine.
    pub request: Request,
    /// The logged-in user who is charged for the memory that the request adds.
    pub user: Option<Principal>,
    /// The channel for the response.
    pub reply: ReplyTo<Response>,
}

/// The sender for a shard's response or error code.
pub(crate) struct ReplyTo<Response>(pub oneshot::Sender<Result<Response, ErrorCode>>);

/// The receiver for a shard's response.
pub(crate) type ResponseReceiver<Response> = oneshot::Receiver<Result<Response, ErrorCode>>;

impl<Response> ReplyTo<Response> {
    /// Sends the response, unless the client has disconnected.
    pub fn respond(self, answer: Result<Response, ErrorCode>) {
        let _ = self.0.send(answer);
    }
}

/// The shard requests that one client request consists of.
pub(crate) type ShardRequests<Request, Response> = Vec<ShardRequest<Request, Response>>;

/// A cloneable handle to the coordinator loop. The loop ends when the last handle is dropped.
pub(crate) struct CoordinatorHandle<Request, Response> {
    commands: mpsc::Sender<ShardRequests<Request, Response>>,
}

impl<Request, Response> Clone for CoordinatorHandle<Request, Response> {
    fn clone(&self) -> Self {
        CoordinatorHandle { commands: self.commands.clone() }
    }
}

/// Creates the command queue from the handlers to the loop.
pub(crate) fn commands<Request, Response>()
-> (CoordinatorHandle<Request, Response>, mpsc::Receiver<ShardRequests<Request, Response>>) {
    let (commands, queue) = mpsc::channel(COMMANDS_MAX);
    (CoordinatorHandle { commands }, queue)
}

impl<Request, Response> CoordinatorHandle<Request, Response> {
    /// Queues the requests, or returns them if the queue is full.
    pub fn try_send(
        &self,
        requests: ShardRequests<Request, Response>,
    ) -> Result<(), ShardRequests<Request, Response>> {
        match self.commands.try_send(requests) {
            Ok(()) => Ok(()),
            Err(TrySendError::Full(requests)) => Err(requests),
            Err(TrySendError::Closed(requests)) => {
                reject_all(requests);
                Ok(())
            }
        }
    }

    /// Sends one request to a shard, and waits for its response.
    pub async fn call(&self, partition: i32, request: Request) -> Result<Response, ErrorCode> {
        self.call_as(None, partition, request).await
    }

    /// As [`CoordinatorHandle::call`], for a user's request.
    pub async fn call_as(
        &self,
        user: Option<Principal>,
        partition: i32,
        request: Request,
    ) -> Result<Response, ErrorCode> {
        let (sender, receiver) = oneshot::channel();
        self.send(vec![ShardRequest { partition, request, user, reply: ReplyTo(sender) }]).await;
        receiver.await.unwrap_or(Err(ErrorCode::NotCoordinator))
    }

    /// Queues the requests, waiting for capacity.
    pub async fn send(&self, requests: ShardRequests<Request, Response>) {
        if let Err(mpsc::error::SendError(requests)) = self.commands.send(requests).await {
            reject_all(requests);
        }
    }
}

/// Fails the requests, because the loop has stopped with the broker.
fn reject_all<Request, Response>(requests: ShardRequests<Request, Response>) {
    requests.into_iter().for_each(|request| request.reply.respond(Err(ErrorCode::NotCoordinator)));
}
