//! Serves a follower's replication connection, on the runtime that serves clients.
//!
//! A follower's report of its durable offsets takes effect immediately: it waits neither for a
//! long-polling fetch nor for records that are being sent.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures_util::{
    StreamExt as _,
    future::{AbortHandle, Abortable, Aborted},
    stream::FuturesUnordered,
};
use tidelog_types::ErrorCode;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::{Instant, timeout_at},
};

use crate::{
    discovery::node_info::NodeInfo,
    network::{
        connection::{Reader, Writer},
        incoming_connections::response_frame,
    },
    requests::{
        request::{PeerService, Request, Response},
        rpc_client::{SLOTS_MAX, slots_for},
    },
    wire::{ConnectionError, Frame, FrameKind, RpcRequest, RpcResponse, WriteBuffer},
};

/// The maximum number of frames queued for writing. At the limit, the connection is not read.
const QUEUED_FRAMES_MAX: usize = 1024;
/// The most fetches that a follower keeps in flight to one leader, besides one with changes.
pub const PIPELINE_DEPTH_MAX: usize = 32;
/// The maximum number of concurrent fetches per follower. A fetch counts until its response is
/// written. A follower sends its next fetch after it has received a response or cancelled.
const FETCHES_MAX: usize = PIPELINE_DEPTH_MAX + 1;
/// For this long after a response, acknowledgements wait for the next one. Under load, that saves a
/// write and a wakeup of the follower for each fetch that has to wait for records.
const ACK_DELAY: Duration = Duration::from_millis(10);

/// A frame queued for writing, with the fetch permit that it holds until it is written.
type QueuedFrame = (Frame, Option<OwnedSemaphorePermit>);

/// A response, with the fetch permit that it holds until it is written.
type PendingResponse = (Response, Option<OwnedSemaphorePermit>);

/// Serves one follower until its connection fails.
pub(crate) async fn serve_follower(
    service: &Arc<dyn PeerService>,
    (reader, writer): (Reader, Writer),
    peer: &NodeInfo,
) -> Result<(), ConnectionError> {
    let (replies, queue) = mpsc::channel(QUEUED_FRAMES_MAX);
    tokio::select! {
        biased; // read all available requests first, to batch the responses
        ended = read_requests(service, reader, peer, replies) => ended,
        ended = write(writer, queue) => ended,
    }
}

async fn read_requests(
    service: &Arc<dyn PeerService>,
    mut reader: Reader,
    peer: &NodeInfo,
    replies: mpsc::Sender<QueuedFrame>,
) -> Result<(), ConnectionError> {
    reader.accept(&[FrameKind::Ping, FrameKind::SlowPing, FrameKind::Request]);
    let fetches = Arc::new(Semaphore::new(FETCHES_MAX));
    let mut handlers = FuturesUnordered::new();
    let mut in_flight = InFlightRequests::default();
    loop {
        let queued = tokio::select! {
            biased;
            Some((number, result)) = handlers.next(), if !handlers.is_empty() => {
                in_flight.end(number);
                queued_response(number, result)
            }
            frame = reader.read_with_timeout() => {
                let frame = frame?;
                if frame.kind == FrameKind::Request {
                    match RpcRequest::parse(&frame)? {
                        (number, RpcRequest::Cancel) => in_flight.cancel(number),
                        (number, RpcRequest::Request(request)) => {
                            let slots = slots_for(frame.body_bytes());
                            let registration = in_flight.begin(number, slots)?;
                            let response =
                                handle_request(service, peer, request, Arc::clone(&fetches));
                            let response = Abortable::new(response, registration);
                            handlers.push(async move { (number, response.await) });
                        }
                        _ => {
                            let violation =
                                "the peer violated the protocol: it sent a metadata snapshot on \
                                 a replica fetch connection".to_owned();
                            return Err(ConnectionError::Protocol(violation));
                        }
                    }
                }
                (Frame::ACK, None)
            }
        };
        if replies.send(queued).await.is_err() {
            return Err(ConnectionError::Closed);
        }
    }
}

async fn handle_request(
    service: &Arc<dyn PeerService>,
    peer: &NodeInfo,
    request: Request,
    fetches: Arc<Semaphore>,
) -> PendingResponse {
    let permit = match request {
        Request::Fetch(_) => fetches.acquire_owned().await.ok(),
        _ => None,
    };
    (service.handle(peer, request).await, permit)
}

/// Builds the response frame for a request. Every request gets exactly one response, even if it was
/// cancelled.
fn queued_response(number: u64, result: Result<PendingResponse, Aborted>) -> QueuedFrame {
    let (response, permit) = result.unwrap_or_else(|Aborted| {
        let message = "the request was cancelled".to_owned();
        (Response::Rejected { code: ErrorCode::RequestTimedOut, message }, None)
    });
    (response_frame(number, RpcResponse::Response(response)), permit)
}

/// Writes all queued frames in one batch, until the connection fails.
async fn write(
    mut writer: Writer,
    mut queue: mpsc::Receiver<QueuedFrame>,
) -> Result<(), ConnectionError> {
    let mut acks_due_at = Instant::now();
    while let Some((frame, permit)) = queue.recv().await {
        let mut has_response = frame.kind != FrameKind::Ack;
        let (mut buffer, mut permits) = (WriteBuffer::from(frame), vec![permit]);
        loop {
            let next = match queue.try_recv() {
                Err(_) if !has_response && Instant::now() < acks_due_at => {
                    timeout_at(acks_due_at, queue.recv()).await.ok().flatten()
                }
                queued => queued.ok(),
            };
            let Some((frame, permit)) = next else { break };
            has_response |= frame.kind != FrameKind::Ack;
            buffer.add(frame);
            permits.push(permit);
        }
        writer.write_with_timeout(buffer).await?;
        if has_response {
            acks_due_at = Instant::now() + ACK_DELAY;
        }
    }
    Err(ConnectionError::Closed)
}

/// The requests of a follower that have no response yet.
#[derive(Default)]
struct InFlightRequests {
    by_number: HashMap<u64, (AbortHandle, usize)>,
    slots_used: usize,
}

impl InFlightRequests {
    fn begin(
        &mut self,
        number: u64,
        slots: usize,
    ) -> Result<futures_util::future::AbortRegistration, ConnectionError> {
        let (abort_handle, registration) = AbortHandle::new_pair();
        self.slots_used += slots;
        if self.slots_used > SLOTS_MAX {
            return Err(ConnectionError::Protocol(
                "the peer has too many requests in flight".to_owned(),
            ));
        }
        if self.by_number.insert(number, (abort_handle, slots)).is_some() {
            return Err(ConnectionError::Protocol(format!(
                "the peer sent two requests with the id {number}"
            )));
        }
        Ok(registration)
    }

    fn end(&mut self, number: u64) {
        let (_, slots) = self
            .by_number
            .remove(&number)
            .expect("a completed request must be registered as in flight");
        self.slots_used -= slots;
    }

    /// Cancels a request. Does nothing if its response has already been queued.
    fn cancel(&self, number: u64) {
        self.by_number.get(&number).iter().for_each(|(abort_handle, _)| abort_handle.abort());
    }
}
