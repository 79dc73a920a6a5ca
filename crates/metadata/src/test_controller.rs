//! A test harness for the controller. It commits plans, and checks that live replay, decoded
//! records and snapshots all give the same state.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tidelog_types::{BrokerEpoch, BrokerId, TopicId, Uuid, replication_messages::LogSummary};

use crate::{
    BEST_LOG_TIMEOUT, BestLogElections, Controller, ControllerError, ControllerResult, CreateTopic,
    CreateTopicResult, MIN_INSYNC, MetadataDelta, MetadataImage, MetadataRecord,
    REPLICATION_FACTOR, Reassignment, RegisterBrokerRequest, TopicReference,
    control::features::supported_features,
    decode_records, encode_records,
    record::{Endpoint, PartitionRegistration, SecurityProtocol},
    snapshot,
};

pub(crate) const CLUSTER: Uuid = Uuid([7; 16]);

/// The active controller, and a separate image built only from the encoded committed records.
pub(crate) struct ControllerTest {
    pub(crate) controller: Controller,
    pub(crate) image: Arc<MetadataImage>,
    pub(crate) deltas: Vec<MetadataDelta>,
    /// The active controller's own registration request.
    pub(crate) own: RegisterBrokerRequest,
    next_id: u128,
}

impl ControllerTest {
    /// Creates a new single-node cluster in which brokers 1 to `brokers` have registered
    /// themselves. Broker 1 is the controller.
    pub(crate) fn with_brokers(brokers: i32) -> ControllerTest {
        let mut test = ControllerTest::empty();
        test.play(test.controller.bootstrap(CLUSTER));
        for id in 1..=brokers {
            test.register(id, 1).expect("a valid registration");
        }
        test.own = registration(1, 1);
        test
    }

    pub(crate) fn empty() -> ControllerTest {
        let image = Arc::new(MetadataImage::default());
        let controller = controller(&image);
        let own = registration(1, 1);
        ControllerTest { controller, image, deltas: Vec::new(), own, next_id: 100 }
    }

    /// Commits a plan through its encoded bytes, as Raft would, and checks that the controller, the
    /// image, the delta and a snapshot all agree.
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
        assert!(covers(&delta, &between), "{delta:?} lacks some of {between:?}");
        assert_eq!(snapshot::decode(&snapshot::encode(&image)), Ok(image.clone()));
        assert_eq!(image.topics(), self.controller.image().topics());
        assert_eq!(image.cluster(), self.controller.image().cluster());
        assert_eq!(image.configs(), self.controller.image().configs());
        assert_eq!(image.features(), self.controller.image().features());
        assert_eq!(image.producer_ids(), self.controller.image().producer_ids());
        assert_eq!(image.remote(), self.controller.image().remote());
        assert_eq!(image.mirrors(), self.controller.image().mirrors());
        self.image = Arc::new(image);
        self.deltas.push(delta);
        result.response
    }

    /// Replaces the controller with a new one built from the committed image.
    pub(crate) fn restart(&mut self) {
        self.controller = controller(&self.image);
    }

    /// Ends all reductions, as if every broker had verified its logs.
    pub(crate) fn finish_reductions(&mut self) {
        let image = Arc::clone(&self.image);
        for broker in image.cluster().brokers() {
            let records = self.controller.finish_reductions(broker.broker_id, &self.image, &[]);
            self.play(ControllerResult { records, response: () });
        }
    }

    /// Returns the records that would end a reduction of the partition to one broker.
    pub(crate) fn plan_reduction(&self, name: &str, kept: BrokerId) -> Vec<MetadataRecord> {
        let replicas = Some(vec![kept]);
        let request = Reassignment { topic: name.to_owned(), partition: 0, replicas };
        let mut controller = self.controller.clone();
        controller.replay_all(&self.controller.alter_reassignments(&[request], true).records);
        controller.finish_reductions(kept, controller.image(), &[])
    }

    /// Makes a broker the active controller and registers it with its existing data directory.
    pub(crate) fn register(&mut self, broker_id: i32, incarnation: u8) -> RegistrationResult {
        let existing = self.image.cluster().broker(BrokerId(broker_id));
        let disk = (0..4).find(|disk| {
            existing.is_some_and(|existing| existing.directories == [directory(broker_id, *disk)])
        });
        let own = registration_from(broker_id, incarnation, disk.unwrap_or(0));
        let result = self.controller.register_broker(&own, &own);
        self.own = own;
        self.play(result)
    }

    /// Registers another broker with the active controller. `disk` selects its data directory.
    pub(crate) fn join(&mut self, broker_id: i32, incarnation: u8, disk: u8) -> RegistrationResult {
        let result = self.plan_join(broker_id, incarnation, disk);
        self.play(result)
    }

    /// Registers and unfences another broker with a rack.
    pub(crate) fn join_rack(&mut self, broker_id: i32, rack: Option<&str>, is_cordoned: bool) {
        let rack = rack.map(str::to_owned);
        let request = RegisterBrokerRequest { rack, is_cordoned, ..registration(broker_id, 1) };
        let planned = self.controller.register_broker(&request, &self.own);
        self.play(planned).expect("a valid registration");
        self.unfence(broker_id).expect("its present registration");
    }

    pub(crate) fn plan_join(
        &self,
        broker_id: i32,
        incarnation: u8,
        disk: u8,
    ) -> ControllerResult<RegistrationResult> {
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
        let existing = self.image.cluster().broker(broker_id);
        let broker_epoch = existing.map_or(BrokerEpoch(0), |existing| existing.broker_epoch);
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
            elections.on_response(replica, vec![LogSummary::EMPTY; partitions.len()]);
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

/// Returns whether `delta` covers every difference in `between`.
fn covers(delta: &MetadataDelta, between: &MetadataDelta) -> bool {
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
        && between.remote_logs.is_subset(&delta.remote_logs)
        && between.mirrored_topics.is_subset(&delta.mirrored_topics)
        && (delta.remote_store || !between.remote_store)
        && (delta.features || !between.features)
        && (delta.cluster_id || !between.cluster_id)
        && (delta.producer_ids || !between.producer_ids)
        && (delta.tick_length || !between.tick_length)
        && (delta.acls || !between.acls)
        && (delta.scram_credentials || !between.scram_credentials)
        && (delta.client_quotas || !between.client_quotas)
}

/// The result of a broker registration.
pub(crate) type RegistrationResult = Result<BrokerEpoch, ControllerError>;

pub(crate) fn directory(broker_id: i32, disk: u8) -> Uuid {
    Uuid([broker_id as u8 * 16 + disk; 16])
}

pub(crate) fn raft_id(broker_id: i32, disk: u8) -> u64 {
    broker_id as u64 * 100 + u64::from(disk)
}

pub(crate) fn registration(broker_id: i32, incarnation: u8) -> RegisterBrokerRequest {
    registration_from(broker_id, incarnation, 0)
}

/// Builds the registration request of a broker process that runs on the data directory numbered
/// `disk`.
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
        is_cordoned: false,
        only_role: None,
    }
}

pub(crate) fn topic(name: &str, num_partitions: i32, replication_factor: i16) -> CreateTopic {
    CreateTopic { num_partitions, replication_factor, ..CreateTopic::with_defaults(name) }
}

/// Creates a controller whose replication factor and minimum ISR size are explicitly 1.
fn controller(image: &Arc<MetadataImage>) -> Controller {
    let mut controller = Controller::new(Arc::clone(image));
    controller.config.explicit.extend([MIN_INSYNC, REPLICATION_FACTOR]);
    controller
}
