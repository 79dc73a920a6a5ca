//! A broker without threads, for a simulation that gives each part its turns. What its tasks do, it
//! does on the runtime of its [`Joining`](crate::Joining).

use std::sync::Arc;

use arc_swap::ArcSwap;
use crossbeam::channel::Receiver;
use tidelog_coordinator::{GroupRequest, GroupResponse};
use tidelog_metadata::{
    CreateTopic, CreateTopicResult, MetadataImage, Reassignment, TopicReference,
};
use tidelog_types::{BrokerId, ErrorCode, TopicIdPartition};
use tokio::sync::oneshot;

use crate::{
    api::{
        offsets_topic::{self, partition_of},
        peer_service::ClusterService,
    },
    common::blocking,
    coordinator::{
        group::coordinator,
        runtime::{
            commands::{Ask, Asked, CoordinatorHandle, ReplyTo},
            event_loop::run_coordinator,
        },
    },
    lifecycle::{Cluster, startup_signal::MetadataLoopError},
    metadata::{controller_handle::ControllerHandle, metadata_loop::SteppedLoop},
    partition::{compaction, replica_manager::ReplicaManager, retention::Retention},
    replication::Surroundings,
    startup::{Assembled, BrokerParts, assemble},
};

/// One broker of a cluster. It serves no clients: whoever steps it appends and reads.
pub struct SteppedBroker {
    me: BrokerId,
    metadata: SteppedLoop,
    controller: ControllerHandle,
    published: Arc<ArcSwap<MetadataImage>>,
    replicas: Arc<ReplicaManager>,
    cluster: Arc<Cluster>,
    service: ClusterService,
    groups: CoordinatorHandle<GroupRequest, GroupResponse>,
    retention: Retention,
    registered: Receiver<Result<(), MetadataLoopError>>,
    /// Taken when it begins to copy: once it is registered.
    around: Option<Surroundings>,
}

impl SteppedBroker {
    /// Begins as [`Broker::start`](crate::Broker::start) does. From now on there is one thread in
    /// this process. `parts` must have a cluster to join.
    #[must_use]
    pub fn open(parts: BrokerParts) -> SteppedBroker {
        blocking::have_one_thread();
        let settings = parts.settings.broker.clone();
        let wal = parts.wal.clone();
        let runtime = parts.joining.as_ref().map(|joining| joining.runtime.clone());
        let Assembled { followed, metadata_loop, publisher, joining, registered } = assemble(parts);
        let clock = Arc::clone(&followed.clock);
        let (registering, around) = joining.expect("a simulation has more than one node");
        let cluster = Arc::clone(&around.cluster);
        let service = ClusterService::join(&cluster, registering);
        let retention = Retention {
            wal: wal.clone(),
            replicas: Arc::clone(&followed.replicas),
            clock: Arc::clone(&clock),
            metrics: Arc::clone(&followed.metrics),
        };
        let hosted = (Arc::clone(&followed.replicas), wal, clock);
        let survey = Box::new(|_: &mut dyn Iterator<Item = &_>| {});
        let (groups, given) =
            coordinator(&settings, &followed.news, hosted, &followed.metrics, survey);
        let runtime = runtime.expect("a cluster has a runtime");
        runtime.spawn(run_coordinator(given));
        let (me, leased) = (around.me, Arc::clone(&cluster));
        let (image, replicas) = (Arc::clone(&followed.image), Arc::clone(&followed.replicas));
        runtime.spawn(async move { leased.touch.watch(me, &image, &replicas, || {}).await });
        SteppedBroker {
            me,
            metadata: SteppedLoop::new(metadata_loop, publisher),
            controller: followed.controller,
            published: followed.image,
            replicas: followed.replicas,
            cluster,
            service,
            groups,
            retention,
            registered,
            around: Some(around),
        }
    }

    /// The metadata thread's turn; false where it had nothing to do.
    ///
    /// # Errors
    /// The process would have ended.
    pub fn follow(&mut self) -> Result<bool, MetadataLoopError> {
        self.metadata.follow()
    }

    /// What the metadata thread does from time to time: it fences who is silent.
    pub fn watch_members(&mut self) {
        self.metadata.watch_members();
    }

    /// The publisher's turn; false where it had nothing to do.
    ///
    /// # Errors
    /// The process would have ended, for the cluster will not have this broker.
    pub fn publish(&mut self) -> Result<bool, MetadataLoopError> {
        let has_published = self.metadata.publish();
        if let Ok(registered) = self.registered.try_recv() {
            registered?;
            let around = self.around.take().expect("a broker is registered once");
            self.service.replicate(around);
        }
        Ok(has_published)
    }

    /// One round of the retention thread.
    pub fn run_retention(&self) {
        self.retention.search();
    }

    /// One round of the compaction timer.
    pub fn run_compaction(&self) {
        compaction::search(&self.retention.wal, &*self.retention.clock);
    }

    /// The metadata as this broker's metadata thread has it.
    #[must_use]
    pub fn image(&self) -> &Arc<MetadataImage> {
        self.metadata.image()
    }

    /// The metadata as handlers see it.
    #[must_use]
    pub fn published(&self) -> Arc<MetadataImage> {
        self.published.load_full()
    }

    /// Whether its lease has expired and another broker may lead a partition of this topic. A
    /// Metadata response then names no leader for its own partitions.
    #[must_use]
    pub fn may_mislead(&self, topic: &str) -> bool {
        self.cluster.touch.may_mislead(self.me, &self.published, [topic])
    }

    /// The partitions that it hosts.
    #[must_use]
    pub fn replicas(&self) -> &ReplicaManager {
        &self.replicas
    }

    /// Creates topics, if it leads the metadata.
    pub fn create_topics(
        &self,
        topics: Vec<CreateTopic>,
    ) -> oneshot::Receiver<Result<Vec<CreateTopicResult>, ErrorCode>> {
        self.controller.create_topics(topics, false)
    }

    /// Deletes a topic if this broker is the controller. Only the metadata shows the result.
    pub fn delete_topic(&self, topic: TopicReference) {
        drop(self.controller.delete_topics(vec![topic]));
    }

    /// Starts or cancels a reassignment if this broker is the controller. Only the metadata shows
    /// the result.
    pub fn reassign(&self, reassignment: Reassignment) {
        drop(self.controller.alter_reassignments(vec![reassignment], true));
    }

    /// Asks whoever looks after this group here, as a client's request does. `None` where no group
    /// has a place yet, or too many wait.
    #[must_use]
    pub fn ask_group(&self, group_id: &str, request: GroupRequest) -> Option<Asked<GroupResponse>> {
        let image = self.published.load();
        let partition = partition_of(&image, group_id)?;
        let shard = TopicIdPartition { topic_id: offsets_topic::find(&image)?, partition };
        let (sender, answer) = oneshot::channel();
        if self.cluster.touch.may_be_deposed(self.me, &self.published, shard) {
            ReplyTo(sender).answer(Err(ErrorCode::NotCoordinator));
            return Some(answer);
        }
        let ask = Ask { partition, request, reply: ReplyTo(sender) };
        self.groups.try_ask(vec![ask]).is_ok().then_some(answer)
    }

    /// Hands over what it leads, and says goodbye.
    pub fn leave(&self) {
        self.cluster.leaving.send_replace(true);
    }
}
