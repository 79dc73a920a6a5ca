//! The traffic between transaction coordinators and partition leaders: verifications, markers, and
//! the check for hanging transactions. It works alike on one node and in a cluster.
//!
//! Architecture invariants:
//! * Nothing here is durable. A new coordinator repeats its markers, and a new leader verifies and
//!   checks again.
//! * No timer runs while transactions succeed, except timeouts. A broker without transactions runs
//!   none at all.
//! * No request carries the work of two transactions, so none waits for another's slow partition.
//! * A leader aborts a transaction on its own only if no coordinator can end it, or if a commit
//!   marker may belong to a later transaction. It never commits one on its own.

mod broker_requests;
mod commit_connections;
mod hanging_transactions;
mod marker_appends;
mod marker_sender;
mod offset_commit;
mod verification;

use std::{future::pending, sync::Arc};

use arc_swap::Guard;
use tidelog_coordinator::{GroupRequest, GroupResponse};
use tidelog_metadata::MetadataImage;
use tidelog_types::{ErrorCode, Principal, TopicIdPartition};
use tokio::sync::oneshot;

pub use self::offset_commit::TxnOffsetCommit;
use self::{broker_requests::RequestLimits, commit_connections::CommitConnections};
pub(crate) use self::{marker_sender::MarkerQueue, verification::client_error};
use crate::{
    common::service_tasks::ServiceTasks,
    coordinator::{
        runtime::command_queue::{CoordinatorHandle, ReplyTo, ShardRequest},
        transaction::TransactionHandle,
    },
    node_context::NodeContext,
    partition::replica_manager::LeaderAndEpoch,
};

/// Connects this broker's partitions and coordinators to those of the whole cluster. Its futures
/// must be polled on a tokio runtime.
pub struct Transactions {
    node: NodeContext,
    coordinator: TransactionHandle,
    groups: CoordinatorHandle<GroupRequest, GroupResponse>,
    /// The markers that the local transaction coordinator wants written.
    markers: Arc<MarkerQueue>,
    limits: RequestLimits,
    pub(crate) commit_connections: CommitConnections,
}

impl Transactions {
    /// Spawns the marker sender and the check for hanging transactions.
    pub(crate) fn start(
        node: NodeContext,
        coordinator: TransactionHandle,
        groups: CoordinatorHandle<GroupRequest, GroupResponse>,
        markers: Arc<MarkerQueue>,
        tasks: &mut ServiceTasks,
    ) -> Arc<Transactions> {
        let transactions = Arc::new(Transactions {
            node,
            coordinator,
            groups,
            markers,
            limits: RequestLimits::default(),
            commit_connections: CommitConnections::new(),
        });
        tasks.spawn(marker_sender::run(Arc::clone(&transactions)));
        tasks.spawn(hanging_transactions::run(Arc::clone(&transactions)));
        transactions
    }

    /// Queues a request for a local shard, and returns the future of its response.
    async fn send_to_shard<Request, Response>(
        &self,
        coordinator: &CoordinatorHandle<Request, Response>,
        shard: TopicIdPartition,
        request: Request,
    ) -> impl Future<Output = Result<Response, ErrorCode>> + use<Request, Response> {
        self.send_as(None, coordinator, shard, request).await
    }

    /// As [`Transactions::send_to_shard`], for a user's request.
    async fn send_as<Request, Response>(
        &self,
        user: Option<Principal>,
        coordinator: &CoordinatorHandle<Request, Response>,
        shard: TopicIdPartition,
        request: Request,
    ) -> impl Future<Output = Result<Response, ErrorCode>> + use<Request, Response> {
        let NodeContext { me, image, cluster, .. } = &self.node;
        let (sender, receiver) = oneshot::channel();
        let reply = ReplyTo(sender);
        if cluster.as_ref().is_some_and(|it| it.lease.may_be_deposed(*me, image, shard)) {
            reply.respond(Err(ErrorCode::NotCoordinator));
        } else {
            let partition = shard.partition;
            coordinator.send(vec![ShardRequest { partition, request, user, reply }]).await;
        }
        // A closed channel means that the loop stopped with the broker.
        async { receiver.await.unwrap_or(Err(ErrorCode::NotCoordinator)) }
    }

    /// Returns the newest image. In a cluster, it is at least as new as the partitions' roles.
    fn image(&self) -> Guard<Arc<MetadataImage>> {
        match &self.node.cluster {
            Some(cluster) => cluster.next_image.load(),
            None => self.node.image.load(),
        }
    }

    fn leader_of(&self, id: TopicIdPartition) -> Option<LeaderAndEpoch> {
        let image = self.image();
        let state = image.topics().partition(id)?;
        Some(LeaderAndEpoch { leader: state.leader?, leader_epoch: state.leader_epoch })
    }

    /// Completes once the metadata has changed so that `condition` holds. On a standalone node,
    /// whose leaders don't change, it never completes.
    async fn metadata_change(&self, condition: impl Fn() -> bool) {
        let Some(cluster) = &self.node.cluster else { return pending().await };
        let mut published = cluster.published.subscribe();
        while !condition() {
            published.changed().await.expect("the metadata channel must stay open");
        }
    }
}
