//! Sends a request about transactions to this broker or to another one, and serves such requests.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use tidelog_base::lock;
use tidelog_peers::{Request, Response};
use tidelog_types::{BrokerId, ErrorCode};
use tokio::{
    sync::Semaphore,
    time::{timeout, timeout_at},
};
use tracing::debug;

use super::{Transactions, marker_appends::Marker};

/// How long a broker waits for its partitions or shards before it responds with an error.
pub(super) const SERVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the sender waits for the response of another broker.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(7);

/// A class of requests with its own limit, so that requests that are stuck block no other class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RequestClass {
    Verification,
    /// The first attempt to write a transaction's markers.
    Markers,
    /// Further attempts, and the check for hanging transactions.
    Background,
}

/// Limits the requests in flight to each broker.
#[derive(Default)]
pub(super) struct RequestLimits(Mutex<BTreeMap<(BrokerId, RequestClass), Arc<Semaphore>>>);

impl Transactions {
    /// Returns a broker's response, or `None` if there was none in time. The request may then have
    /// been executed, or may still be.
    pub(super) async fn send(
        &self,
        broker: BrokerId,
        class: RequestClass,
        request: Request,
    ) -> Option<Response> {
        if broker == self.node.me {
            return Some(self.serve(request).await);
        }
        let peers = &self.node.cluster.as_ref()?.peers;
        let (limit, deadline) = (self.limits.of(broker, class), Instant::now() + RESPONSE_TIMEOUT);
        let _permit = timeout_at(deadline.into(), limit.acquire()).await.ok()?;
        let response = peers.send(broker, request, deadline).await;
        if let Err(error) = &response {
            debug!(node_id = %broker, ?class, %error, "a transaction request failed");
        }
        response.ok()
    }

    /// Serves a request for markers, a verification or a search for transactions.
    pub(crate) async fn serve(&self, request: Request) -> Response {
        let served = match request {
            Request::WriteMarkers(markers) => {
                let markers: Vec<_> = markers.into_iter().map(Marker::Requested).collect();
                return Response::MarkersWritten(self.append_markers(&markers).await);
            }
            Request::Verify(request) => {
                let verifying = timeout(SERVE_TIMEOUT, self.verify_here(request));
                verifying.await.map(|results| results.map(Response::Verified))
            }
            Request::FindTransactions { shards, queries, after_write } => {
                let finding =
                    timeout(SERVE_TIMEOUT, self.find_here(&shards, &queries, after_write));
                finding.await.map(|found| found.map(Response::TransactionsFound))
            }
            _ => Ok(Err(ErrorCode::InvalidRequest)),
        };
        let served = served.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable));
        served.unwrap_or_else(|code| Response::Rejected { code, message: code.text().to_owned() })
    }
}

impl RequestLimits {
    fn of(&self, broker: BrokerId, class: RequestClass) -> Arc<Semaphore> {
        // Together they leave a quarter of a peer connection's 512 slots to heartbeats and others.
        let permits = match class {
            RequestClass::Verification | RequestClass::Markers => 160,
            RequestClass::Background => 64,
        };
        let mut limits = lock(&self.0);
        let limit = limits.entry((broker, class));
        Arc::clone(limit.or_insert_with(|| Arc::new(Semaphore::new(permits))))
    }
}
