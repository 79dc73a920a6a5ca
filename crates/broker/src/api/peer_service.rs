//! Answers other brokers: what the metadata thread plans for them, and what their clients ask.

use std::{
    future::{Future, poll_fn},
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, OnceLock, Weak},
    task::Poll,
};

use bytes::Bytes;
use tidelog_metadata::{RegisterBrokerRequest, decode_registration};
use tidelog_net::service::{CloseReason, Handled, PendingReply, Reply};
use tidelog_peers::{Answer, Introduction, OffsetsQuery, PeerService, Request};
use tidelog_protocol::Outgoing;
use tidelog_types::ErrorCode;
use tokio::{sync::oneshot, time::timeout_at};

use super::{broker::Broker, dispatch, forwarding::is_for_next_controller};
use crate::{
    coordinator::group::log_offsets::look_up,
    lifecycle::{BrokerRequest, Cluster, Registering},
    metadata::controller_handle::FailureSlot,
    replication::{Replication, Surroundings},
};

/// This broker as others see it.
#[derive(Clone)]
pub(crate) struct ClusterService {
    cluster: Arc<Cluster>,
    /// Carries records between this broker and the others; set while the broker starts.
    replication: Arc<OnceLock<Arc<Replication>>>,
    /// Set once the broker serves.
    broker: Arc<OnceLock<Weak<Broker>>>,
}

impl ClusterService {
    /// Starts to serve other nodes, and to register this broker with the controller.
    pub fn join(cluster: &Arc<Cluster>, registering: Registering) -> ClusterService {
        let (replication, broker) = (Arc::default(), Arc::default());
        let service = ClusterService { cluster: Arc::clone(cluster), replication, broker };
        cluster.join(registering, Arc::new(service.clone()));
        service
    }

    /// Begins to copy what this broker follows, and to answer its followers.
    pub fn replicate(&self, around: Surroundings) {
        let replication = Replication::start(around, &self.cluster.runtime);
        assert!(self.replication.set(replication).is_ok(), "a broker starts once");
    }

    /// From now on requests of clients may come from other brokers.
    pub fn serve(&self, broker: &Arc<Broker>) {
        let first = self.broker.set(Arc::downgrade(broker));
        assert!(first.is_ok(), "a cluster has one broker here");
    }

    /// `None` until [`ClusterService::replicate`] is called.
    pub fn replication(&self) -> Option<&Arc<Replication>> {
        self.replication.get()
    }

    /// `None` while the broker starts or stops.
    fn broker(&self) -> Option<Arc<Broker>> {
        self.broker.get()?.upgrade()
    }
}

impl PeerService for ClusterService {
    fn answer(
        &self,
        from: &Introduction,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Answer> + Send>> {
        let (service, from) = (self.clone(), from.clone());
        Box::pin(async move { answer(&service, &from, request).await })
    }
}

async fn answer(service: &ClusterService, from: &Introduction, request: Request) -> Answer {
    let cluster = &service.cluster;
    cluster.touch.hear(from.node_id, &request);
    let followers = service.replication().map(|replication| &replication.followers);
    match (request, followers) {
        (Request::Fetch(_) | Request::Held { .. }, None) => {
            refused(ErrorCode::NotLeaderOrFollower, "the broker is about to start".to_owned())
        }
        (Request::Fetch(request), Some(followers)) => followers.fetch(from.node_id, request).await,
        (Request::Held { broker_epoch, held }, Some(followers)) => {
            followers.held(from.node_id, broker_epoch, &held)
        }
        (Request::Time, _) => Answer::Time { wall_ms: cluster.clock.machine_wall_ms() },
        (Request::LogOffsets(queries), _) => log_offsets(service, queries).await,
        (Request::DescribeLogs { metadata_index, partitions }, _) => {
            let Some(replication) = service.replication() else {
                let message = "the broker has not opened its logs yet".to_owned();
                return refused(ErrorCode::NotLeaderOrFollower, message);
            };
            replication.describe_logs(metadata_index, &partitions).await
        }
        _ if !cluster.leads() => cluster.not_leader(),
        (Request::Forward { frame, listener, client }, _) => {
            // Whoever answers here carries Raft's messages too.
            let handling = handle(service.clone(), frame, listener, client);
            let handled = cluster.runtime.spawn(handling).await;
            handled.unwrap_or_else(|_| cluster.not_leader()) // the node stops
        }
        (request, _) => plan(cluster, from, request).await,
    }
}

/// Runs on the clients' runtime, since this one carries Raft's messages.
async fn log_offsets(service: &ClusterService, queries: Vec<OffsetsQuery>) -> Answer {
    let unavailable =
        || refused(ErrorCode::NotLeaderOrFollower, "the broker starts or stops".into());
    let Some(broker) = service.broker() else { return unavailable() };
    let replicas = Arc::clone(&broker.replicas);
    let offsets = service.cluster.runtime.spawn(async move { look_up(&replicas, &queries).await });
    offsets.await.map_or_else(|_| unavailable(), Answer::LogOffsets)
}

/// Has the metadata thread answer a broker.
async fn plan(cluster: &Cluster, from: &Introduction, request: Request) -> Answer {
    let (reply, answered) = oneshot::channel();
    let request = match request {
        Request::Register(bytes) => match read_registration(&bytes, from) {
            Ok(registration) => BrokerRequest::Register { registration, reply },
            Err(why) => return refused(ErrorCode::InvalidRequest, why),
        },
        Request::Heartbeat(heartbeat) => BrokerRequest::Heartbeat(heartbeat, reply),
        Request::ProducerIds { broker_id, broker_epoch } => {
            BrokerRequest::ProducerIds { broker_id, broker_epoch, reply }
        }
        Request::AlterIsr { broker_id, broker_epoch, wishes, silent } => {
            BrokerRequest::AlterIsr { broker_id, broker_epoch, wishes, silent, reply }
        }
        Request::ReportLogConflicts { broker_id, broker_epoch, conflicts } => {
            BrokerRequest::ReportLogConflicts { broker_id, broker_epoch, conflicts, reply }
        }
        Request::Fetch(_)
        | Request::Held { .. }
        | Request::Forward { .. }
        | Request::Time
        | Request::LogOffsets(_)
        | Request::DescribeLogs { .. } => {
            unreachable!("the metadata thread isn't asked")
        }
    };
    if !cluster.try_tell(request) {
        let text = "too many requests wait for the metadata leader; ask again".to_owned();
        return refused(ErrorCode::RequestTimedOut, text);
    }
    // Whoever was not answered asked a leader that is none any more.
    answered.await.unwrap_or_else(|_| cluster.not_leader())
}

fn read_registration(
    bytes: &Bytes,
    from: &Introduction,
) -> Result<Box<RegisterBrokerRequest>, String> {
    let registration = decode_registration(bytes).map_err(|error| error.to_string())?;
    match (registration.broker_id, registration.raft_id) == (from.node_id, from.raft_id) {
        true => Ok(Box::new(registration)),
        false => Err("a node registers itself and nobody else".to_owned()),
    }
}

/// Handles the request of another broker's client as if it had come here.
async fn handle(
    service: ClusterService,
    frame: Bytes,
    listener: String,
    client: SocketAddr,
) -> Answer {
    let cluster = &service.cluster;
    let Some(broker) = service.broker() else {
        return cluster.not_leader(); // it is about to serve
    };
    let Some(_in_flight) = cluster.forwarded.admit() else {
        return cluster.not_leader(); // it is about to hand over
    };
    let failure_slot = FailureSlot::default();
    let handled =
        dispatch::handle_forwarded(&broker, frame.clone(), &listener, client, &failure_slot);
    let handled = match handled {
        Ok(handled) => handled,
        Err(error) => return refused(ErrorCode::InvalidRequest, error.to_string()),
    };
    match complete(handled).await {
        _ if is_for_next_controller(&frame, &failure_slot) => cluster.not_leader(),
        Ok(outgoing) => {
            let index = broker.image.load().index();
            Answer::Forwarded { frame: outgoing.for_other_node(), index }
        }
        Err(reason) => refused(ErrorCode::InvalidRequest, reason.to_string()),
    }
}

pub(crate) async fn complete(mut handled: Handled) -> Result<Outgoing, CloseReason> {
    loop {
        match handled {
            Handled::Reply(Reply::Ready(outgoing)) => return Ok(outgoing),
            Handled::Reply(Reply::Pending(pending)) => return await_reply(pending).await,
            Handled::Wait(later) => handled = later.await,
            Handled::Close(reason) => return Err(reason),
            Handled::NoReply => return Err(CloseReason::Internal),
        }
    }
}

async fn await_reply(mut pending: Box<dyn PendingReply>) -> Result<Outgoing, CloseReason> {
    if let Some(deadline) = pending.deadline() {
        let reply = poll_fn(|context| pending.poll_reply(context));
        if let Ok(reply) = timeout_at(deadline.into(), reply).await {
            return reply;
        }
        if let Poll::Ready(reply) = pending.expire() {
            return reply;
        }
    }
    poll_fn(|context| pending.poll_reply(context)).await
}

fn refused(code: ErrorCode, message: String) -> Answer {
    Answer::Refused { code, message }
}
