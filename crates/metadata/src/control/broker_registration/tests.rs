//! Tests of broker registration: which brokers are accepted, and the effects on partitions.

use tidelog_types::{ErrorCode, LeaderEpoch, PartitionEpoch, replication_messages::IsrRequest};

use super::*;
use crate::{
    image::QuorumMember,
    record::{ConfigResource, PartitionChange},
    test_controller::{
        CLUSTER, ControllerTest, directory, raft_id, registration, registration_from, topic,
    },
};

#[test]
fn a_new_process_gets_a_new_broker_epoch_and_new_leader_epochs_in_one_entry() {
    let mut test = ControllerTest::with_brokers(2);
    test.create(&[topic("one", 2, 1), topic("two", 2, 2)]);
    let before = test.controller.image().clone();
    let restarted = registration(1, 2);
    let planned = test.controller.register_broker(&restarted, &restarted);
    assert!(matches!(planned.records.last(), Some(MetadataRecord::RegisterBroker(_))));
    assert_eq!(test.play(planned), Ok(BrokerEpoch(2)));
    for topic in before.topics().iter() {
        for (number, old) in topic.partitions() {
            let risen = i32::from(old.leader == Some(BrokerId(1)));
            let new = test.partition(topic.name(), number);
            assert_eq!(new.leader_epoch, LeaderEpoch(old.leader_epoch.0 + risen));
            assert_eq!(new.partition_epoch, PartitionEpoch(old.partition_epoch.0 + risen));
            assert_eq!((new.leader, &new.isr), (old.leader, &old.isr));
        }
    }
}

#[test]
fn a_repeated_registration_of_the_same_process_changes_nothing() {
    let mut test = ControllerTest::with_brokers(1);
    test.create(&[topic("one", 3, 1)]);
    let again = test.controller.register_broker(&test.own, &test.own);
    assert_eq!((again.records.len(), again.response), (0, Ok(BrokerEpoch(0))));
    let mut moved = test.own.clone();
    moved.endpoints[0].port = 9099;
    let planned = test.controller.register_broker(&moved, &moved);
    assert_eq!((planned.records.len(), &planned.response), (1, &Ok(BrokerEpoch(0))));
    test.play(planned).expect("its own epoch");
    assert_eq!(test.partition("one", 0).leader_epoch, LeaderEpoch(0));

    test.join(2, 1, 0).expect("a valid registration");
    test.unfence(2).expect("its present registration");
    let again = test.plan_join(2, 1, 0);
    assert_eq!((again.records.len(), again.response), (0, Ok(BrokerEpoch(1))), "still unfenced");
}

#[test]
fn a_broker_that_returns_leads_what_waits_for_it() {
    let mut test = ControllerTest::with_brokers(1);
    test.create(&[topic("one", 1, 1)]);
    let mut change = PartitionChange::new(test.topic_id("one"), 0, PartitionEpoch(1));
    (change.leader, change.leader_epoch) = (Some(None), Some(LeaderEpoch(1)));
    let records = vec![MetadataRecord::PartitionChange(change)];
    test.play(ControllerResult { records, response: () });
    assert_eq!(test.partition("one", 0).leader, None);
    test.register(1, 2).expect("a valid registration");
    let partition = test.partition("one", 0);
    assert_eq!((partition.leader, partition.leader_epoch), (Some(BrokerId(1)), LeaderEpoch(2)));
}

#[test]
fn a_broker_epoch_is_never_given_out_twice() {
    let mut test = ControllerTest::with_brokers(2);
    let (broker_id, broker_epoch) = (BrokerId(2), BrokerEpoch(1));
    let records = vec![MetadataRecord::UnregisterBroker { broker_id, broker_epoch }];
    test.play(ControllerResult { records, response: () });
    test.restart();
    assert_eq!(test.register(2, 1), Ok(BrokerEpoch(2)));
}

#[test]
fn an_invalid_registration_is_rejected() {
    let mut unset = ControllerTest::empty();
    assert_eq!(unset.register(1, 1), Err(ControllerError::NotBootstrapped));
    assert_eq!(unset.join(2, 1, 0), Err(ControllerError::NotBootstrapped));

    let test = ControllerTest::with_brokers(1);
    let right = || registration(2, 1);
    let other_cluster = RegisterBrokerRequest { cluster_id: Uuid([1; 16]), ..right() };
    let negative = RegisterBrokerRequest { broker_id: BrokerId(-1), ..right() };
    let nobody = RegisterBrokerRequest { incarnation_id: Uuid::ZERO, ..right() };
    let old = RegisterBrokerRequest { features: vec![], ..right() };
    for (request, code) in [
        (other_cluster, ErrorCode::InconsistentClusterId),
        (negative, ErrorCode::InvalidRequest),
        (nobody, ErrorCode::InvalidRequest),
        (old, ErrorCode::UnsupportedVersion),
    ] {
        for own in [&test.own, &request] {
            let planned = test.controller.register_broker(&request, own);
            assert_eq!(planned.records, vec![]);
            assert_eq!(planned.response.map_err(|error| error.error_code()), Err(code));
        }
    }
    assert_eq!(test.image.cluster().cluster_id(), Some(CLUSTER));
}

#[test]
fn the_first_other_node_turns_a_single_node_into_a_cluster_in_one_entry() {
    let mut test = ControllerTest::with_brokers(1);
    test.create(&[topic("one", 2, 1)]);
    test.register(1, 2).expect("a restart");
    assert_eq!(test.image.desired_quorum_members(), []);

    let planned = test.plan_join(2, 1, 0);
    let register = |broker_id: i32, fenced| {
        let known = test.image.cluster().broker(BrokerId(broker_id));
        let request = registration(broker_id, 2 - u8::from(fenced));
        MetadataRecord::RegisterBroker(RegisterBroker {
            broker_id: request.broker_id,
            broker_epoch: known.map_or(BrokerEpoch(2), |known| known.broker_epoch),
            incarnation_id: request.incarnation_id,
            endpoints: request.endpoints,
            rack: None,
            fenced,
            in_controlled_shutdown: false,
            directories: request.directories,
            features: request.features,
            raft_id: Some(request.raft_id),
            replaced_raft_id: None,
            is_cordoned: false,
            only_role: None,
        })
    };
    let shared = MetadataRecord::Config {
        resource: ConfigResource::Broker(None),
        key: "min.insync.replicas".to_owned(),
        value: Some("1".to_owned()),
    };
    let defaults = crate::record::ClusterDefaults { replication_factor: 3, min_insync_replicas: 2 };
    let defaults = MetadataRecord::ClusterDefaults(defaults);
    assert_eq!(planned.records, [register(1, false), shared, defaults, register(2, true)]);
    assert_eq!(test.play(planned), Ok(BrokerEpoch(2)));

    let planned = test.plan_join(3, 1, 0);
    assert_eq!(planned.records.len(), 1, "it is a cluster already");
    test.play(planned).expect("a valid registration");
    let member = |id| QuorumMember {
        broker_id: BrokerId(id),
        raft_id: raft_id(id, 0),
        may_vote: true,
        replaces: None,
    };
    assert_eq!(test.image.desired_quorum_members(), [1, 2, 3].map(member));
    let again = test.controller.register_broker(&test.own, &test.own);
    assert_eq!((again.records, again.response), (vec![], Ok(BrokerEpoch(1))));
}

/// Returns the error code and message with which the controller rejects a registration.
fn rejection(test: &ControllerTest, request: RegisterBrokerRequest) -> (ErrorCode, String) {
    let planned = test.controller.register_broker(&request, &test.own);
    assert_eq!(planned.records, vec![]);
    let rejected = planned.response.expect_err("a refusal");
    (rejected.error_code(), rejected.to_string())
}

#[test]
fn a_release_that_is_too_old_or_too_new_for_the_cluster_is_named() {
    let test = ControllerTest::with_brokers(1);
    let supports = |broker_id, min_level, max_level| {
        let mut request = registration(broker_id, 1);
        (request.features[0].min_level, request.features[0].max_level) = (min_level, max_level);
        request
    };
    let expected = |age: &str, range: &str, remedy: &str| {
        let text = format!(
            "Broker 2 runs a release that is too {age} for this cluster: it supports \
             tidelog.metadata.version {range}, and the cluster needs level 3. {remedy}"
        );
        (ErrorCode::UnsupportedVersion, text)
    };
    let too_old = expected("old", "1 to 2", "Upgrade that node.");
    let too_new = expected("new", "4 to 5", "Upgrade the other nodes first.");
    assert_eq!(rejection(&test, supports(2, 1, 2)), too_old);
    assert_eq!(rejection(&test, supports(2, 4, 5)), too_new);
}

#[test]
fn a_node_id_goes_to_another_directory_only_when_its_broker_is_gone() {
    let mut test = ControllerTest::with_brokers(1);
    test.join(2, 1, 0).expect("a valid registration");
    test.unfence(2).expect("its present registration");
    test.create(&[topic("one", 2, 1)]);
    for broker_id in [1, 2] {
        let taken = RegisterBrokerRequest {
            directories: vec![directory(broker_id, 1)],
            ..registration(broker_id, 3)
        };
        let port = 9092 + broker_id;
        let text = format!(
            "node.id {broker_id} belongs to the broker at localhost:{port}, which is alive, so the \
             one at localhost:{port} cannot have it. Give one of them another node.id. To replace \
             the disk of a broker, or to start it on a copy, stop it first. If it has stopped, its \
             registration expires after broker.session.timeout.ms."
        );
        assert_eq!(rejection(&test, taken), (ErrorCode::DuplicateBrokerRegistration, text));
    }
    let copy = rejection(&test, registration(1, 3));
    assert_eq!(copy.0, ErrorCode::DuplicateBrokerRegistration, "whoever answers is alive");
    assert_eq!(test.join(2, 2, 0), Ok(BrokerEpoch(2)), "the same directory");
    assert!(test.join(2, 3, 1).is_ok(), "fenced since it registered again");
}

#[test]
fn a_new_process_of_another_node_leads_again_once_it_is_unfenced_in_new_epochs() {
    let mut test = ControllerTest::with_brokers(1);
    test.join(2, 1, 0).expect("a valid registration");
    test.unfence(2).expect("its present registration");
    test.create(&[topic("one", 2, 1)]);
    let state = |test: &ControllerTest| {
        let partition = test.partition("one", 1);
        (partition.leader, partition.leader_epoch)
    };
    assert_eq!(state(&test), (Some(BrokerId(2)), LeaderEpoch(0)));
    test.join(2, 2, 0).expect("a restart");
    assert_eq!(state(&test), (None, LeaderEpoch(1)));
    test.unfence(2).expect("its present registration");
    assert_eq!(state(&test), (Some(BrokerId(2)), LeaderEpoch(2)));
}

#[test]
fn a_broker_with_an_empty_disk_never_leads_what_it_had() {
    let mut test = ControllerTest::with_brokers(1);
    test.join(2, 1, 0).expect("a valid registration");
    test.unfence(2).expect("its present registration");
    test.create(&[topic("alone", 2, 1), topic("both", 2, 2)]);
    test.fence(2).expect("its present registration");
    let told = registration_from(2, 2, 1);
    let empty = RegisterBrokerRequest { accepts_loss: false, ..told.clone() };
    let text = "node.id 2 has the only complete replica of alone-1, in another data directory than \
         this one. Start the node with that directory. If the directory is lost for good, start \
         with node.accept.loss=true to give up the records that only it had.";
    assert_eq!(rejection(&test, empty), (ErrorCode::InvalidRequest, text.to_owned()));
    let planned = test.controller.register_broker(&told, &test.own);
    test.play(planned).expect("the id of a broker that is gone");
    for incarnation in [3, 4] {
        test.unfence(2).expect("its present registration");
        let alone = test.partition("alone", 1);
        assert_eq!((alone.leader, &*alone.isr, &*alone.elr), (None, &[][..], &[][..]));
        for number in 0..2 {
            let both = test.partition("both", number);
            assert_eq!((both.leader, &*both.isr), (Some(BrokerId(1)), &[BrokerId(1)][..]));
        }
        test.join(2, incarnation, 1).expect("a restart");
    }
    test.register(2, 5).expect("it leads the metadata by now");
    assert_eq!(test.partition("alone", 1).leader, None);
    let member = test.image.desired_quorum_members()[1];
    assert_eq!((member.raft_id, member.replaces), (raft_id(2, 1), Some(raft_id(2, 0))));
}

#[test]
fn a_second_live_broker_with_the_same_address_is_rejected() {
    let mut test = ControllerTest::with_brokers(1);
    for broker_id in [2, 3] {
        test.join(broker_id, 1, 0).expect("a valid registration");
    }
    test.unfence(2).expect("its present registration");
    let at = |port, host: &str, listener: &str| {
        let mut request = registration(3, 2);
        request.endpoints[0].port = port;
        request.endpoints[0].host = host.to_owned();
        request.endpoints[0].listener = listener.to_owned();
        request
    };
    let text = "Brokers 2 and 3 both advertise LOCALHOST:9094 on the listener PLAINTEXT, and \
                broker 2 is alive. Give each its own address in advertised.listeners."
        .to_owned();
    let taken = rejection(&test, at(9094, "LOCALHOST", "PLAINTEXT"));
    assert_eq!(taken, (ErrorCode::InvalidRegistration, text));
    for free in [at(9094, "localhost", "INSIDE"), at(9094, "elsewhere", "PLAINTEXT")] {
        assert!(test.controller.register_broker(&free, &test.own).response.is_ok(), "{free:?}");
    }

    test.fence(2).expect("its present registration");
    let planned = test.controller.register_broker(&at(9094, "localhost", "PLAINTEXT"), &test.own);
    test.play(planned).expect("the address of a broker that is gone");
    test.unfence(3).expect("its present registration");
    let returns = test.unfence(2).expect_err("its address is taken");
    assert_eq!(returns.error_code(), ErrorCode::InvalidRegistration);
}

#[test]
fn a_broker_with_a_taken_address_stays_fenced_when_it_wins_an_election() {
    let mut test = ControllerTest::with_brokers(1);
    test.join(2, 1, 0).expect("a valid registration");
    test.unfence(2).expect("its present registration");
    test.create(&[topic("orders", 2, 2)]);
    let endpoints = registration(2, 1).endpoints;
    let own = RegisterBrokerRequest { endpoints, ..registration(1, 2) };
    // The broker registers twice: when it becomes controller, and with its own registration
    // request.
    for _ in 0..2 {
        let planned = test.controller.register_broker(&own, &own);
        test.play(planned).expect("the controller goes on");
        assert!(!test.image.cluster().is_active(BrokerId(1)));
    }
    assert_eq!([0, 1].map(|index| test.partition("orders", index).leader), [Some(BrokerId(2)); 2]);
    let rejected = test.unfence(1).expect_err("its address is taken");
    assert_eq!(rejected.error_code(), ErrorCode::InvalidRegistration);

    test.fence(2).expect("its present registration");
    test.unfence(1).expect("the address of a broker that is gone");
}

#[test]
fn a_directory_that_was_replaced_does_not_get_its_id_back() {
    let mut test = ControllerTest::with_brokers(1);
    test.join(2, 1, 0).expect("a valid registration");
    test.join(2, 2, 1).expect("it has not been let in yet");
    let rejected = test.plan_join(2, 3, 0);
    assert_eq!(rejected.records, []);
    let code = rejected.response.map_err(|error| error.error_code());
    assert_eq!(code, Err(ErrorCode::InvalidRequest));
    test.join(2, 4, 1).expect("the present directory");
}

#[test]
fn a_restored_directory_stays_eligible_only_for_single_replica_partitions() {
    let mut test = ControllerTest::with_brokers(1);
    test.join(2, 1, 0).expect("a valid registration");
    test.unfence(2).expect("its present registration");
    test.controller.config.topic_defaults.min_insync_replicas = 2;
    test.create(&[topic("alone", 2, 1), topic("both", 2, 2), topic("late", 2, 2)]);
    let min_insync = MetadataRecord::Config {
        resource: ConfigResource::Topic("both".to_owned()),
        key: "min.insync.replicas".to_owned(),
        value: Some("2".to_owned()),
    };
    test.play(ControllerResult { records: vec![min_insync], response: () });
    // Broker 1 left the ISR only a few records behind, so it may have more than broker 2's backup.
    let led = |number: &i32| test.partition("late", *number).leader == Some(BrokerId(2));
    let late = (0..2).find(led).expect("each broker leads one of them");
    let next = PartitionEpoch(test.partition("late", late).partition_epoch.0 + 1);
    let behind = PartitionChange {
        isr: Some(vec![BrokerId(2)]),
        ..PartitionChange::new(test.topic_id("late"), late, next)
    };
    let records = vec![MetadataRecord::PartitionChange(behind)];
    test.play(ControllerResult { records, response: () });
    test.fence(2).expect("its present registration");
    assert_eq!(test.partition("both", 1).elr, [BrokerId(2)]);
    assert_eq!(test.partition("late", late).elr, [BrokerId(2)]);
    let copy = RegisterBrokerRequest { raft_id: 999, ..registration(2, 2) };
    let planned = test.controller.register_broker(&copy, &test.own);
    test.play(planned).expect("the same directory");
    assert_eq!(test.partition("both", 1).elr, []);
    assert_eq!(test.partition("alone", 1).elr, [BrokerId(2)]);
    test.unfence(2).expect("its present registration");
    assert_eq!(test.partition("alone", 1).leader, Some(BrokerId(2)));
    let late = test.partition("late", late);
    assert_eq!((late.leader, &*late.last_known_elr), (None, &[BrokerId(1)][..]));
}

#[test]
fn a_suspect_replica_does_not_lead_if_another_replica_is_complete() {
    let mut test = ControllerTest::with_brokers(1);
    test.controller.config.topic_defaults.min_insync_replicas = 2;
    for broker_id in [2, 3] {
        test.join(broker_id, 1, 0).expect("a valid registration");
        test.unfence(broker_id).expect("its present registration");
    }
    test.create(&[topic("copied", 3, 3), topic("alone", 3, 1)]);
    // All brokers stop, and broker 2 comes back first.
    for broker_id in [1, 3, 2] {
        test.fence(broker_id).expect("its present registration");
    }
    let is_there = |number: &i32| test.partition("alone", *number).replicas == [BrokerId(2)];
    let partition = (0..3).find(is_there).expect("each broker has one");
    assert_eq!(test.partition("copied", partition).elr.len(), 2);
    let ids = ["copied", "alone"].map(|name| test.topic_id(name));
    let suspects = ids.map(|topic_id| TopicIdPartition { topic_id, partition }).into();
    let back = RegisterBrokerRequest { suspects, ..registration(2, 2) };
    let planned = test.controller.register_broker(&back, &test.own);
    test.play(planned).expect("the same directory");
    test.unfence(2).expect("its present registration");
    assert_eq!(test.partition("alone", partition).leader, Some(BrokerId(2)), "nobody has more");
    let copied = test.partition("copied", partition);
    assert_eq!((copied.leader, &*copied.elr), (None, &[BrokerId(3)][..]));
    let other = (0..3).find(|number| *number != partition).expect("there are three");
    assert_eq!(test.partition("copied", other).leader, Some(BrokerId(2)));
    test.unfence(3).expect("its present registration");
    assert_eq!(test.partition("copied", partition).leader, Some(BrokerId(3)));

    // Broker 2 replicates the partition again and rejoins the ISR. Later it becomes the controller.
    let member = |id| {
        let known = test.image.cluster().broker(BrokerId(id)).expect("it is registered");
        (known.broker_id, known.broker_epoch)
    };
    let copied = test.partition("copied", partition);
    let isr_change = IsrRequest {
        id: TopicIdPartition { topic_id: ids[0], partition },
        leader_epoch: copied.leader_epoch,
        partition_epoch: copied.partition_epoch,
        isr: vec![member(3), member(2)],
    };
    let planned =
        test.controller.alter_isr(BrokerId(3), member(3).1, &[isr_change], &Default::default());
    test.play(planned).expect("its present registration");
    for broker_id in [3, 2] {
        test.fence(broker_id).expect("its present registration");
    }
    let planned = test.controller.register_broker(&back, &back);
    test.play(planned).expect("the same process");
    assert_eq!(test.partition("copied", partition).leader, Some(BrokerId(2)));
}
