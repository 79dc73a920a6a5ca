//! Tests OffsetFetch for a partition of which the consumer has learned before its coordinator.

use kafka_protocol::messages::{
    CreatePartitionsRequest, OffsetFetchRequest, create_partitions_request::CreatePartitionsTopic,
    offset_fetch_request::OffsetFetchRequestTopic,
};
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    frozen_threads::FrozenThreads,
    groups::{group_coordinated_by, group_id},
    mirror::Commands,
    wire::topic_name,
};
use tidelog_types::ErrorCode;

use crate::options;

#[test]
fn a_consumer_retries_until_its_coordinator_knows_an_added_partition() {
    let options = options().set("offsets.topic.num.partitions", "3");
    let cluster = Cluster::start(3, options.expect_log("a thread is stuck"));
    let (controller, coordinator) = (&cluster[cluster.leader()], cluster.follower());
    let group = group_coordinated_by(&mut controller.wire(), coordinator);
    let reset = format!("tidelog group reset {group} --create -t t --to end --yes");
    Commands(controller.bootstrap()).succeed(&["tidelog topic create t -p 1", &reset]);
    let topic = OffsetFetchRequestTopic::default().with_name(topic_name("t"));
    let request = OffsetFetchRequest::default()
        .with_group_id(group_id(&group))
        .with_topics(Some(vec![topic.with_partition_indexes(vec![1])]));
    let fetch = || {
        let response = cluster[coordinator].wire().call(&request, 7).expect("a response");
        let offset = response.topics.first().map(|it| it.partitions[0].committed_offset);
        offset.ok_or(response.error_code)
    };
    wait_until("the partition has no offset", CLUSTER_TIMEOUT, || {
        fetch().inspect(|offset| assert_eq!(*offset, -1)).is_ok()
    });

    let frozen = FrozenThreads::of(&cluster[coordinator], "publisher");
    let grown = CreatePartitionsTopic::default().with_name(topic_name("t")).with_count(2);
    let grow = CreatePartitionsRequest::default().with_topics(vec![grown.with_assignments(None)]);
    let response = controller.wire().call(&grow.with_timeout_ms(30_000), 3).expect("a response");
    assert_eq!(response.results[0].error_code, 0);
    assert_eq!(fetch(), Err(ErrorCode::CoordinatorLoadInProgress.code()));
    drop(frozen);
    wait_until("it starts at its first record", CLUSTER_TIMEOUT, || fetch() == Ok(0));
}
