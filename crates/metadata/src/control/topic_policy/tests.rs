//! Tests which requests obey the topic policy, and how a policy is stored.

use proptest::{prelude::*, sample::select, test_runner::RngSeed};
use tidelog_types::{BrokerId, ErrorCode, Uuid, schema_ids::IdBound};

use super::*;
use crate::{
    AlterConfigs, Alteration, ConfigOperation, ControllerResult, CreatePartitions, CreateTopic,
    Reassignment, ReplicaAssignment,
    test_controller::{ControllerTest, topic},
};

const POLICY: &str = "[*]
    name = [ab].
    partitions = 2..4
    replicas = 2..3
    retention.ms = ..100
    min.insync.replicas = 2..
    cleanup.policy = delete
    segment.ms = unset
    [b]
    retention.ms = any";
const SETTINGS: &[Setting] = &[
    ("retention.ms", "100"),
    ("retention.ms", "101"),
    ("retention.ms", "-1"),
    (MIN_INSYNC, "1"),
    (MIN_INSYNC, "2"),
    ("cleanup.policy", "delete"),
    ("cleanup.policy", "compact"),
    ("segment.ms", "604800000"),
];

type Setting = (&'static str, &'static str);

#[derive(Debug, Clone)]
enum Request {
    Create(CreateTopic),
    Grow(CreatePartitions),
    Reassign(Reassignment),
    Alter(AlterConfigs),
}

fn policy_record(text: &str) -> MetadataRecord {
    let (key, value) = (TOPIC_POLICY.to_owned(), Some(text.to_owned()));
    MetadataRecord::Config { resource: ConfigResource::Broker(None), key, value }
}

/// Returns a cluster with the default replication factor and minimum ISR size.
fn cluster(brokers: i32, policy: &str) -> ControllerTest {
    let mut test = ControllerTest::with_brokers(brokers);
    test.controller.config.explicit.clear();
    let mut records = test.controller.plan_cluster_min_insync();
    records.push(policy_record(policy));
    test.play(ControllerResult { records, response: () });
    test
}

fn plan(controller: &Controller, request: Request) -> ControllerResult<Option<ErrorCode>> {
    fn first<T>(
        ControllerResult { records, mut response }: ControllerResult<Vec<T>>,
        error: fn(T) -> Option<ControllerError>,
    ) -> ControllerResult<Option<ErrorCode>> {
        ControllerResult { records, response: error(response.remove(0)).map(|it| it.error_code()) }
    }
    let mut id = || Uuid([controller.image.topics().iter().count() as u8 + 1; 16]);
    match request {
        Request::Create(it) => {
            first(controller.create_topics(&[it], false, &mut id), |it| it.result.err())
        }
        Request::Grow(it) => {
            first(controller.create_partitions(&[it], false), |it| it.result.err())
        }
        Request::Reassign(it) => first(controller.alter_reassignments(&[it], true), Result::err),
        Request::Alter(it) => first(controller.alter_configs(&[it], false), Result::err),
    }
}

fn request() -> impl Strategy<Value = Request> {
    let settings = prop::collection::vec(select(SETTINGS), 0..3);
    ("[abc][12]", 0..10_u8, 1..7_i32, 1..5_i32, settings).prop_map(
        |(name, kind, count, factor, settings)| {
            let pairs = settings.iter().map(|(key, value)| (key.to_string(), value.to_string()));
            let configs = pairs.clone().map(|(key, value)| (key, Some(value))).collect();
            let brokers = Vec::from_iter((0..factor).map(|it| BrokerId((it + count) % 4 + 1)));
            let alter = |alteration| {
                let resource = ConfigResource::Topic(name.clone());
                Request::Alter(AlterConfigs { resource, alteration })
            };
            let change = |operation: fn(String) -> ConfigOperation| {
                let changes = pairs.clone().map(|(key, value)| (key, operation(value)));
                alter(Alteration::Incremental(changes.collect()))
            };
            match kind {
                0 => Request::Create(CreateTopic { configs, ..topic(&name, count, factor as i16) }),
                1 => Request::Create(CreateTopic { configs, ..topic(&name, count - 2, -1) }),
                2 => {
                    let assign =
                        |partition| ReplicaAssignment { partition, broker_ids: brokers.clone() };
                    let assignments = (0..count).map(assign).collect();
                    Request::Create(CreateTopic { configs, assignments, ..topic(&name, -1, -1) })
                }
                3 => Request::Grow(CreatePartitions { name, count, assignments: None }),
                4 => {
                    let (partition, replicas) = (count % 2, Some(brokers));
                    Request::Reassign(Reassignment { topic: name, partition, replicas })
                }
                5 => alter(Alteration::ReplaceAll(pairs.clone().collect())),
                6 => change(ConfigOperation::Set),
                7 => change(ConfigOperation::Append),
                8 => change(ConfigOperation::Subtract),
                _ => change(|_| ConfigOperation::Delete),
            }
        },
    )
}

/// Finds the violations of [`POLICY`] without the policy's code. A partition that `known` lacks
/// counts as partition 0, whose number of replicas it got.
fn violations(controller: &Controller, known: &MetadataImage) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for topic in controller.image.topics().iter() {
        let (name, partitions) = (topic.name(), topic.partition_count());
        let own = BTreeMap::from_iter(controller.image.configs().topic(name));
        let mut require = |is_met: bool, what: String| {
            found.extend((!is_met).then(|| format!("{name}: {what}")));
        };
        let retention = own.get("retention.ms");
        let mut cleanup = Vec::from_iter(own.get("cleanup.policy").unwrap_or(&"delete").split(','));
        cleanup.sort_unstable();
        require(!name.starts_with('c'), "name".to_owned());
        require((2..=4).contains(&partitions), format!("{partitions} partitions"));
        require(name.starts_with('b') || retention == Some(&"100"), format!("{retention:?}"));
        require(cleanup == ["delete"], format!("{cleanup:?}"));
        require(!own.contains_key("segment.ms"), "segment.ms".to_owned());
        for (index, state) in topic.partitions() {
            let old = known.topics().get(name).and_then(|it| it.partition(index));
            let (index, replicas) = (old.map_or(0, |_| index), state.target_replicas().len());
            let minimum = controller.election_rules(name).min_insync_replicas;
            require((2..=3).contains(&replicas), format!("{index} has {replicas} replicas"));
            let copies = replicas.min(minimum.for_replicas(replicas) as usize);
            require(copies >= 2, format!("minimum ISR of {index}"));
        }
    }
    found
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]
    /// The exempt requests create the violations that later requests must tolerate.
    #[test]
    fn a_valid_request_is_refused_exactly_if_it_adds_a_violation(
        requests in prop::collection::vec((request(), prop::bool::weighted(0.3)), 1..60)
    ) {
        let mut controller = cluster(4, POLICY).controller;
        for (request, is_exempt) in requests {
            let exempt = plan(&controller.without_topic_policy(), request.clone());
            let mut after = controller.clone();
            after.replay_all(&exempt.records);
            let [old, new] = [&controller, &after].map(|it| violations(it, &controller.image));
            let refused = ControllerResult::unchanged(Some(ErrorCode::PolicyViolation));
            prop_assert_ne!(&exempt, &refused);
            let expected = if new.is_subset(&old) { exempt } else { refused };
            prop_assert_eq!(plan(&controller, request), expected);
            if is_exempt || new.is_subset(&old) {
                controller = after;
            }
        }
    }
}

#[test]
fn a_topic_that_grows_later_counts_with_its_final_replicas() {
    let mut test = cluster(1, "[*]\nreplicas = 3\nmin.insync.replicas = 2");
    let configs = vec![(MIN_INSYNC.to_owned(), Some("2".to_owned()))];
    let created = test.create(&[CreateTopic { configs, ..topic("a", 1, -1) }, topic("b", 1, 1)]);
    assert_eq!(Vec::from_iter(created.iter().map(|it| it.result.is_ok())), [true, false]);
    assert_eq!(test.controller.check_policy_of_settings("a", &BTreeMap::new()), Ok(()));
}

#[test]
fn the_topic_of_the_built_in_registry_is_exempt() {
    let mut test = cluster(3, POLICY);
    let is_allowed = |test: &mut ControllerTest| {
        test.plan_create(&[topic("_schemas", 1, 1)], true).response[0].result.is_ok()
    };
    assert!(!is_allowed(&mut test));
    let bound = IdBound { highest: 1, ..IdBound::default() };
    let records = Vec::from_iter(test.controller.raise_id_bound("_schemas", bound));
    test.controller.replay_all(&records);
    assert!(is_allowed(&mut test));
}

#[test]
fn an_unreadable_policy_refuses_all_but_internal_topics_and_moves() {
    let mut test = cluster(3, "");
    test.create(&[topic("a", 1, 1)]);
    test.play(ControllerResult { records: vec![policy_record("[*]\nnew = 1")], response: () });
    test.restart();
    let internal = CreateTopic { is_internal: true, ..topic("__consumer_offsets", 1, 1) };
    let validated = test.plan_create(&[internal, topic("b", 1, 1)], true).response;
    assert!(validated[0].result.is_ok());
    assert!(validated[1].result.as_ref().unwrap_err().to_string().contains("topic policy set"));

    let to = |ids: &[i32]| {
        let replicas = (!ids.is_empty()).then(|| ids.iter().copied().map(BrokerId).collect());
        [Reassignment { topic: "a".to_owned(), partition: 0, replicas }]
    };
    assert_eq!(test.controller.alter_reassignments(&to(&[3]), true).response, [Ok(())]);
    assert!(test.controller.alter_reassignments(&to(&[2, 3]), true).response[0].is_err());
    assert_eq!(test.play(test.controller.start_automatic_moves(&to(&[2, 3]))), [Ok(())]);
    assert_eq!(test.controller.alter_reassignments(&to(&[]), true).response, [Ok(())]);
}

#[test]
fn a_policy_must_be_valid() {
    let check = |text| check_new_policy(&[policy_record(text)]).map_err(|it| it.error_code());
    assert_eq!([POLICY, "["].map(check), [Ok(()), Err(ErrorCode::InvalidConfig)]);
}

#[test]
fn a_restore_brings_the_policy_unless_the_cluster_has_one() {
    let point = cluster(1, POLICY).image.backup_records();
    for (mut test, expected) in [(ControllerTest::with_brokers(1), POLICY), (cluster(1, "#"), "#")]
    {
        test.play(test.controller.restore_cluster_records(point.clone())).unwrap();
        assert_eq!(test.image.configs().topic_policy(), Some(expected));
    }
}
