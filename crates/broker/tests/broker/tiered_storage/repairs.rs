//! Tests of damaged remote logs whose records a replica still has.

use tidelog_protocol::{
    extensions::{
        loss::{LossRequest, TAG, decode, encode},
        problem_kinds::ProblemKind,
    },
    kafka_protocol::messages::{DescribeClusterRequest, ElectLeadersRequest},
};

use super::{
    backups::{problems, take_point, verify, with_backups},
    replicas::{assign, await_leadership, move_to},
    *,
};
use crate::{
    admin_apis::delete_records, harness::RUNTIME,
    three_broker_cluster::start_three_nodes_with_store,
};

/// The settings of a tiered topic that keeps all records on the disk too.
const BOTH_TIERS: &[(&str, &str)] = &[REMOTE_ONLY[0], REMOTE_ONLY[2], ("min.insync.replicas", "1")];

fn damage(test: &BrokerTest) -> String {
    problems(test, ProblemKind::RemoteLogDamaged).concat()
}

/// Changes one bit of the batch at this offset in the store.
fn flip(store: &MemoryStore, offset: i64) {
    let start = [&offset.to_be_bytes()[..], &record(NOW_MS)[8..12]].concat();
    for key in store.keys(".chunk") {
        let mut bytes = store.objects()[&key].to_vec();
        if let Some(position) = bytes.windows(start.len()).position(|it| it == start) {
            bytes[position + 100] ^= 1;
            store.objects().insert(key, bytes.into());
        }
    }
}

fn upload(test: &BrokerTest) {
    fill(test, 0..60);
    wait_until("full chunks are uploaded", || offset(test, LATEST_TIERED) > 50);
}

#[test]
fn lost_chunks_and_manifests_are_uploaded_again_from_the_log_start_on() {
    for ending in [".chunk", ".manifest"] {
        let (test, store) = with_backups(&[]);
        test.create_topic("topic", 1, BOTH_TIERS);
        upload(&test);
        assert_eq!(delete_records(&test, "topic", 3), (0, 3));
        let point = take_point(&test);
        store.objects().retain(|key, _| !key.ends_with(ending));
        let named = verify(&test, &point).len();
        assert_eq!(named.min(2), if ending == ".chunk" { 2 } else { 1 }, "{ending}");
        wait_until("the repair is confirmed", || damage(&test).is_empty());
        set_topic_config(&test, &[REMOTE_ONLY[1]]);
        await_remote_only(&test, 60);
        assert_eq!(read_to_end(&test, 3), Vec::from_iter(3..60), "{ending}");
    }
}

#[test]
fn local_retention_stops_at_a_damaged_block_until_only_its_chunk_is_replaced() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, BOTH_TIERS);
    upload(&test);
    let point = take_point(&test);
    flip(&store, 23);
    *store.read_only.lock().expect("no panic") = Some(".chunk".to_owned());
    assert_eq!(verify(&test, &point).len(), 1);
    wait_until("the repair fails", || damage(&test).contains("access is denied"));
    set_topic_config(&test, &[REMOTE_ONLY[1]]);
    await_remote_only(&test, 22);
    assert!(offset(&test, EARLIEST_LOCAL) <= 23);

    let chunks = store.keys(".chunk").len();
    *store.read_only.lock().expect("no panic") = None;
    await_remote_only(&test, 60);
    assert_eq!(read_to_end(&test, 0), Vec::from_iter(0..60));
    assert!(store.keys(".chunk").len() < 2 * chunks, "the intact chunks stay");
}

#[test]
fn a_follower_replaces_a_chunk_that_its_leader_has_never_had() {
    let store = MemoryStore::default();
    let nodes = start_three_nodes_with_store(SETTINGS, Some(remote_parts(&store)));
    let [old, new] = [&nodes[0], &nodes[1]];
    wait_until("all are registered", || old.test.metadata(12).brokers.len() == 3);
    old.test.create_topic("topic", 1, BOTH_TIERS);
    move_to(old);
    await_leadership(old);
    let replicas =
        || new.test.metadata(12).topics.pop().map(|it| it.partitions[0].replica_nodes.len());
    wait_until("the other replicas are gone", || replicas() == Some(1));
    upload(&old.test);
    assign(old, &[new.id, old.id]);
    let elect = ElectLeadersRequest::default().with_topic_partitions(None);
    wait_until("the new replica leads", || {
        old.test.call(2, &elect);
        offset_of(&new.test, 11, LATEST).0 == 0
    });
    flip(&store, 0);
    // The repair may end before a fetch gets the error.
    let read = || batches(&Fetch::default().call(&new.test));
    wait_until("the leader reads the new chunk", || !read().is_empty());
    assert!(failures(&new.test, "read", "damage") > 0.0);
    assert_eq!(read_to_end(&new.test, 0), Vec::from_iter(0..60));
    wait_until("the repair is confirmed", || damage(&new.test).is_empty());
}

/// Sends the request that follows a trim, and returns its notes.
fn give_up_store(test: &BrokerTest) -> String {
    let _timers = RUNTIME.enter();
    let request = LossRequest::GiveUpStore { topic: "topic".to_owned(), partitions: vec![0] };
    let fields = [(TAG, encode(&request))].into();
    let response =
        test.call(0, &DescribeClusterRequest::default().with_unknown_tagged_fields(fields));
    assert_eq!(response.error_code, 0, "{:?}", response.error_message);
    decode::<Vec<String>>(&response.unknown_tagged_fields[&TAG]).expect("notes").concat()
}

#[test]
fn only_an_operator_gives_up_a_missing_store_and_that_outlasts_a_restart() {
    let (test, store) = with_topic(&[]);
    fill(&test, 0..20);
    await_remote_only(&test, 20);
    set_topic_config(&test, &[("local.retention.bytes", "-2")]);
    fill(&test, 20..60);
    wait_until("full chunks are uploaded", || offset(&test, LATEST_TIERED) > 50);
    assert_eq!(give_up_store(&test), "");
    let fs = test.stop();
    store.objects().clear();
    let test = start(remote_parts(&store), fs, &[]);
    assert!(give_up_store(&test).contains("its leader lacks offsets 0 to 19"));

    assert_eq!(delete_records(&test, "topic", 20), (0, 20));
    let failed = failures(&test, "maintain", "unavailable");
    wait_until("the store stays rejected", || {
        failures(&test, "maintain", "unavailable") > failed + 3.0
    });
    let reported = || problems(&test, ProblemKind::RemoteSweepFailing).concat();
    wait_until("the partition is named", || reported().contains("for topic-0"));
    assert_eq!((offset(&test, LATEST_TIERED) > 50, store.keys("")), (true, vec![]));

    assert!(give_up_store(&test).contains("will upload its records again"));
    let test = restart(test, &store);
    set_topic_config(&test, &[REMOTE_ONLY[1]]);
    await_remote_only(&test, 60);
    assert_eq!(read_to_end(&test, 20), Vec::from_iter(20..60));
}
