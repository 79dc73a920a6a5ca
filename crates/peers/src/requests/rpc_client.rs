//! The RPC client, which multiplexes concurrent requests to one peer over one connection.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tidelog_base::lock;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::{
    network::{
        outbound_write_loop::{FrameSource, ResponseHandler},
        outgoing_connections::SendQueue,
    },
    requests::request::{Request, RpcError},
    wire::{ConnectionError, Frame, RpcRequest, RpcResponse},
};

/// The maximum number of requests queued for a connection.
const QUEUE_MAX: usize = 64;
/// An in-flight request uses one slot, plus one for each multiple of this size.
const SLOT_BYTES: usize = 64 << 10;
/// The number of slots for in-flight requests on one connection.
pub(crate) const SLOTS_MAX: usize = 512;

/// Returns the number of slots that a request of this size uses.
pub(crate) fn slots_for(bytes: usize) -> usize {
    1 + bytes / SLOT_BYTES
}

/// Sends requests to one peer and waits for their responses.
#[derive(Clone)]
pub(crate) struct RpcClient {
    queue: mpsc::Sender<QueuedRequest>,
    slots: Arc<Semaphore>,
    responses: ResponseRouter,
}

struct QueuedRequest {
    number: u64,
    frame: Frame,
    waiter: ResponseWaiter,
}

/// The caller that waits for a response, and the slots that its request holds until then.
struct ResponseWaiter {
    reply: oneshot::Sender<Result<RpcResponse, RpcError>>,
    _slots: OwnedSemaphorePermit,
}

/// The receiving end of the request queue, which the connection drains.
pub(crate) struct RequestQueue {
    queue: mpsc::Receiver<QueuedRequest>,
    /// A request that was taken from the queue but not sent yet.
    peeked: Option<QueuedRequest>,
    responses: ResponseRouter,
}

/// Routes each response to its waiting caller, by request number.
#[derive(Clone, Default)]
pub(crate) struct ResponseRouter(Arc<PendingRequests>);

#[derive(Default)]
struct PendingRequests {
    next_number: AtomicU64,
    waiting: Mutex<HashMap<u64, ResponseWaiter>>,
    /// The numbers of cancelled requests for which the peer has not been sent a cancellation yet.
    cancelled: Mutex<Vec<u64>>,
    on_cancel: Notify,
}

pub(crate) fn rpc_client() -> (RpcClient, RequestQueue, ResponseRouter) {
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    let responses = ResponseRouter::default();
    let queue = RequestQueue { queue: receiver, peeked: None, responses: responses.clone() };
    let slots = Arc::new(Semaphore::new(SLOTS_MAX));
    (RpcClient { queue: sender, slots, responses: responses.clone() }, queue, responses)
}

impl RpcClient {
    pub(crate) async fn send(&self, request: RpcRequest) -> Result<RpcResponse, RpcError> {
        let stopped = || RpcError::NotSent { why: "this node is stopping".to_owned() };
        let number = self.responses.0.next_number.fetch_add(1, Ordering::Relaxed);
        let frame = request.frame(number);
        let (bytes, limit) = (frame.body_bytes(), frame.kind.bytes_max());
        if bytes > limit {
            let why =
                format!("the request of {bytes} bytes exceeds the limit of {limit} between nodes");
            return Err(RpcError::NotSent { why });
        }
        let slots = Arc::clone(&self.slots).acquire_many_owned(slots_for(bytes) as u32).await;
        let slots = slots.map_err(|_| stopped())?;
        let (reply, response) = oneshot::channel();
        let waiter = ResponseWaiter { reply, _slots: slots };
        // Only fetches can be cancelled. Other requests complete immediately, or must complete even
        // if the caller is gone.
        let is_long_poll = matches!(request, RpcRequest::Request(Request::Fetch(_)));
        let queued = QueuedRequest { number, frame, waiter };
        self.queue.send(queued).await.map_err(|_| stopped())?;
        let _cancel_guard =
            is_long_poll.then(|| CancelOnDrop { pending: &self.responses.0, number });
        response.await.unwrap_or_else(|_| {
            Err(RpcError::NoResponse { why: "this node is stopping".to_owned() })
        })
    }
}

/// A guard that cancels a request on the peer if the caller stops waiting for the response.
struct CancelOnDrop<'a> {
    pending: &'a PendingRequests,
    number: u64,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if lock(&self.pending.waiting).contains_key(&self.number) {
            lock(&self.pending.cancelled).push(self.number);
            self.pending.on_cancel.notify_one();
        }
    }
}

impl FrameSource for RequestQueue {
    async fn next(&mut self) -> Option<Frame> {
        let pending = Arc::clone(&self.responses.0);
        loop {
            if let Some(number) = lock(&pending.cancelled).pop() {
                return Some(RpcRequest::Cancel.frame(number));
            }
            tokio::select! {
                has_request = self.wait() => if !has_request {
                    return None;
                },
                () = pending.on_cancel.notified() => continue,
            }
            let Some(QueuedRequest { number, frame, waiter }) = self.peeked.take() else {
                continue;
            };
            // Register the waiter before checking it, so that a caller that cancels afterwards
            // finds its request.
            let mut waiting = lock(&pending.waiting);
            if !waiting.entry(number).insert_entry(waiter).get().reply.is_closed() {
                return Some(frame);
            }
            waiting.remove(&number);
        }
    }

    fn awaits_response(&self) -> bool {
        !lock(&self.responses.0.waiting).is_empty()
    }
}

impl SendQueue for RequestQueue {
    async fn wait(&mut self) -> bool {
        if self.peeked.is_none() {
            self.peeked = self.queue.recv().await;
        }
        self.peeked.is_some()
    }

    fn is_finished(&self) -> bool {
        self.peeked.is_none() && self.queue.is_closed() && self.queue.is_empty()
    }

    fn on_disconnect(&mut self, broken: &ConnectionError, was_open: bool) -> u64 {
        let sent = std::mem::take(&mut *lock(&self.responses.0.waiting));
        lock(&self.responses.0.cancelled).clear();
        for waiter in sent.into_values() {
            let _ = waiter.reply.send(Err(RpcError::NoResponse { why: broken.to_string() }));
        }
        if !was_open {
            let queued = std::iter::from_fn(|| self.queue.try_recv().ok());
            // Drain the queue first: a notified caller may retry immediately, and its retry belongs
            // to the next connection attempt.
            let unsent: Vec<QueuedRequest> = self.peeked.take().into_iter().chain(queued).collect();
            for request in unsent {
                let why = broken.to_string();
                let _ = request.waiter.reply.send(Err(RpcError::NotSent { why }));
            }
        }
        0
    }
}

impl ResponseHandler for ResponseRouter {
    fn on_ack(&self, _round_trip: Duration) {}

    fn on_response(&self, frame: Frame) -> Result<(), ConnectionError> {
        let (number, reply) = RpcResponse::parse(&frame)?;
        let Some(waiter) = lock(&self.0.waiting).remove(&number) else {
            return Err(ConnectionError::Protocol(
                "the peer sent a response with an unknown request id".to_owned(),
            ));
        };
        let _ = waiter.reply.send(Ok(reply)); // the caller may be gone
        Ok(())
    }
}
