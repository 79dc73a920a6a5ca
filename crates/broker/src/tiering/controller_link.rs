//! Commits a leader's changes of remote logs at the active controller, wherever it runs.

use std::time::{Duration, Instant};

use tidelog_peers::{Request, Response};
use tidelog_types::{ErrorCode, remote_log::RemoteLogChange};
use tokio::time::timeout;

use crate::{lifecycle::Cluster, node_context::NodeContext};

const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The results of changes, in their order.
type CommitResults = Vec<Result<(), ErrorCode>>;

/// Commits the changes, and returns once this broker has published an image that has them.
/// After an error of the whole call, any of them may still take effect.
pub(super) async fn commit(
    node: &NodeContext,
    changes: Vec<RemoteLogChange>,
) -> Result<CommitResults, ErrorCode> {
    let commit_all = async {
        match &node.cluster {
            Some(cluster) => commit_in_cluster(cluster, changes).await,
            None => {
                let response = node.controller.commit_remote_logs(node.me, changes).await;
                response.unwrap_or(Err(ErrorCode::NotController))
            }
        }
    };
    timeout(COMMIT_TIMEOUT, commit_all).await.unwrap_or(Err(ErrorCode::RequestTimedOut))
}

async fn commit_in_cluster(
    cluster: &Cluster,
    changes: Vec<RemoteLogChange>,
) -> Result<CommitResults, ErrorCode> {
    let count = changes.len();
    let request = Request::CommitRemoteLogs(changes);
    match cluster.peers.send_to_controller(request, Instant::now() + COMMIT_TIMEOUT).await {
        Ok(Response::RemoteLogsCommitted { results, index }) if results.len() == count => {
            let mut published = cluster.published.subscribe();
            let is_published = published.wait_for(|published| *published >= index).await.is_ok();
            if is_published { Ok(results) } else { Err(ErrorCode::NotController) }
        }
        Ok(Response::Rejected { code, .. }) => Err(code),
        Ok(_) => Err(ErrorCode::UnknownServerError),
        Err(_) => Err(ErrorCode::RequestTimedOut),
    }
}
