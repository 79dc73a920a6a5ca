//! Handles requests from other brokers: controller requests, replica fetches, requests about
//! transactions, and forwarded client requests.

use std::{
    future::{Future, poll_fn},
    pin::Pin,
    sync::{Arc, OnceLock, Weak},
    task::Poll,
};

use bytes::Bytes;
use tidelog_metadata::{RegisterBrokerRequest, decode_registration};
use tidelog_net::request_handler_trait::{CloseReason, Handled, PendingReply, Reply};
use tidelog_peers::{ClientRequest, NodeInfo, OffsetsQuery, PeerService, Request, Response};
use tidelog_protocol::Outgoing;
use tidelog_types::{
    ErrorCode, Identity, LeaderEpoch, Principal, TopicIdPartition, backup::PeerBackupRequest,
    mirror::PeerMirrorRequest, retention_hold::HoldReport,
};
use tokio::{sync::oneshot, time::timeout_at};

use super::{
    broker::Broker,
    dispatch,
    operator::{console_relay, deletion_recorder::DeletionRecorder, loss_recorder::LossRecorder},
    routing::forwarding::is_for_next_controller,
};
use crate::{
    backup::Backups,
    common::{Rejection, spawn_blocking::spawn_blocking},
    coordinator::group::{lag_offset_lookup::look_up, unread::histories},
    lifecycle::{BrokerRequest, Cluster, LifecycleManager},
    metadata::controller_handle::FailureSlot,
    mirror::Mirrors,
    replication::{Replication, ReplicationContext},
    share::ShareGroups,
    transactions::Transactions,
};

/// The service that handles requests from other nodes.
#[derive(Clone)]
pub(crate) struct ClusterService {
    cluster: Arc<Cluster>,
    /// Replicates records between this broker and the others. Set during startup.
    replication: Arc<OnceLock<Arc<Replication>>>,
    /// Set once the coordinators run.
    services: Arc<OnceLock<PeerServices>>,
    /// Set once the broker serves requests.
    broker: Arc<OnceLock<Weak<Broker>>>,
}

/// The services that other nodes send requests to.
pub(crate) struct PeerServices {
    pub transactions: Weak<Transactions>,
    pub shares: Weak<ShareGroups>,
    /// Empty on a node without a remote store.
    pub backups: Weak<Backups>,
    pub mirrors: Weak<Mirrors>,
    pub losses: Weak<LossRecorder>,
    pub deletions: Weak<DeletionRecorder>,
}

impl ClusterService {
    /// Starts to serve other nodes, and to register this broker with the controller.
    pub fn join(cluster: &Arc<Cluster>, registering: LifecycleManager) -> ClusterService {
        let service = ClusterService {
            cluster: Arc::clone(cluster),
            replication: Arc::default(),
            services: Arc::default(),
            broker: Arc::default(),
        };
        cluster.join(registering, Arc::new(service.clone()));
        service
    }

    /// Starts fetching from leaders and serving followers.
    pub fn replicate(&self, context: ReplicationContext) {
        let replication = Replication::start(context, &self.cluster.runtime);
        assert!(self.replication.set(replication).is_ok(), "the broker was started twice");
    }

    /// Starts accepting requests about transactions, share groups, backups and mirrors.
    pub fn accept_requests(&self, services: PeerServices) {
        assert!(self.services.set(services).is_ok(), "the broker was started twice");
    }

    /// Starts accepting client requests that other brokers forward.
    pub fn serve(&self, broker: &Arc<Broker>) {
        let first = self.broker.set(Arc::downgrade(broker));
        assert!(first.is_ok(), "the broker was started twice");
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
    fn handle(
        &self,
        from: &NodeInfo,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Response> + Send>> {
        let (service, from) = (self.clone(), from.clone());
        Box::pin(async move { handle_peer_request(&service, &from, request).await })
    }
}

async fn handle_peer_request(
    service: &ClusterService,
    from: &NodeInfo,
    request: Request,
) -> Response {
    let cluster = &service.cluster;
    cluster.lease.on_peer_request(from.node_id, &request);
    let followers = service.replication().map(|replication| &replication.followers);
    match (request, followers) {
        (Request::Fetch(_) | Request::DurableOffsets { .. }, None) => {
            rejection(ErrorCode::NotLeaderOrFollower, "the broker is about to start".to_owned())
        }
        (Request::Fetch(request), Some(followers)) => followers.fetch(from.node_id, request).await,
        (Request::DurableOffsets { broker_epoch, partitions, number }, Some(followers)) => {
            followers.on_report(from.node_id, broker_epoch, number, &partitions)
        }
        (Request::Repair(request), _) => match service.replication() {
            Some(replication) => replication.serve_repair(request).await,
            None => rejection(ErrorCode::NotLeaderOrFollower, "the broker is starting".to_owned()),
        },
        (Request::Time, _) => Response::Time { wall_ms: cluster.clock.machine_wall_ms() },
        (Request::LogOffsets(queries), _) => log_offsets(service, queries).await,
        (Request::ReportHolds(reports), _) => report_holds(service, reports).await,
        (Request::ReadHistories(ids), _) => match service.replication() {
            Some(it) => Response::ReadHistories(histories::look_up(it.replicas(), &ids)),
            None => rejection(ErrorCode::NotLeaderOrFollower, "the broker is starting".to_owned()),
        },
        (Request::ReadProgress { group_id, id }, _) => read_progress(service, group_id, id).await,
        (Request::DiskUsage, _) => disk_usage(service).await,
        (Request::FinishWrites { epochs, is_disk_slow, .. }, _) => {
            finish_writes(service, epochs, is_disk_slow).await
        }
        (Request::DescribeLogs { metadata_index, partitions }, _) => {
            let Some(replication) = service.replication() else {
                let message = "the broker has not opened its logs yet".to_owned();
                return rejection(ErrorCode::NotLeaderOrFollower, message);
            };
            replication.describe_logs(metadata_index, &partitions).await
        }
        (
            request @ (Request::WriteMarkers(_)
            | Request::Verify(_)
            | Request::FindTransactions { .. }),
            _,
        ) => serve_transactions(service, request).await,
        (request @ (Request::ShareState(_) | Request::AppendDeadLetters { .. }), _) => {
            let response = serve_shares(service, request).await;
            response.unwrap_or_else(|code| rejection(code, code.text().to_owned()))
        }
        (Request::Console { identity, request }, _) => {
            serve_console(service, identity, request).await
        }
        (Request::Backup(request), _) => serve_backups(service, request).await,
        (Request::Mirror(request), _) => serve_mirrors(service, request).await,
        (request @ Request::ChangeLosses(_), _) if !cluster.is_active_controller() => {
            let _ = serve_losses(service, request).await; // this only queues some of them
            cluster.not_leader()
        }
        _ if !cluster.is_active_controller() => cluster.not_leader(),
        (
            request @ (Request::ChangeLosses(_)
            | Request::AcknowledgeLosses(_)
            | Request::RaiseIdBound { .. }),
            _,
        ) => serve_losses(service, request).await,
        (Request::MetadataIndex, _) => Response::MetadataIndex(*cluster.applied.borrow()),
        (Request::Forward(request), _) => {
            serve_forwarded(service, Identity::without_groups(Principal::anonymous()), request)
                .await
        }
        (Request::ForwardAs { identity, request }, _) => {
            serve_forwarded(service, identity, request).await
        }
        (request, _) => send_to_metadata_thread(cluster, from, request).await,
    }
}

/// Looks up log offsets on the client runtime, because the peer runtime carries Raft messages.
async fn log_offsets(service: &ClusterService, queries: Vec<OffsetsQuery>) -> Response {
    let unavailable =
        || rejection(ErrorCode::NotLeaderOrFollower, "the node is starting or stopping".into());
    let Some(replication) = service.replication() else { return unavailable() };
    let replicas = Arc::clone(replication.replicas());
    let offsets = service.cluster.runtime.spawn(async move { look_up(&replicas, &queries).await });
    offsets.await.map_or_else(|_| unavailable(), Response::LogOffsets)
}

/// Applies the reports, also on the client runtime.
async fn report_holds(service: &ClusterService, reports: Vec<HoldReport>) -> Response {
    if let Some(replicas) = service.replication().map(|it| Arc::clone(it.replicas())) {
        let apply = async move { replicas.apply_hold_reports(&reports) };
        if service.cluster.runtime.spawn(apply).await.is_err() {
            return rejection(ErrorCode::NotLeaderOrFollower, "the node is stopping".into());
        }
    }
    Response::HoldsReported
}

async fn read_progress(
    service: &ClusterService,
    group_id: String,
    id: TopicIdPartition,
) -> Response {
    let progress = match service.services.get().and_then(|it| it.deletions.upgrade()) {
        Some(deletions) => deletions.local_progress(&group_id, id).await,
        None => Err(ErrorCode::CoordinatorNotAvailable),
    };
    progress.map_or_else(|code| rejection(code, code.text().to_owned()), Response::Progress)
}

/// Measures the disk usage on a blocking thread of the client runtime.
async fn disk_usage(service: &ClusterService) -> Response {
    let unavailable =
        || rejection(ErrorCode::NotLeaderOrFollower, "the node is starting or stopping".into());
    let Some(replication) = service.replication().cloned() else { return unavailable() };
    let measuring = {
        let _runtime = service.cluster.runtime.enter();
        spawn_blocking(move || replication.disk_usage())
    };
    measuring.await.unwrap_or_else(|_| unavailable())
}

/// Finishes the writes of these leader epochs, also on the client runtime. It rejects no successor,
/// because every replica that can be elected has all acknowledged records.
async fn finish_writes(
    service: &ClusterService,
    epochs: Vec<(TopicIdPartition, LeaderEpoch)>,
    is_disk_slow: bool,
) -> Response {
    let Some(replicas) = service.replication().map(|it| Arc::clone(it.replicas())) else {
        return Response::WritesFinished; // the broker serves no clients yet
    };
    let finished = async move { replicas.finish_writes(&epochs, is_disk_slow).await };
    match service.cluster.runtime.spawn(finished).await {
        Ok(true) => Response::WritesFinished,
        Ok(false) | Err(_) => {
            rejection(ErrorCode::RequestTimedOut, "writes still wait for a replica".to_owned())
        }
    }
}

/// Serves a request about transactions, also on the client runtime.
async fn serve_transactions(service: &ClusterService, request: Request) -> Response {
    let unavailable =
        || rejection(ErrorCode::CoordinatorNotAvailable, "the node is starting or stopping".into());
    let Some(transactions) = service.services.get().and_then(|it| it.transactions.upgrade()) else {
        return unavailable();
    };
    let response = service.cluster.runtime.spawn(async move { transactions.serve(request).await });
    response.await.unwrap_or_else(|_| unavailable())
}

/// Serves a request about share groups, also on the client runtime.
async fn serve_shares(service: &ClusterService, request: Request) -> Result<Response, ErrorCode> {
    let unavailable = ErrorCode::CoordinatorNotAvailable;
    let shares = service.services.get().and_then(|it| it.shares.upgrade()).ok_or(unavailable)?;
    let response = service.cluster.runtime.spawn(async move { shares.serve_broker(request).await });
    response.await.unwrap_or(Err(unavailable))
}

/// Serves a request about backups, also on the client runtime.
async fn serve_backups(service: &ClusterService, request: PeerBackupRequest) -> Response {
    let cluster = &service.cluster;
    let is_for_controller = matches!(
        request,
        PeerBackupRequest::CreatePoint { .. }
            | PeerBackupRequest::BeginRestore(_)
            | PeerBackupRequest::RestoreIntact { .. }
            | PeerBackupRequest::CancelRestore(_)
    );
    if is_for_controller && !cluster.is_active_controller() {
        return cluster.not_leader();
    }
    let Some(backups) = service.services.get().and_then(|it| it.backups.upgrade()) else {
        let text = "a node is starting, or has no remote.storage.url".to_owned();
        return rejection(ErrorCode::KafkaStorageError, text);
    };
    match cluster.runtime.spawn(async move { backups.serve(request).await }).await {
        Ok(Ok(response)) => Response::Backup(response),
        Ok(Err(Rejection { code: ErrorCode::NotController, .. })) | Err(_) => cluster.not_leader(),
        Ok(Err(Rejection { code, message })) => rejection(code, message),
    }
}

/// Serves a request about mirrors, also on the client runtime.
async fn serve_mirrors(service: &ClusterService, request: PeerMirrorRequest) -> Response {
    let cluster = &service.cluster;
    let is_for_controller =
        matches!(request, PeerMirrorRequest::Operator(_) | PeerMirrorRequest::Report(_));
    if is_for_controller && !cluster.is_active_controller() {
        return cluster.not_leader();
    }
    let Some(mirrors) = service.services.get().and_then(|it| it.mirrors.upgrade()) else {
        return rejection(ErrorCode::RequestTimedOut, "a node is still starting".to_owned());
    };
    match cluster.runtime.spawn(async move { mirrors.serve(request).await }).await {
        Ok(Ok(response)) => Response::Mirror(response),
        Ok(Err(Rejection { code: ErrorCode::NotController, .. })) | Err(_) => cluster.not_leader(),
        Ok(Err(Rejection { code, message })) => rejection(code, message),
    }
}

async fn serve_losses(service: &ClusterService, request: Request) -> Response {
    let Some(losses) = service.services.get().and_then(|it| it.losses.upgrade()) else {
        return service.cluster.not_leader(); // the broker is still starting
    };
    losses.serve(request).await.unwrap_or_else(|it| rejection(it.code, it.message))
}

/// Serves a request of another node's console, also on the client runtime.
async fn serve_console(
    service: &ClusterService,
    identity: Identity,
    request: ClientRequest,
) -> Response {
    let failed = |why: &str| rejection(ErrorCode::UnknownServerError, why.to_owned());
    let Some(broker) = service.broker() else { return failed("the node is starting or stopping") };
    match service.cluster.runtime.spawn(console_relay::execute(broker, identity, request)).await {
        Ok(Ok(frame)) => Response::Forwarded { frame, index: 0 },
        Ok(Err(error)) => failed(&error.to_string()),
        Err(_) => failed("the node is stopping"),
    }
}

/// Serves a forwarded client request, also on the client runtime.
async fn serve_forwarded(
    service: &ClusterService,
    identity: Identity,
    request: ClientRequest,
) -> Response {
    let cluster = &service.cluster;
    let handled = cluster.runtime.spawn(handle_forwarded(service.clone(), identity, request));
    handled.await.unwrap_or_else(|_| cluster.not_leader()) // the node is stopping
}

/// Passes a broker's request to the metadata thread and waits for the response.
async fn send_to_metadata_thread(cluster: &Cluster, from: &NodeInfo, request: Request) -> Response {
    let (reply, response) = oneshot::channel();
    let request = match request {
        Request::Register(bytes) => match read_registration(&bytes, from) {
            Ok(registration) => BrokerRequest::Register { registration, reply },
            Err(why) => return rejection(ErrorCode::InvalidRequest, why),
        },
        Request::Heartbeat(heartbeat) => BrokerRequest::Heartbeat(heartbeat, reply),
        Request::ProducerIds { broker_id, broker_epoch } => {
            BrokerRequest::ProducerIds { broker_id, broker_epoch, reply }
        }
        Request::AlterIsr { broker_id, broker_epoch, proposals, silent } => {
            BrokerRequest::AlterIsr { broker_id, broker_epoch, proposals, silent, reply }
        }
        Request::ReportLogConflicts { broker_id, broker_epoch, conflicts } => {
            BrokerRequest::ReportLogConflicts { broker_id, broker_epoch, conflicts, reply }
        }
        Request::CommitRemoteLogs(changes) => {
            BrokerRequest::CommitRemoteLogs { leader: from.node_id, changes, reply }
        }
        Request::Fetch(_)
        | Request::DurableOffsets { .. }
        | Request::Forward(_)
        | Request::ForwardAs { .. }
        | Request::Console { .. }
        | Request::Time
        | Request::MetadataIndex
        | Request::LogOffsets(_)
        | Request::ReadHistories(_)
        | Request::DescribeLogs { .. }
        | Request::DiskUsage
        | Request::ReportHolds(_)
        | Request::ReadProgress { .. }
        | Request::FinishWrites { .. }
        | Request::Repair(_)
        | Request::ShareState(_)
        | Request::AppendDeadLetters { .. }
        | Request::WriteMarkers(_)
        | Request::Backup(_)
        | Request::Mirror(_)
        | Request::ChangeLosses(_)
        | Request::AcknowledgeLosses(_)
        | Request::RaiseIdBound { .. }
        | Request::Verify(_)
        | Request::FindTransactions { .. } => {
            unreachable!("a non-controller request was routed to the controller")
        }
    };
    if !cluster.try_send(request) {
        let text = "the active controller's request queue is full; retry".to_owned();
        return rejection(ErrorCode::RequestTimedOut, text);
    }
    // The reply channel is dropped when this node stops being the active controller.
    response.await.unwrap_or_else(|_| cluster.not_leader())
}

fn read_registration(bytes: &Bytes, from: &NodeInfo) -> Result<Box<RegisterBrokerRequest>, String> {
    let registration = decode_registration(bytes).map_err(|error| error.to_string())?;
    match (registration.broker_id, registration.raft_id) == (from.node_id, from.raft_id) {
        true => Ok(Box::new(registration)),
        false => Err("a node may register only its own node id".to_owned()),
    }
}

/// Handles a forwarded client request as if the client had sent it to this broker.
async fn handle_forwarded(
    service: ClusterService,
    identity: Identity,
    request: ClientRequest,
) -> Response {
    let cluster = &service.cluster;
    let Some(broker) = service.broker() else {
        return cluster.not_leader(); // the broker is still starting
    };
    let Some(_in_flight) = cluster.forwarded.admit() else {
        return cluster.not_leader(); // this controller is about to resign
    };
    let failure_slot = FailureSlot::default();
    let handled = dispatch::handle_forwarded(&broker, identity, &request, &failure_slot);
    let handled = match handled {
        Ok(handled) => handled,
        Err(error) => return rejection(ErrorCode::InvalidRequest, error.to_string()),
    };
    match complete(handled).await {
        _ if is_for_next_controller(&request.frame, &failure_slot) => cluster.not_leader(),
        Ok(outgoing) => {
            let index = broker.image.load().index();
            Response::Forwarded { frame: outgoing.to_forwarded(), index }
        }
        Err(reason) => rejection(ErrorCode::InvalidRequest, reason.to_string()),
    }
}

pub(crate) async fn complete(mut handled: Handled) -> Result<Outgoing, CloseReason> {
    loop {
        match handled {
            Handled::Reply(Reply::Ready(outgoing)) => return Ok(outgoing),
            Handled::Reply(Reply::Pending(pending)) => return await_reply(pending).await,
            Handled::Wait(later) => handled = later.await,
            Handled::Close(reason) | Handled::ReplyAndClose(_, reason) => return Err(reason),
            Handled::NoReply => return Err(CloseReason::Internal),
        }
    }
}

async fn await_reply(mut pending: Box<dyn PendingReply>) -> Result<Outgoing, CloseReason> {
    let mut expired = None;
    while let Some(deadline) = pending.deadline().filter(|due| expired.replace(*due) != Some(*due))
    {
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

fn rejection(code: ErrorCode, message: String) -> Response {
    Response::Rejected { code, message }
}
