//! Serves `tidelog backup`: lists the contents of the remote store, and releases holds.

use std::sync::Arc;

use futures_util::future::try_join_all;
use kafka_protocol::messages::DescribeClusterResponse;
use tidelog_metadata::StoreState;
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::backup_tagged_field::{
    BackupReport, BackupRequest, PointReport, PrefixReport, PrefixRole, to_tagged_fields,
};
use tidelog_remote::keys;
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
    remote_log::RemoteLog,
};
use tracing::info;

use super::{
    broker::Broker,
    pending_reply::respond_with,
    request_context::{RequestContext, message},
};
use crate::{
    remote_store::{RemoteError, RemoteStore},
    tiering::read_point,
};

/// How many prefixes are read at once. Each has one point in memory.
const PREFIXES_IN_FLIGHT: usize = 4;

/// The error code and message of a failed request.
type Rejection = (ErrorCode, String);

/// Responds to a DescribeCluster request that carries a [`BackupRequest`].
pub(super) fn respond(
    broker: Arc<Broker>,
    context: RequestContext,
    request: BackupRequest,
) -> Handled {
    respond_with(async move {
        let mut response = DescribeClusterResponse::default();
        match execute(&broker, &context, request).await {
            Ok(report) => response.unknown_tagged_fields = to_tagged_fields(&report),
            Err((code, text)) => {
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
        let code = ErrorCode::ClusterAuthorizationFailed;
        return Err((code, code.text().to_owned()));
    }
    let Some(store) = &broker.remote else {
        let text = "this node has no remote store; set remote.storage.url on every node";
        return Err((ErrorCode::InvalidRequest, text.to_owned()));
    };
    let state = broker.image.load().remote().store().cloned();
    match request {
        BackupRequest::List => list(store, state.as_ref()).await.map_err(unavailable),
        BackupRequest::Release { holder } => {
            let key = find_hold(store, state.as_ref(), &holder).await?;
            // A task of its own, so that the audit log has the deletion even if the client leaves.
            let (store, audit) = (Arc::clone(store), Arc::clone(&broker.audit));
            let (principal, address) = (context.principal.clone(), context.client_address().ip());
            let release = tokio::spawn(async move {
                let deleted = store.delete(vec![key]).await;
                let (change, result) = (format!("release the hold of {holder}"), deleted.is_ok());
                let result = result.then_some(ErrorCode::None);
                audit.change(&principal, address, "DescribeCluster", &change, result);
                deleted.inspect(|()| info!(holder, "released a hold in the remote store"))
            });
            let stopped = |_| Err(RemoteError::Other("the node is stopping".to_owned()));
            release.await.unwrap_or_else(stopped).map_err(unavailable)?;
            Ok(BackupReport::default())
        }
    }
}

/// Returns the key of a hold on this cluster's prefix. Only a listed name becomes part of a key.
async fn find_hold(
    store: &RemoteStore,
    state: Option<&StoreState>,
    holder: &str,
) -> Result<String, Rejection> {
    if let Some(StoreState { prefix, .. }) = state
        && holders(store, prefix).await.map_err(unavailable)?.iter().any(|it| it == holder)
    {
        return Ok(keys::hold(prefix, holder));
    }
    Err((ErrorCode::ResourceNotFound, "this cluster's prefix has no such hold".to_owned()))
}

async fn list(
    store: &RemoteStore,
    state: Option<&StoreState>,
) -> Result<BackupReport, RemoteError> {
    let mut names = store.list("").await?.folders;
    names.retain(|name| keys::is_prefix(name));
    names.sort_unstable();
    let mut prefixes = Vec::new();
    for group in names.chunks(PREFIXES_IN_FLIGHT) {
        prefixes.extend(try_join_all(group.iter().map(|it| describe(store, state, it))).await?);
    }
    Ok(BackupReport { prefixes })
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
    let objects = store.list(&keys::points_folder(prefix)).await?.objects;
    let mut ids = Vec::from_iter(objects.iter().filter_map(|(name, _)| keys::parse_point(name)));
    ids.sort_unstable();
    let mut points = Vec::new();
    for id in ids {
        let point = match read_point(store, prefix, id).await {
            Err(error) if error.is_missing() => continue, // a sweep has just deleted it
            Err(error) if error.is_damage() => None,
            read => Some(read?),
        };
        let logs = point.as_ref().map(|point| &point.logs);
        points.push(PointReport {
            id: id.to_string(),
            time_ms: point.as_ref().map(|point| point.time_ms),
            partitions: logs.map(|logs| logs.len() as u64),
            bytes: logs
                .map(|logs| logs.values().map(RemoteLog::bytes).fold(0, u64::saturating_add)),
        });
    }
    Ok(PrefixReport { prefix: prefix.clone(), role, points, holds: holders(store, prefix).await? })
}

async fn holders(store: &RemoteStore, prefix: &str) -> Result<Vec<String>, RemoteError> {
    let holds = store.list(&keys::holds_folder(prefix)).await?.objects;
    let mut names = Vec::from_iter(holds.into_iter().map(|(name, _)| name));
    names.sort_unstable();
    Ok(names)
}

fn unavailable(error: RemoteError) -> Rejection {
    (ErrorCode::KafkaStorageError, error.to_string())
}
