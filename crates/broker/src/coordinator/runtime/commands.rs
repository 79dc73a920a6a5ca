//! The way to a coordinator's loop: one bounded queue, one answer for each request.

use tidelog_types::ErrorCode;
use tokio::sync::{
    mpsc::{self, error::TrySendError},
    oneshot,
};

/// Requests that may wait for the loop, each for as many shards as it likes. At the bound the
/// connections that bring more read nothing.
pub(crate) const COMMANDS_MAX: usize = 4096;

/// What one request asks of one shard.
pub(crate) struct Ask<Request, Response> {
    /// The shard.
    pub partition: i32,
    /// What it is asked.
    pub request: Request,
    /// Where its answer goes.
    pub reply: ReplyTo<Response>,
}

/// Where an answer goes, or why there is none.
pub(crate) struct ReplyTo<Response>(pub oneshot::Sender<Result<Response, ErrorCode>>);

/// The answer, once it is known.
pub(crate) type Asked<Response> = oneshot::Receiver<Result<Response, ErrorCode>>;

impl<Response> ReplyTo<Response> {
    /// Answers, if the client has not gone.
    pub fn answer(self, answer: Result<Response, ErrorCode>) {
        let _ = self.0.send(answer);
    }
}

/// Asks that go together.
pub(crate) type Asks<Request, Response> = Vec<Ask<Request, Response>>;

/// A way to the loop that can be cloned. The loop ends with the last of them.
pub(crate) struct CoordinatorHandle<Request, Response> {
    commands: mpsc::Sender<Asks<Request, Response>>,
}

impl<Request, Response> Clone for CoordinatorHandle<Request, Response> {
    fn clone(&self) -> Self {
        CoordinatorHandle { commands: self.commands.clone() }
    }
}

/// The queue from handlers to the loop.
pub(crate) fn commands<Request, Response>()
-> (CoordinatorHandle<Request, Response>, mpsc::Receiver<Asks<Request, Response>>) {
    let (commands, queue) = mpsc::channel(COMMANDS_MAX);
    (CoordinatorHandle { commands }, queue)
}

impl<Request, Response> CoordinatorHandle<Request, Response> {
    /// Asks, and gives everything back where the queue is full.
    pub fn try_ask(&self, asks: Asks<Request, Response>) -> Result<(), Asks<Request, Response>> {
        match self.commands.try_send(asks) {
            Ok(()) => Ok(()),
            Err(TrySendError::Full(asks)) => Err(asks),
            Err(TrySendError::Closed(asks)) => {
                refuse(asks);
                Ok(())
            }
        }
    }

    /// Asks once there is room.
    pub async fn ask(&self, asks: Asks<Request, Response>) {
        if let Err(mpsc::error::SendError(asks)) = self.commands.send(asks).await {
            refuse(asks);
        }
    }
}

/// The loop has ended with the broker.
fn refuse<Request, Response>(asks: Asks<Request, Response>) {
    asks.into_iter().for_each(|ask| ask.reply.answer(Err(ErrorCode::NotCoordinator)));
}
