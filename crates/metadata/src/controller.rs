//! The `Controller` state machine, which turns requests into metadata records and replays records
//! into its image.

use std::{collections::BTreeSet, sync::Arc};

use tidelog_types::{BrokerId, setting_definition::Property, topic_settings::TopicSettings};

use crate::{
    broker_connectivity::Reachability,
    control::{
        configs::BrokerSetting, limits::ClusterLimits, replication::DamagedReplicas,
        topic_policy::ParsedPolicy,
    },
    delta::MetadataDelta,
    image::MetadataImage,
    record::MetadataRecord,
};

/// The active controller's speculative state: the image as it will be once all planned records are
/// committed.
///
/// A plan takes `&self` and changes nothing. Its records are proposed as one Raft entry and
/// replayed immediately, so that the next plan sees them. If a proposal or the Raft leadership is
/// lost, this controller is discarded and a new one is built from the last committed image.
#[derive(Debug, Clone)]
pub struct Controller {
    pub(crate) image: MetadataImage,
    pub(crate) config: ControllerConfig,
    pub(crate) reachability: Reachability,
    pub(crate) damaged: DamagedReplicas,
    /// The brokers whose last heartbeat said that they can't write.
    pub(crate) unwritable: BTreeSet<BrokerId>,
    /// The image's policy, parsed once for each change.
    pub(crate) topic_policy: Option<ParsedPolicy>,
    /// The brokers' distinct defaults for topics. Without any, the policy judges this node's.
    pub(crate) policy_defaults: Vec<TopicSettings>,
}

/// The node settings that the controller uses.
#[derive(Debug, Clone, PartialEq)]
pub struct ControllerConfig {
    /// The default number of partitions of a new topic. `num.partitions`
    pub num_partitions: i32,
    /// The default replication factor of a new topic. `default.replication.factor`
    pub replication_factor: i16,
    /// The topic settings that apply unless a topic overrides them.
    pub topic_defaults: TopicSettings,
    /// The definitions and static values of all broker settings.
    pub broker_settings: Vec<BrokerSetting>,
    /// The definitions of the settings whose keys may follow `listener.name.LISTENER.`.
    pub listener_settings: Vec<&'static Property>,
    /// The keys of the broker settings that the operator set.
    pub explicit: BTreeSet<&'static str>,
    /// How large the cluster may grow.
    pub limits: ClusterLimits,
    /// Whether this node has a remote store. Without one, no topic may become tiered.
    pub has_remote_store: bool,
    /// Whether that store is inside this node's data directory, where no other node can read it.
    pub is_store_in_data_dir: bool,
    /// Whether this node's data directory is a copy of a standalone node's. Its registration then
    /// counts as a rollback, and requests a fork if the original has the same remote store.
    pub is_copy: bool,
}

impl ControllerConfig {
    pub(crate) fn is_explicit(&self, key: &str) -> bool {
        self.explicit.contains(key)
    }
}

impl Default for ControllerConfig {
    fn default() -> Self {
        ControllerConfig {
            num_partitions: 1,
            replication_factor: 1,
            topic_defaults: TopicSettings::default(),
            broker_settings: Vec::new(),
            listener_settings: Vec::new(),
            explicit: BTreeSet::new(),
            limits: ClusterLimits::NONE,
            has_remote_store: true,
            is_store_in_data_dir: false,
            is_copy: false,
        }
    }
}

/// A plan: the records to commit, and the response to send once they are committed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct ControllerResult<T> {
    /// The records of one Raft entry. If empty, the response waits only for earlier plans.
    pub records: Vec<MetadataRecord>,
    /// The response. It is valid only once these records and those of all earlier plans are
    /// committed.
    pub response: T,
}

impl<T> ControllerResult<T> {
    /// A plan that changes nothing.
    pub fn unchanged(response: T) -> ControllerResult<T> {
        ControllerResult { records: Vec::new(), response }
    }
}

impl Controller {
    /// Creates a controller from a committed image, with the default configuration.
    #[must_use]
    pub fn new(image: Arc<MetadataImage>) -> Controller {
        Controller::with_config(image, ControllerConfig::default())
    }

    /// Creates a controller from a committed image.
    #[must_use]
    pub fn with_config(image: Arc<MetadataImage>, config: ControllerConfig) -> Controller {
        assert!(
            config.num_partitions > 0,
            "num.partitions is {}; it must be positive",
            config.num_partitions
        );
        assert!(
            config.replication_factor > 0,
            "default.replication.factor is {}; it must be positive",
            config.replication_factor
        );
        Controller {
            topic_policy: image.parse_topic_policy().map(Arc::new),
            policy_defaults: Vec::new(),
            image: Arc::unwrap_or_clone(image),
            config,
            reachability: Reachability::default(),
            damaged: DamagedReplicas::default(),
            unwritable: BTreeSet::new(),
        }
    }

    /// Replaces the topic settings that apply unless a topic overrides them.
    pub fn set_topic_defaults(&mut self, defaults: TopicSettings) {
        self.config.topic_defaults = defaults;
    }

    /// Replaces the limits on the cluster's size.
    pub fn set_limits(&mut self, limits: ClusterLimits) {
        self.config.limits = limits;
    }

    /// Returns the controller's view of the connectivity between brokers.
    #[must_use]
    pub fn reachability(&self) -> &Reachability {
        &self.reachability
    }

    /// Returns the connectivity view, so that the caller can update it from heartbeats.
    pub fn reachability_mut(&mut self) -> &mut Reachability {
        &mut self.reachability
    }

    /// Returns the damaged replicas that the brokers have reported.
    #[must_use]
    pub fn damaged(&self) -> &DamagedReplicas {
        &self.damaged
    }

    /// Returns the damaged replicas, so that the caller can update them from heartbeats.
    pub fn damaged_mut(&mut self) -> &mut DamagedReplicas {
        &mut self.damaged
    }

    /// Applies one record to the image. This also runs at startup, so it must not fail or block.
    pub fn replay(&mut self, record: &MetadataRecord) {
        self.replay_all(std::slice::from_ref(record));
    }

    /// Applies a plan's records, in order.
    pub fn replay_all(&mut self, records: &[MetadataRecord]) {
        let mut delta = MetadataDelta::default();
        for record in records {
            self.image.replay(record, &mut delta);
        }
        if records.iter().any(MetadataRecord::is_topic_policy) {
            self.topic_policy = self.image.parse_topic_policy().map(Arc::new);
        }
    }

    /// Returns the speculative image that the next plan will see. Its index stays that of the image
    /// that the controller was created from.
    #[must_use]
    pub fn image(&self) -> &MetadataImage {
        &self.image
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;
    use tidelog_types::{BrokerEpoch, BrokerId, TopicId, Uuid};

    use super::*;
    use crate::{
        AlterConfigs, Alteration, ConfigOperation, TopicReference,
        record::ConfigResource,
        test_controller::{ControllerTest, directory, topic},
    };

    /// A random operation on the cluster.
    #[derive(Debug, Clone)]
    enum Step {
        Create { names: Vec<String>, partitions: i32, replicas: i16, config: Option<String> },
        Delete { name: String, by_id: bool },
        Grow { name: String, count: i32 },
        Configure { name: String, value: Option<String>, all: bool },
        Register { broker: i32, incarnation: u8 },
        Join { broker: i32, incarnation: u8, disk: u8 },
        Fence { broker: i32, fenced: bool },
        Unregister { broker: i32 },
        Vote { broker: i32, may_vote: bool },
        ProducerIds { broker: i32 },
        Restart,
    }

    fn step() -> impl Strategy<Value = Step> {
        let names = prop::collection::vec("[ab][._]?[ab]?", 1..4);
        let config = prop::option::of("(1024|2048|x)");
        prop_oneof![
            4 => (names, -1..5_i32, -1..4_i16, config).prop_map(
                |(names, partitions, replicas, config)| {
                    Step::Create { names, partitions, replicas, config }
                }
            ),
            2 => ("[ab][._]?[ab]?", any::<bool>())
                .prop_map(|(name, by_id)| Step::Delete { name, by_id }),
            2 => ("[ab][._]?[ab]?", -1..9_i32)
                .prop_map(|(name, count)| Step::Grow { name, count }),
            2 => ("[ab][._]?[ab]?", prop::option::of("(1024|2048|x)"), any::<bool>())
                .prop_map(|(name, value, all)| Step::Configure { name, value, all }),
            2 => (1..5_i32, 1..4_u8)
                .prop_map(|(broker, incarnation)| Step::Register { broker, incarnation }),
            4 => (1..5_i32, 1..4_u8, 0..2_u8).prop_map(|(broker, incarnation, disk)| {
                Step::Join { broker, incarnation, disk }
            }),
            8 => (1..5_i32, any::<bool>())
                .prop_map(|(broker, fenced)| Step::Fence { broker, fenced }),
            2 => (1..5_i32).prop_map(|broker| Step::Unregister { broker }),
            1 => (1..5_i32, any::<bool>())
                .prop_map(|(broker, may_vote)| Step::Vote { broker, may_vote }),
            1 => (1..5_i32).prop_map(|broker| Step::ProducerIds { broker }),
            1 => Just(Step::Restart),
        ]
    }

    /// Executes one step. [`ControllerTest::play`] checks that live replay, decoded records and
    /// snapshots all give the same state.
    fn play(test: &mut ControllerTest, step: Step) {
        match step {
            Step::Create { names, partitions, replicas, config } => {
                let configs: Vec<_> =
                    config.into_iter().map(|v| ("segment.bytes".to_owned(), Some(v))).collect();
                let wanted = |name: &String| crate::CreateTopic {
                    configs: configs.clone(),
                    ..topic(name, partitions, replicas)
                };
                test.create(&names.iter().map(wanted).collect::<Vec<_>>());
            }
            Step::Delete { name, by_id } => {
                let reference = match test.image.topics().get(&name) {
                    Some(topic) if by_id => TopicReference::Id(topic.topic_id()),
                    Some(_) | None => TopicReference::Name(name),
                };
                test.delete(&[reference]);
            }
            Step::Grow { name, count } => {
                let wanted = crate::CreatePartitions { name, count, assignments: None };
                let planned = test.controller.create_partitions(&[wanted], false);
                let _ = test.play(planned);
            }
            Step::Configure { name, value, all } => {
                let key = "segment.bytes".to_owned();
                let alteration = match (value, all) {
                    (Some(value), true) => Alteration::ReplaceAll(vec![(key, value)]),
                    (None, true) => Alteration::ReplaceAll(Vec::new()),
                    (Some(value), false) => {
                        Alteration::Incremental(vec![(key, ConfigOperation::Set(value))])
                    }
                    (None, false) => Alteration::Incremental(vec![(key, ConfigOperation::Delete)]),
                };
                let wanted = AlterConfigs { resource: ConfigResource::Topic(name), alteration };
                let planned = test.controller.alter_configs(&[wanted], false);
                let _ = test.play(planned);
            }
            Step::Register { broker, incarnation } => {
                test.register(broker, incarnation).expect("a valid registration");
            }
            Step::Join { broker, incarnation, disk } => {
                // rejected while another broker has the id
                let _ = test.join(broker, incarnation, disk);
            }
            Step::Fence { broker, fenced } => {
                // The active controller never fences its own broker.
                if test.own.broker_id != BrokerId(broker) {
                    let _ = test.set_fenced(broker, fenced);
                }
            }
            Step::Unregister { broker } => {
                let planned = test.controller.unregister_broker(BrokerId(broker));
                let _ = test.play(planned);
            }
            Step::Vote { broker, may_vote } => {
                let planned = match may_vote {
                    true => test.controller.add_voter(BrokerId(broker), directory(broker, 0)),
                    false => test.controller.remove_voter(BrokerId(broker), directory(broker, 0)),
                };
                let _ = test.play(planned);
            }
            Step::ProducerIds { broker } => {
                let existing = test.image.cluster().broker(BrokerId(broker));
                let epoch = existing.map_or(BrokerEpoch(0), |broker| broker.broker_epoch);
                let planned = test.controller.allocate_producer_ids(BrokerId(broker), epoch);
                let _ = test.play(planned);
            }
            Step::Restart => test.restart(),
        }
    }

    fn assert_counters_never_decrease(before: &MetadataImage, after: &MetadataImage) {
        assert!(after.producer_ids().next() >= before.producer_ids().next());
        assert!(after.cluster().next_broker_epoch() >= before.cluster().next_broker_epoch());
        assert!(after.features().epoch() >= before.features().epoch());
        for topic in before.topics().iter() {
            let Some(later) = after.topics().get_by_id(topic.topic_id()) else { continue };
            for ((_, old), (_, new)) in topic.partitions().zip(later.partitions()) {
                assert!(new.leader_epoch >= old.leader_epoch, "a leader epoch went back");
                assert!(new.partition_epoch >= old.partition_epoch, "a partition epoch went back");
            }
        }
    }

    /// The directories in each partition's initial ISR. This test has no replication, so no other
    /// directory is ever complete.
    type Complete = BTreeMap<(TopicId, i32), BTreeSet<Uuid>>;

    /// Asserts that the ISR has only complete replicas, and that a partition has a leader exactly
    /// if an unfenced replica can lead without loss.
    fn assert_leaders_valid(image: &MetadataImage, complete: &mut Complete) {
        let broker = |id: BrokerId| image.cluster().broker(id).expect("a registered broker");
        let partitions = image.topics().iter().flat_map(|topic| {
            topic.partitions().map(|(number, state)| ((topic.topic_id(), number), state))
        });
        for (id, state) in partitions {
            let in_sync: BTreeSet<_> =
                state.isr.iter().map(|id| broker(*id).directories[0]).collect();
            let complete = complete.entry(id).or_insert_with(|| in_sync.clone());
            assert!(in_sync.is_subset(complete), "a replica that lacks records is in sync");
            let can_lead = |id: &BrokerId| !broker(*id).fenced;
            match &state.leader {
                Some(leader) => assert!(can_lead(leader), "a fenced broker leads"),
                None => assert!(
                    !state.isr_and_elr().any(|id| can_lead(&id)),
                    "nobody leads, but one could"
                ),
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]
        #[test]
        fn replayed_state_matches_live_state_for_random_operations(
            steps in prop::collection::vec(step(), 1..60)
        ) {
            let mut test = ControllerTest::with_brokers(2);
            let mut complete = Complete::new();
            for step in steps {
                let before = Arc::clone(&test.image);
                play(&mut test, step);
                assert_counters_never_decrease(&before, &test.image);
                assert_leaders_valid(&test.image, &mut complete);
            }
        }
    }
}
