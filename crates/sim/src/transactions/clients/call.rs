//! One request of a transactional client, from the client to a node and back.

use std::{
    future::{poll_fn, ready},
    pin::Pin,
    slice,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use tidelog_broker::{
    TxnOffsetCommit,
    partition::{
        Partition,
        purgatory::{ProduceWait, ProduceWaiter},
    },
};
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    transaction::{TransactionRequest, TransactionResponse},
};
use tidelog_types::{
    Acks, Entry, ErrorCode, Offset, TopicIdPartition, Uuid,
    transaction_messages::TransactionVersion,
};
use tidelog_wal::Wal;
use tokio::{sync::oneshot::Receiver, time::timeout};

use crate::{
    consumer::{leader_partition, node_of_process},
    node::{Node, Running},
    planted_bugs::transactions::{tamper_first_epoch, tamper_offset_commit, tamper_offset_fetch},
    transactions::{CopierId, GROUP, model::transaction_index::producer_of},
};

/// How long a client waits for a response after its request has arrived.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// A request to one process.
pub struct Call {
    process: Uuid,
    arrives_at: Duration,
    state: CallState,
}

#[derive(Clone)]
pub enum Request {
    Coordinator(CopierId, TransactionRequest),
    Produce(CopierId, TransactionVersion, TopicIdPartition, Entry),
    TxnOffsetCommit(TxnOffsetCommit),
    Group(GroupRequest),
}

#[derive(Debug)]
pub enum Response {
    Coordinator(TransactionResponse),
    /// The batch's base offset.
    Produced(Offset),
    Group(GroupResponse),
}

/// A response, or the error code that replaces it.
pub type CallResult = Result<Response, ErrorCode>;

type PendingResponse = Pin<Box<dyn Future<Output = CallResult>>>;

enum CallState {
    InTransit(Box<Request>),
    Delivered(PendingResponse),
}

impl Call {
    pub fn new(process: Uuid, request: Request, arrives_at: Duration) -> Call {
        Call { process, arrives_at, state: CallState::InTransit(Box::new(request)) }
    }

    pub fn process(&self) -> Uuid {
        self.process
    }

    pub fn is_delivered(&self) -> bool {
        matches!(self.state, CallState::Delivered(_))
    }

    /// Whether the client has waited long enough. The node may still execute the request.
    pub fn is_overdue(&self, now: Duration) -> bool {
        now > self.arrives_at + REQUEST_TIMEOUT
    }

    /// Delivers the request when it is due, and returns its result once there is one.
    pub fn poll(&mut self, nodes: &[Node], now: Duration) -> Option<CallResult> {
        let Some(node) = node_of_process(nodes, self.process) else {
            return Some(Err(ErrorCode::NetworkException));
        };
        if node.is_paused(now) || now < self.arrives_at {
            return None;
        }
        if let CallState::InTransit(request) = &self.state {
            node.clock.install(now);
            self.state = CallState::Delivered(deliver(node, request));
        }
        let CallState::Delivered(response) = &mut self.state else { return None };
        match response.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => Some(result),
            Poll::Pending => None,
        }
    }
}

fn deliver(node: &Node, request: &Request) -> PendingResponse {
    let running = node.running.as_ref().expect("the simulated node must be running");
    let (broker, transactions) = (&running.broker, Arc::clone(running.broker.transactions()));
    match request.clone() {
        Request::Coordinator(copier, request) => {
            let is_new_process =
                matches!(&request, TransactionRequest::InitProducerId(it) if it.expected.is_none());
            let sent = broker.send_transaction_request(&copier.transactional_id(), request);
            match is_new_process {
                true => receive(sent, |it| Response::Coordinator(tamper_first_epoch(it))),
                false => receive(sent, Response::Coordinator),
            }
        }
        Request::Produce(copier, version, id, entry) => {
            let Some(partition) = leader_partition(node, id) else {
                return Box::pin(ready(Err(ErrorCode::NotLeaderOrFollower)));
            };
            let wal = running.wal.wal().clone();
            spawn(running, async move {
                let (id, producer) =
                    (copier.transactional_id(), producer_of(&entry.batch_header()));
                let partitions = slice::from_ref(&partition);
                transactions.verify_writes(&id, producer, version, partitions).await[0]?;
                append(&wal, &partition, entry).await.map(Response::Produced)
            })
        }
        Request::TxnOffsetCommit(request) => spawn(running, async move {
            let codes = transactions.commit_offsets(None, tamper_offset_commit(request)).await;
            Ok(Response::Group(GroupResponse::CommitOffsets(codes)))
        }),
        Request::Group(request) => {
            receive(broker.send_group_request(GROUP, tamper_offset_fetch(request)), Response::Group)
        }
    }
}

/// Appends a batch, and returns its base offset once it is committed.
async fn append(wal: &Wal, partition: &Partition, entry: Entry) -> Result<Offset, ErrorCode> {
    let reservation = wal.try_reserve(entry.memory_bytes()).ok().flatten();
    let mut reservation = reservation.ok_or(ErrorCode::KafkaStorageError)?;
    let wait = ProduceWait::new(1);
    let waiter = ProduceWaiter { wait: Arc::clone(&wait), slot: 0 };
    let appended = partition.append(entry, Acks::All, Some(waiter), &mut reservation);
    let base_offset = appended.map_err(|error| error.error_code())?.base_offset;
    drop(reservation);
    // After a timeout the outcome is `REQUEST_TIMED_OUT`.
    let _ = timeout(REQUEST_TIMEOUT, poll_fn(|context| wait.poll(context))).await;
    match wait.outcome(0) {
        ErrorCode::None => Ok(base_offset),
        code => Err(code),
    }
}

/// Runs a handler as a task of the node, so that it ends with the node's process.
fn spawn(
    running: &Running,
    handler: impl Future<Output = CallResult> + Send + 'static,
) -> PendingResponse {
    let task = running.runtime.spawn(handler);
    Box::pin(async { task.await.unwrap_or(Err(ErrorCode::NetworkException)) })
}

fn receive<T: 'static>(
    receiver: Option<Receiver<Result<T, ErrorCode>>>,
    wrap: fn(T) -> Response,
) -> PendingResponse {
    Box::pin(async move {
        let receiver = receiver.ok_or(ErrorCode::NotCoordinator)?;
        receiver.await.unwrap_or(Err(ErrorCode::NetworkException)).map(wrap)
    })
}
