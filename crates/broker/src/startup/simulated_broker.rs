//! A broker without threads, stepped by the simulator. Its tasks run on the runtime of its
//! [`BrokerParts`].

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use crossbeam::channel::Receiver;
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    transaction::{TransactionRequest, TransactionResponse},
};
use tidelog_metadata::{
    AlterConfigs, Alteration, ConfigOperation, CreateTopic, CreateTopicResult, MetadataImage,
    Reassignment, TopicReference, image::placement::DECOMMISSION, record::ConfigResource,
};
use tidelog_types::{
    BrokerId, ErrorCode, TopicIdPartition,
    backup::RestoreSource,
    mirror::{PeerMirrorRequest, PeerMirrorResponse},
};
use tokio::{sync::oneshot, task::JoinHandle};

use crate::{
    api::{
        peer_service::ClusterService,
        routing::offsets_topic::{self, partition_of},
    },
    common::{spawn_blocking, timestamp_scan_thread::RecordWalker},
    coordinator::{
        group::coordinator,
        runtime::{
            command_queue::{CoordinatorHandle, ReplyTo, ResponseReceiver, ShardRequest},
            event_loop::run_coordinator,
        },
        transaction::{TransactionHandle, shard_of},
    },
    lifecycle::{Cluster, controlled_shutdown::await_handover, startup_signal::MetadataLoopError},
    metadata::{controller_handle::ControllerHandle, metadata_loop::SteppedLoop},
    node_context::NodeContext,
    partition::{
        compaction_scheduler, replica_manager::ReplicaManager, retention_scheduler::Retention,
        scrub_scheduler::ScrubStep,
    },
    replication::ReplicationContext,
    share::ShareGroups,
    startup::{BrokerParts, MetadataComponents, Services, assemble, scrub_steps},
    transactions::Transactions,
};

/// A simulated broker of a cluster. It serves no clients: the simulator appends and reads directly.
pub struct SteppedBroker {
    me: BrokerId,
    metadata: SteppedLoop,
    controller: ControllerHandle,
    published: Arc<ArcSwap<MetadataImage>>,
    replicas: Arc<ReplicaManager>,
    cluster: Arc<Cluster>,
    service: ClusterService,
    groups: CoordinatorHandle<GroupRequest, GroupResponse>,
    transaction_coordinator: TransactionHandle,
    services: Services,
    retention: Retention,
    scrub: ScrubStep,
    registered: Receiver<Result<(), MetadataLoopError>>,
    /// Taken when replication starts, which is after registration.
    replication_context: Option<ReplicationContext>,
}

impl SteppedBroker {
    /// Starts like [`Broker::start`](crate::Broker::start), and switches the process to
    /// single-threaded mode. `parts` must include peers.
    #[must_use]
    pub fn open(parts: BrokerParts) -> SteppedBroker {
        spawn_blocking::set_single_threaded();
        let MetadataComponents { wiring, metadata_loop, publisher, joining, registered } =
            assemble(parts);
        let (lifecycle, context) = joining.expect("a simulated node must be part of a cluster");
        let cluster = Arc::clone(&context.cluster);
        let service = ClusterService::join(&cluster, lifecycle);
        let report_stats = Box::new(|_: &mut dyn Iterator<Item = &_>| {});
        let (groups, event_loop) =
            coordinator(&wiring.node, &wiring.groups_mailbox, &wiring.unread, report_stats);
        wiring.runtime.spawn(run_coordinator(event_loop));
        let (transaction_coordinator, event_loop) = wiring.transaction_coordinator();
        wiring.runtime.spawn(run_coordinator(event_loop));
        let walker = RecordWalker::without_thread();
        let services =
            wiring.start_services(&groups, &transaction_coordinator, None, walker, Some(&service));
        let NodeContext { me, wal, clock, .. } = wiring.node.clone();
        SteppedBroker {
            me,
            scrub: scrub_steps(&wiring.node),
            metadata: SteppedLoop::new(metadata_loop, publisher),
            controller: wiring.node.controller,
            published: wiring.node.image,
            replicas: wiring.node.replicas,
            cluster,
            service,
            groups,
            transaction_coordinator,
            services,
            retention: Retention { wal, clock },
            registered,
            replication_context: Some(context),
        }
    }

    /// Steps the metadata loop. Returns false if it had nothing to do.
    ///
    /// # Errors
    /// Returns the error with which a real process would have exited.
    pub fn step_metadata(&mut self) -> Result<bool, MetadataLoopError> {
        self.metadata.step()
    }

    /// Runs the metadata loop's periodic checks, which fence silent brokers.
    pub fn tick_controller(&mut self) {
        self.metadata.tick();
    }

    /// Steps the publisher. Returns false if it had nothing to do.
    ///
    /// # Errors
    /// Fails if the cluster has rejected this broker, in which case a real process would have
    /// exited.
    pub fn publish(&mut self) -> Result<bool, MetadataLoopError> {
        let has_published = self.metadata.publish();
        if let Ok(registered) = self.registered.try_recv() {
            registered?;
            let context =
                self.replication_context.take().expect("replication must start only once");
            self.service.replicate(context);
        }
        Ok(has_published)
    }

    /// Runs one step of the scrub, and returns the delay until the next.
    pub fn run_scrub(&mut self) -> Duration {
        (self.scrub)()
    }

    /// Runs one retention check.
    pub fn run_retention(&self) {
        self.retention.check();
    }

    /// Runs one check for logs that need compaction.
    pub fn run_compaction(&self) {
        compaction_scheduler::search(&self.retention.wal, &*self.retention.clock);
    }

    /// Lets compaction pass the cuts that leaders have now. This is a planted bug.
    pub fn compact_beyond_cuts(&self) {
        let topics = self.replicas.topics();
        topics
            .iter()
            .flat_map(|topic| topic.local_partitions())
            .for_each(|it| it.compact_beyond_cut());
    }

    /// Begins the leader epochs that wait for the load of a restore. This is a planted bug.
    pub fn lead_without_loads(&self) {
        let topics = self.replicas.topics();
        for partition in topics.iter().flat_map(|topic| topic.local_partitions()) {
            if let Some(epoch) = partition.awaited_epoch() {
                partition.finish_load(epoch, partition.log().log_end_offset());
            }
        }
    }

    /// Returns the metadata loop's newest image.
    #[must_use]
    pub fn image(&self) -> &Arc<MetadataImage> {
        self.metadata.image()
    }

    /// Returns the image that handlers see.
    #[must_use]
    pub fn published(&self) -> Arc<MetadataImage> {
        self.published.load_full()
    }

    /// Returns whether this broker's lease has expired and another broker may lead a partition of
    /// this topic. A Metadata response then names no leader for this broker's partitions.
    #[must_use]
    pub fn may_have_stale_leaders(&self, topic: &str) -> bool {
        self.cluster.lease.may_have_stale_leaders(self.me, &self.published, [topic])
    }

    /// Returns the broker's replica manager.
    #[must_use]
    pub fn replicas(&self) -> &ReplicaManager {
        &self.replicas
    }

    /// Returns the broker's link between transaction coordinators and partition leaders.
    #[must_use]
    pub fn transactions(&self) -> &Arc<Transactions> {
        &self.services.transactions
    }

    /// Returns the part of the broker that serves share consumers.
    #[must_use]
    pub fn shares(&self) -> &Arc<ShareGroups> {
        &self.services.shares
    }

    /// Creates topics, if this broker is the active controller.
    pub fn create_topics(
        &self,
        topics: Vec<CreateTopic>,
    ) -> oneshot::Receiver<Result<Vec<CreateTopicResult>, ErrorCode>> {
        self.controller.create_topics(topics, false, None)
    }

    /// Deletes a topic if this broker is the controller. Only the metadata shows the result.
    pub fn delete_topic(&self, topic: TopicReference) {
        drop(self.controller.delete_topics(vec![topic]));
    }

    /// Starts or cancels a reassignment if this broker is the controller. Only the metadata shows
    /// the result.
    pub fn reassign(&self, reassignment: Reassignment) {
        drop(self.controller.alter_reassignments(vec![reassignment], true, false));
    }

    /// Begins a restore if this broker is the controller. Only the metadata shows the result.
    pub fn begin_restore(&self, source: RestoreSource) {
        drop(self.controller.plan(1, move |controller| controller.begin_restore(source)));
    }

    /// Starts a broker's decommission if this broker is the controller. Only the metadata shows the
    /// result.
    pub fn decommission(&self, broker_id: BrokerId) {
        self.set_config(ConfigResource::Broker(Some(broker_id)), DECOMMISSION, "true");
    }

    /// Changes a setting if this broker is the controller. Only the metadata shows the result.
    pub fn set_config(&self, resource: ConfigResource, key: &str, value: &str) {
        let set = (key.to_owned(), ConfigOperation::Set(value.to_owned()));
        let alteration = Alteration::Incremental(vec![set]);
        drop(self.controller.alter_configs(vec![AlterConfigs { resource, alteration }], false));
    }

    /// Sends a request to the local group coordinator, as a client would. Returns `None` if the
    /// offsets topic doesn't exist yet or the queue is full.
    #[must_use]
    pub fn send_group_request(
        &self,
        group_id: &str,
        request: GroupRequest,
    ) -> Option<ResponseReceiver<GroupResponse>> {
        let image = self.published.load();
        let partition = partition_of(&image, group_id)?;
        let shard = TopicIdPartition { topic_id: offsets_topic::find(&image)?, partition };
        self.send_to_shard(&self.groups, shard, request)
    }

    /// Like [`SteppedBroker::send_group_request`], for the local transaction coordinator.
    #[must_use]
    pub fn send_transaction_request(
        &self,
        transactional_id: &str,
        request: TransactionRequest,
    ) -> Option<ResponseReceiver<TransactionResponse>> {
        let shard = shard_of(&self.published.load(), transactional_id)?;
        self.send_to_shard(&self.transaction_coordinator, shard, request)
    }

    /// Sends an operator's request about mirrors to the active controller. The future must run on
    /// this broker's runtime.
    pub fn send_mirror_request(
        &self,
        request: PeerMirrorRequest,
        limit: Duration,
    ) -> impl Future<Output = Result<PeerMirrorResponse, (ErrorCode, String)>> + use<> {
        let mirrors = Arc::clone(&self.services.mirrors);
        async move {
            mirrors.send_to_controller(request, limit).await.map_err(|it| (it.code, it.message))
        }
    }

    /// Starts a controlled shutdown. Its task ends when a real process would exit, and returns
    /// whether the controller has confirmed the handover.
    #[must_use]
    pub fn controlled_shutdown(&self) -> JoinHandle<bool> {
        let lifecycle_task = self.cluster.begin_handover();
        self.cluster.peers.runtime().spawn(async move {
            match lifecycle_task {
                Some(task) => await_handover(task).await,
                None => false,
            }
        })
    }

    fn send_to_shard<Request, Response>(
        &self,
        coordinator: &CoordinatorHandle<Request, Response>,
        shard: TopicIdPartition,
        request: Request,
    ) -> Option<ResponseReceiver<Response>> {
        let (sender, receiver) = oneshot::channel();
        if self.cluster.lease.may_be_deposed(self.me, &self.published, shard) {
            ReplyTo(sender).respond(Err(ErrorCode::NotCoordinator));
            return Some(receiver);
        }
        let shard_request = ShardRequest {
            partition: shard.partition,
            request,
            user: None,
            reply: ReplyTo(sender),
        };
        coordinator.try_send(vec![shard_request]).is_ok().then_some(receiver)
    }
}
