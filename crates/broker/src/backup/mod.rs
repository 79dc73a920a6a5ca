//! Continuous backups: restore points of the whole cluster, and restores from them.
//!
//! This folder is the shell of the state machines in [`tidelog_remote::backup`], whose comments say
//! what is durable in each state. It gathers their facts, and performs their actions.
//!
//! * **A point.** The active controller decides when to take one (`points`), and runs the attempt
//!   (`point_attempt`). All leaders pause at their cuts (`cuts`), and upload their logs up to there
//!   (`copy_job`, `pack_writer`).
//! * **A restore.** The active controller leads it through its phases (`restore`, with the files
//!   `restore_*` and `restored_*`, and `internal_topics`). Leaders load the logs (`loader`).
//!
//! Architecture invariants:
//! * While backups are off and nothing is restored, no task of this folder runs a timer.
//! * A node remembers nothing between two points. All that the next one needs is in the store.
//! * A restore only reads its source, apart from its hold, and writes only to topics that it has
//!   created.

mod copy_job;
mod cuts;
mod errors;
mod internal_topics;
mod loader;
mod loss_reports;
mod pack_writer;
mod point_attempt;
mod points;
mod preview;
mod restore;
mod restore_holds;
mod restore_progress;
mod restored_metadata;
mod restored_offsets;
mod restored_remote_logs;
pub(crate) mod sparing;
mod verify;

use std::{
    sync::{Arc, Mutex, atomic::Ordering},
    time::{Duration, Instant},
};

use tidelog_coordinator::{GroupRequest, GroupResponse};
use tidelog_metadata::{Controller, ControllerError, ControllerResult, MetadataImage};
use tidelog_peers::{Request, Response};
use tidelog_remote::{
    backup::{pause::NodePause, restore::HeldPoint},
    point::Schedule,
};
use tidelog_types::{
    BrokerId, ErrorCode,
    backup::{PeerBackupRequest, PeerBackupResponse},
};
use tokio::time::timeout;

use self::errors::StepError;
pub(crate) use self::{
    preview::{to_reference, to_source},
    verify::to_ranges,
};
use crate::{
    common::{Rejection, rejection, service_tasks::ServiceTasks},
    config::{NodeSettings, dynamic_config},
    coordinator::runtime::command_queue::CoordinatorHandle,
    metadata::metadata_loop::{Subscriber, has_broker_settings},
    node_context::NodeContext,
    remote_store::{RemoteError, RemoteStore},
};

/// How long another node may take to respond, unless the request has a limit of its own.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time until a node notices that it has become the active controller.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A change of the metadata, or the reason why the cluster doesn't allow it.
type Plan<T> = ControllerResult<Result<T, ControllerError>>;

/// One node's part in backups and restores.
pub(crate) struct Backups {
    node: NodeContext,
    store: Arc<RemoteStore>,
    groups: CoordinatorHandle<GroupRequest, GroupResponse>,
    /// The cuts of the newest attempt to take a point, until they are copied.
    pause: Mutex<NodePause<cuts::NodeCuts>>,
    requests: points::PointRequests,
    /// The point that this node's leaders load from.
    loaded: Mutex<Option<Arc<HeldPoint>>>,
}

/// A node's effective `backup.*` settings.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BackupSettings {
    pub is_enabled: bool,
    pub interval: Duration,
    pub schedule: Schedule,
}

impl Backups {
    pub fn start(
        node: NodeContext,
        store: Arc<RemoteStore>,
        groups: CoordinatorHandle<GroupRequest, GroupResponse>,
        tasks: &mut ServiceTasks,
    ) -> Arc<Backups> {
        let backups = Arc::new(Backups {
            node,
            store,
            groups,
            pause: Mutex::new(NodePause::Idle),
            requests: points::PointRequests::default(),
            loaded: Mutex::new(None),
        });
        tasks.spawn(points::run(Arc::clone(&backups)));
        tasks.spawn(restore::run(Arc::clone(&backups)));
        tasks.spawn(loader::run(Arc::clone(&backups)));
        backups
    }

    /// Serves the request of another node, or of this one.
    pub async fn serve(
        self: &Arc<Backups>,
        request: PeerBackupRequest,
    ) -> Result<PeerBackupResponse, Rejection> {
        let done = |()| PeerBackupResponse::Done;
        match request {
            PeerBackupRequest::Pause { attempt, timeout_ms } => {
                self.pause(attempt, Duration::from_millis(timeout_ms)).await;
                Ok(PeerBackupResponse::Done)
            }
            PeerBackupRequest::Resume { attempt } => self.resume(attempt).map(done),
            PeerBackupRequest::Copy(request) => Box::pin(self.copy(request)).await,
            PeerBackupRequest::RestoreOffsets(offsets) => {
                self.store_offsets(offsets).await.map(done)
            }
            PeerBackupRequest::DescribeLoads => Ok(self.describe_loads()),
            PeerBackupRequest::CreatePoint { after } => {
                self.requests.must_check_packs.fetch_or(after.is_none(), Ordering::SeqCst);
                self.create_point(after).await
            }
            PeerBackupRequest::BeginRestore(source) => {
                self.commit_requested(move |controller| controller.begin_restore(source)).await
            }
            PeerBackupRequest::RestoreIntact { source, left_out } => {
                self.commit_requested(move |controller| controller.restore_intact(source, left_out))
                    .await
            }
            PeerBackupRequest::CancelRestore(source) => {
                self.commit_requested(move |controller| controller.cancel_restore(&source)).await
            }
        }
    }

    /// Has the active controller begin, change or cancel a restore. This node's image then shows
    /// that, unless the node lags far behind.
    pub async fn change_restore(
        self: &Arc<Backups>,
        request: PeerBackupRequest,
    ) -> Result<(), Rejection> {
        let mut changes = self.node.backups_changed.subscribe();
        let must_end = matches!(request, PeerBackupRequest::CancelRestore(_));
        self.send_to_controller(request).await?;
        if self.node.image.load().backup().restore().is_some() == must_end {
            let _ = timeout(RESPONSE_TIMEOUT / 2, changes.changed()).await;
        }
        Ok(())
    }

    /// Sends a request that may be repeated to the active controller.
    pub async fn send_to_controller(
        self: &Arc<Backups>,
        request: PeerBackupRequest,
    ) -> Result<PeerBackupResponse, Rejection> {
        let Some(cluster) = &self.node.cluster else { return self.serve(request).await };
        let deadline = Instant::now() + 2 * RESPONSE_TIMEOUT;
        to_result(cluster.peers.send_to_controller(Request::Backup(request), deadline).await)
    }

    async fn send(
        self: &Arc<Backups>,
        node: BrokerId,
        request: PeerBackupRequest,
        limit: Duration,
    ) -> Result<PeerBackupResponse, Rejection> {
        if let Some(cluster) = &self.node.cluster
            && node != self.node.me
        {
            let deadline = Instant::now() + limit;
            return to_result(cluster.peers.send(node, Request::Backup(request), deadline).await);
        }
        match timeout(limit, Box::pin(self.serve(request))).await {
            Ok(served) => served,
            Err(_) => Err(rejection(ErrorCode::RequestTimedOut)),
        }
    }

    /// Commits a plan, if this node is the active controller. The published image then has it.
    async fn commit<T: Send + 'static>(
        &self,
        plan: impl FnOnce(&Controller) -> Plan<T> + Send + 'static,
    ) -> Result<T, StepError> {
        match self.node.controller.plan(1, plan).await {
            Ok(Ok(response)) => response.map_err(StepError::Refused),
            Ok(Err(ErrorCode::NotController)) | Err(_) => Err(StepError::Outdated),
            Ok(Err(code)) => Err(StepError::MetadataUnavailable(code)),
        }
    }

    async fn commit_requested(
        &self,
        plan: impl FnOnce(&Controller) -> Plan<()> + Send + 'static,
    ) -> Result<PeerBackupResponse, Rejection> {
        match self.commit(plan).await {
            Ok(()) => Ok(PeerBackupResponse::Done),
            Err(StepError::Refused(error)) => {
                Err(Rejection::new(error.error_code(), error.to_string()))
            }
            Err(StepError::Outdated) => Err(rejection(ErrorCode::NotController)),
            Err(error) => Err(Rejection::new(ErrorCode::KafkaStorageError, error.to_string())),
        }
    }

    fn settings(&self) -> BackupSettings {
        BackupSettings::of(&self.node.settings, &self.node.image.load(), self.node.me)
    }

    fn is_active_controller(&self) -> bool {
        self.node.cluster.as_ref().is_none_or(|cluster| cluster.is_active_controller())
    }
}

impl BackupSettings {
    pub fn of(started_with: &NodeSettings, image: &MetadataImage, me: BrokerId) -> BackupSettings {
        let settings = &dynamic_config::effective(started_with, image, me).broker;
        BackupSettings {
            is_enabled: settings.backup_enable,
            interval: Duration::from_millis(settings.backup_interval_ms.unsigned_abs()),
            schedule: Schedule { retention_ms: settings.backup_retention_ms.unsigned_abs() },
        }
    }
}

/// Wakes the tasks of backups after a change of their settings or of a restore.
pub(crate) fn subscriber(node: &NodeContext) -> Subscriber {
    let changed = node.backups_changed.clone();
    Box::new(move |change| {
        let has_restore = change.delta.restore || !change.delta.restored_topics.is_empty();
        if change.is_first || has_restore || has_broker_settings(change.delta) {
            changed.send_replace(());
        }
    })
}

/// Returns the rejection for a failure of the store.
pub(crate) fn unavailable(error: &RemoteError) -> Rejection {
    Rejection::new(ErrorCode::KafkaStorageError, error.to_string())
}

fn to_result(
    response: Result<Response, tidelog_peers::RpcError>,
) -> Result<PeerBackupResponse, Rejection> {
    match response {
        Ok(Response::Backup(response)) => Ok(response),
        Ok(Response::Rejected { code, message }) => Err(Rejection { code, message }),
        Ok(_) => Err(rejection(ErrorCode::UnknownServerError)),
        Err(error) => Err(Rejection::new(ErrorCode::RequestTimedOut, error.to_string())),
    }
}
