//! A controller as a test drives it: it plans, plays, restarts, and checks that every way to a
//! state comes to the same one.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tidelog_types::{BrokerEpoch, BrokerId, TopicId, Uuid, replication::LogSummary};

use crate::{
    BEST_LOG_TIMEOUT, BestLogElections, Controller, ControllerError, ControllerResult, CreateTopic,
    CreateTopicResult, MetadataDelta, MetadataImage, RegisterBrokerRequest, TopicReference,
    control::features::{METADATA_FEATURE, supported_features},
    decode_records, encode_records,
    record::{Endpoint, MetadataRecord, PartitionRegistration, SecurityProtocol},
    snapshot,
};

pub(crate) const CLUSTER: Uuid = Uuid([7; 16]);

/// The active controller, and an image that only ever saw the committed bytes.
pub(crate) struct ControllerTest {
    pub(crate) controller: Controller,
    pub(crate) image: Arc<MetadataImage>,
    pub(crate) deltas: Vec<MetadataDelta>,
    /// What the metadata leader says of itself.
    pub(crate) own: RegisterBrokerRequest,
    next_id: u128,
}

impl ControllerTest {
    /// Brokers 1 to `brokers` of a new cluster that no other node has joined; the first one is the
    /// controller.
    pub(crate) fn with_brokers(brokers: i32) -> ControllerTest {
        let test = ControllerTest::empty();
        let bootstrap = test.controller.bootstrap(CLUSTER);
        test.bootstrapped(bootstrap, brokers)
    }

    /// The same, as a release wrote it that started new clusters at metadata level 1.
    pub(crate) fn at_level_1(brokers: i32) -> ControllerTest {
        let records = vec![
            MetadataRecord::FeatureLevel { name: METADATA_FEATURE.to_owned(), level: 1 },
            MetadataRecord::Cluster { cluster_id: CLUSTER },
        ];
        ControllerTest::empty().bootstrapped(ControllerResult { records, response: () }, brokers)
    }

    fn bootstrapped(mut self, bootstrap: ControllerResult<()>, brokers: i32) -> ControllerTest {
        self.play(bootstrap);
        for id in 1..=brokers {
            self.register(id, 1).expect("a lawful registration");
        }
        self.own = registration(1, 1);
        self
    }

    pub(crate) fn empty() -> ControllerTest {
        let image = Arc::new(MetadataImage::default());
        let controller = Controller::new(Arc::clone(&image));
        let own = registration(1, 1);
        ControllerTest { controller, image, deltas: Vec::new(), own, next_id: 100 }
    }

    /// Commits a plan: through bytes, as Raft would, and checks all ways to the new state.
    pub(crate) fn play<T>(&mut self, result: ControllerResult<T>) -> T {
        if result.records.is_empty() {
            return result.response;
        }
        self.controller.replay_all(&result.records);
        let bytes = encode_records(&result.records);
        let committed = decode_records(&bytes).expect("our own bytes");
        assert_eq!(committed, result.records);
        let (image, delta) = self.image.apply(&committed, self.image.index() + 1);
        let between = MetadataDelta::between(&self.image, &image);
        assert!(names_all(&delta, &between), "{delta:?} lacks some of {between:?}");
        assert_eq!(snapshot::decode(&snapshot::encode(&image)), Ok(image.clone()));
        let (version, level) = (bytes[1], image.features().level(METADATA_FEATURE).max(1));
        assert!(i16::from(version) <= level, "an older release can't read version {version}");
        assert_eq!(image.topics(), self.controller.image().topics());
        assert_eq!(image.cluster(), self.controller.image().cluster());
        assert_eq!(image.configs(), self.controller.image().configs());
        assert_eq!(image.features(), self.controller.image().features());
        assert_eq!(image.producer_ids(), self.controller.image().producer_ids());
        self.image = Arc::new(image);
        self.deltas.push(delta);
        result.response
    }

    /// A new controller on what is committed.
    pub(crate) fn restart(&mut self) {
        self.controller = Controller::new(Arc::clone(&self.image));
    }

    /// A broker begins to lead the metadata and registers itself, from the directory that it has.
    pub(crate) fn register(&mut self, broker_id: i32, incarnation: u8) -> Registered {
        let known = self.image.cluster().broker(BrokerId(broker_id));
        let disk = (0..4).find(|disk| {
            known.is_some_and(|known| known.directories == [directory(broker_id, *disk)])
        });
        let own = registration_from(broker_id, incarnation, disk.unwrap_or(0));
        let result = self.controller.register_broker(&own, &own);
        self.own = own;
        self.play(result)
    }

    /// Another broker asks the metadata leader to register it. `disk` says which directory it has.
    pub(crate) fn join(&mut self, broker_id: i32, incarnation: u8, disk: u8) -> Registered {
        let result = self.plan_join(broker_id, incarnation, disk);
        self.play(result)
    }

    pub(crate) fn plan_join(
        &self,
        broker_id: i32,
        incarnation: u8,
        disk: u8,
    ) -> ControllerResult<Registered> {
        let request = registration_from(broker_id, incarnation, disk);
        self.controller.register_broker(&request, &self.own)
    }

    pub(crate) fn fence(&mut self, broker_id: i32) -> Result<(), ControllerError> {
        self.set_fenced(broker_id, true)
    }

    pub(crate) fn unfence(&mut self, broker_id: i32) -> Result<(), ControllerError> {
        self.set_fenced(broker_id, false)
    }

    pub(crate) fn set_fenced(
        &mut self,
        broker_id: i32,
        fenced: bool,
    ) -> Result<(), ControllerError> {
        let broker_id = BrokerId(broker_id);
        let known = self.image.cluster().broker(broker_id);
        let broker_epoch = known.map_or(BrokerEpoch(0), |known| known.broker_epoch);
        let result = self.controller.set_fenced(broker_id, broker_epoch, fenced);
        self.play(result)
    }

    pub(crate) fn create(&mut self, topics: &[CreateTopic]) -> Vec<CreateTopicResult> {
        let result = self.plan_create(topics, false);
        self.play(result)
    }

    pub(crate) fn plan_create(
        &mut self,
        topics: &[CreateTopic],
        validate_only: bool,
    ) -> ControllerResult<Vec<CreateTopicResult>> {
        let next_id = &mut self.next_id;
        let mut ids = || {
            *next_id += 1;
            Uuid(next_id.to_be_bytes())
        };
        self.controller.create_topics(topics, validate_only, &mut ids)
    }

    pub(crate) fn delete(
        &mut self,
        references: &[TopicReference],
    ) -> Vec<crate::DeleteTopicResult> {
        let result = self.controller.delete_topics(references);
        self.play(result)
    }

    /// Finishes the pending elections by best log. Every unfenced replica reports an empty log.
    pub(crate) fn elect_among_empty_logs(&mut self) {
        let mut elections = BestLogElections::new(&self.image, Duration::ZERO, None);
        for (replica, partitions) in elections.next_requests(&self.image) {
            elections.on_response(replica, Some(vec![LogSummary::EMPTY; partitions.len()]));
        }
        let planned = elections.plan(&self.controller, BEST_LOG_TIMEOUT);
        self.play(planned);
    }

    pub(crate) fn topic_id(&self, name: &str) -> TopicId {
        self.image.topics().get(name).expect("a topic").topic_id()
    }

    pub(crate) fn partition(&self, name: &str, partition: i32) -> &PartitionRegistration {
        self.image.topics().get(name).expect("a topic").partition(partition).expect("a partition")
    }
}

/// Whether a delta names everything that differs.
fn names_all(delta: &MetadataDelta, between: &MetadataDelta) -> bool {
    use crate::TopicDelta::{Changed, Created, Removed};
    let topic =
        |(id, differs): (&TopicId, &crate::TopicDelta)| match (delta.topics.get(id), differs) {
            (Some(Created), Created) | (Some(Removed(_)), Removed(_)) => true,
            (Some(Changed(named)), Changed(differing)) => differing.is_subset(named),
            _ => false,
        };
    between.topics.iter().all(topic)
        && between.brokers.is_subset(&delta.brokers)
        && between.configs.is_subset(&delta.configs)
        && (delta.features || !between.features)
        && (delta.cluster_id || !between.cluster_id)
        && (delta.producer_ids || !between.producer_ids)
        && (delta.tick_length || !between.tick_length)
}

/// What a broker is told when it registers.
pub(crate) type Registered = Result<BrokerEpoch, ControllerError>;

pub(crate) fn directory(broker_id: i32, disk: u8) -> Uuid {
    Uuid([broker_id as u8 * 16 + disk; 16])
}

pub(crate) fn raft_id(broker_id: i32, disk: u8) -> u64 {
    broker_id as u64 * 100 + u64::from(disk)
}

pub(crate) fn registration(broker_id: i32, incarnation: u8) -> RegisterBrokerRequest {
    registration_from(broker_id, incarnation, 0)
}

/// What a process says of itself that runs on one of the directories that the broker had.
pub(crate) fn registration_from(
    broker_id: i32,
    incarnation: u8,
    disk: u8,
) -> RegisterBrokerRequest {
    let endpoint = Endpoint {
        listener: "PLAINTEXT".to_owned(),
        host: "localhost".to_owned(),
        port: 9092 + broker_id as u16,
        security_protocol: SecurityProtocol::Plaintext,
    };
    let mut process = [broker_id as u8; 16];
    (process[0], process[1]) = (disk, incarnation);
    RegisterBrokerRequest {
        broker_id: BrokerId(broker_id),
        cluster_id: CLUSTER,
        incarnation_id: Uuid(process),
        endpoints: vec![endpoint],
        rack: None,
        directories: vec![directory(broker_id, disk)],
        features: supported_features(),
        raft_id: raft_id(broker_id, disk),
        suspects: BTreeSet::new(),
        accepts_loss: true,
    }
}

pub(crate) fn topic(name: &str, num_partitions: i32, replication_factor: i16) -> CreateTopic {
    CreateTopic { num_partitions, replication_factor, ..CreateTopic::with_defaults(name) }
}
