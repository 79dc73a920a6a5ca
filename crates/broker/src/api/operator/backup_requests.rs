//! Serves `tidelog backup` and `tidelog topic restore`.

use std::sync::Arc;

use futures_util::future::try_join_all;
use kafka_protocol::messages::DescribeClusterResponse;
use tidelog_metadata::StoreState;
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::extensions::backup::{
    BackupReport, BackupRequest, PointReport, PrefixReport, PrefixRole, to_tagged_fields,
};
use tidelog_remote::keys;
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
    backup::{DamagedRange, PeerBackupRequest, PeerBackupResponse, PointName, RestoreSource},
};
use tracing::info;

use crate::{
    api::{
        broker::Broker,
        pending_reply::respond_with,
        request_context::{RequestContext, message},
    },
    backup::{Backups, to_ranges, to_source, unavailable},
    common::{Rejection, rejection},
    remote_store::{RemoteError, RemoteStore},
};

/// How many prefixes are listed at once.
const PREFIXES_IN_FLIGHT: usize = 4;

/// Responds to a DescribeCluster request that carries a [`BackupRequest`].
pub(crate) fn respond(
    broker: Arc<Broker>,
    context: RequestContext,
    request: BackupRequest,
) -> Handled {
    respond_with(async move {
        let mut response = DescribeClusterResponse::default();
        match Box::pin(execute(&broker, &context, request)).await {
            Ok(report) => response.unknown_tagged_fields = to_tagged_fields(&report),
            Err(Rejection { code, message: text }) => {
                response.error_code = context.error(&broker.metrics, code);
                response.error_message = Some(message(text));
            }
        }
        context.encode(&broker.metrics, &response)
    })
}

async fn execute(
    broker: &Broker,
    context: &RequestContext,
    request: BackupRequest,
) -> Result<BackupReport, Rejection> {
    if !broker.authorize(context, AclOperation::Alter, Resource::CLUSTER) {
        return Err(rejection(ErrorCode::ClusterAuthorizationFailed));
    }
    let Some((store, backups)) = broker.remote.as_ref().zip(broker.backups.as_ref()) else {
        let text = "this node has no remote store; set remote.storage.url on every node";
        return Err(Rejection::invalid(text));
    };
    let (state, mut report) =
        (broker.image.load().remote().store().cloned(), BackupReport::default());
    match request {
        BackupRequest::List => {
            report.prefixes = list(store, state.as_ref()).await.map_err(|it| unavailable(&it))?;
        }
        BackupRequest::Check => {
            // A task of its own deletes the check's objects even if the client leaves.
            let store = Arc::clone(store);
            let checked = tokio::spawn(async move { store.check().await }).await;
            checked
                .unwrap_or_else(|_| Err(RemoteError::stopping()))
                .map_err(|it| unavailable(&it))?;
        }
        BackupRequest::Release { holder } => {
            let (key, store) = (find_hold(broker, store, &holder).await?, Arc::clone(store));
            audited(broker, context, format!("release the hold of {holder}"), async move {
                store.release(&key).await.map_err(|error| unavailable(&error))?;
                info!(
                    holder,
                    "released another cluster's hold, which stopped deletions in the remote store"
                );
                Ok(())
            })
            .await?;
        }
        BackupRequest::Create { after } => return create(broker, backups, after).await,
        BackupRequest::Preview(query) => report.point = Some(backups.preview(query).await?),
        BackupRequest::Verify { point, cursor } => {
            report.verified = Some(backups.verify(&to_source(point)?, cursor).await?);
        }
        BackupRequest::Restore(point) => {
            restore(broker, context, backups, to_source(point)?, Vec::new()).await?;
        }
        BackupRequest::RestoreIntact { point, left_out } => {
            restore(broker, context, backups, to_source(point)?, to_ranges(&left_out)?).await?;
        }
        BackupRequest::Cancel(point) => {
            let (source, backups) = (to_source(point)?, Arc::clone(backups));
            let change = format!("cancel the restore of {}", describe_source(&source));
            let request = PeerBackupRequest::CancelRestore(source);
            audited(broker, context, change, async move { backups.change_restore(request).await })
                .await?;
        }
        BackupRequest::Progress => report.progress = backups.progress().await,
    }
    Ok(report)
}

async fn create(
    broker: &Broker,
    backups: &Arc<Backups>,
    after: Option<u64>,
) -> Result<BackupReport, Rejection> {
    let response = backups.send_to_controller(PeerBackupRequest::CreatePoint { after }).await?;
    let PeerBackupResponse::PointCreated { after, point } = response else {
        return Err(Rejection::new(
            ErrorCode::UnknownServerError,
            "the controller has taken no restore point (backup); see its log, and try again"
                .to_owned(),
        ));
    };
    let mut report = BackupReport { after: Some(after), ..BackupReport::default() };
    let prefix = broker.image.load().remote().store().map(|state| state.prefix.clone());
    if let Some((prefix, point)) = prefix.zip(point) {
        report.point = Some(backups.describe(&RestoreSource { prefix, point, topic: None }).await?);
    }
    Ok(report)
}

async fn restore(
    broker: &Broker,
    context: &RequestContext,
    backups: &Arc<Backups>,
    source: RestoreSource,
    left_out: Vec<DamagedRange>,
) -> Result<(), Rejection> {
    if let Some(obstacle) = backups.describe(&source).await?.obstacle {
        return Err(Rejection::invalid(obstacle));
    }
    let change = format!("restore {}", describe_source(&source));
    let (change, request) = match left_out.is_empty() {
        true => (change, PeerBackupRequest::BeginRestore(source)),
        false => {
            let request = PeerBackupRequest::RestoreIntact { source, left_out };
            (format!("{change} without its damaged records"), request)
        }
    };
    let backups = Arc::clone(backups);
    audited(broker, context, change, async move { backups.change_restore(request).await }).await
}

fn describe_source(source: &RestoreSource) -> String {
    let what =
        source.topic.as_ref().map_or("the cluster".to_owned(), |it| format!("topic {}", it.1));
    format!("{what} from {}", keys::restore_point(&source.prefix, source.point))
}

/// Makes a change in a task of its own, so that the audit log has it even if the client leaves.
async fn audited(
    broker: &Broker,
    context: &RequestContext,
    description: String,
    change: impl Future<Output = Result<(), Rejection>> + Send + 'static,
) -> Result<(), Rejection> {
    let audit = Arc::clone(&broker.audit);
    let identity = context.identity();
    let address = context.client_address().ip();
    let task = tokio::spawn(async move {
        let result = change.await;
        let code = match &result {
            Ok(()) => Some(ErrorCode::None),
            // The change may still take effect.
            Err(Rejection { code: ErrorCode::KafkaStorageError, .. }) => None,
            Err(rejected) => Some(rejected.code),
        };
        audit.change(&identity, address, "DescribeCluster", &description, code);
        result
    });
    task.await.unwrap_or_else(|_| Err(unavailable(&RemoteError::stopping())))
}

/// Returns the key of a hold on this cluster's prefix. Only a listed name becomes part of a key.
async fn find_hold(
    broker: &Broker,
    store: &RemoteStore,
    holder: &str,
) -> Result<String, Rejection> {
    let image = broker.image.load_full();
    let missing = || {
        Rejection::new(
            ErrorCode::ResourceNotFound,
            "this cluster's prefix in the remote store has no such hold (a marker that blocks \
             deletions); see `tidelog backup list`"
                .to_owned(),
        )
    };
    let prefix = &image.remote().store().ok_or_else(missing)?.prefix;
    let listed = store.holds(prefix).await.map_err(|error| unavailable(&error))?.active();
    let key = keys::hold(prefix, listed.iter().find(|it| *it == holder).ok_or_else(missing)?);
    let own = image.backup().restore().zip(image.cluster().cluster_id());
    if own.is_some_and(|(restore, id)| {
        key.starts_with(&keys::restore_hold(&restore.source.prefix, id))
    }) {
        let text = "this cluster's own restore needs the hold, which blocks the deletion of the \
            backup being restored; `tidelog backup cancel` ends the restore";
        return Err(Rejection::invalid(text));
    }
    Ok(key)
}

async fn list(
    store: &RemoteStore,
    state: Option<&StoreState>,
) -> Result<Vec<PrefixReport>, RemoteError> {
    let mut names = store.list("").await?.folders;
    names.retain(|name| keys::is_prefix(name));
    names.sort_unstable();
    let mut prefixes = Vec::new();
    for group in names.chunks(PREFIXES_IN_FLIGHT) {
        prefixes.extend(try_join_all(group.iter().map(|it| describe(store, state, it))).await?);
    }
    Ok(prefixes)
}

async fn describe(
    store: &RemoteStore,
    state: Option<&StoreState>,
    prefix: &String,
) -> Result<PrefixReport, RemoteError> {
    let role = match state {
        Some(state) if state.prefix == *prefix => PrefixRole::Own,
        Some(state) if state.sources.contains(prefix) => PrefixRole::Source,
        _ => PrefixRole::Other,
    };
    let report = |name: PointName| PointReport {
        name: name.to_string(),
        time_ms: name.time_ms,
        complete: name.is_complete,
    };
    let points = store.restore_points(prefix).await?.into_iter().map(report).collect();
    let holds = store.holds(prefix).await?.active();
    Ok(PrefixReport { prefix: prefix.clone(), role, points, holds })
}
