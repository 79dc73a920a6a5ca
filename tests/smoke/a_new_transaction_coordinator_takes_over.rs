//! Tests that a transaction commits soon after its coordinator, which has many ids, was killed.

use std::time::{Duration, Instant};

use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, EndTxnRequest, FindCoordinatorRequest, InitProducerIdRequest,
    InitProducerIdResponse, TransactionalId,
};
use tidelog_testkit::{check_speed, sized};
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    cluster_under_load::{REPLICAS, options},
    external_programs::wait_until,
    groups::group_id,
    topics::{leader_of, wait_until_in_sync},
    wire::{Wire, text},
};

const STATE: &str = "__transaction_state";
const ID: &str = "survivor";
/// The number of InitProducerId requests in flight while the coordinator is filled.
const WINDOW: usize = 500;

#[test]
fn an_open_transaction_commits_within_a_second_of_its_coordinators_death() {
    // One partition, so that the new coordinator takes over all ids.
    let options = options().set("transaction.state.log.num.partitions", "1");
    let mut cluster = Cluster::start(3, options.set("offsets.topic.num.partitions", "1"));
    wait_until("there is a coordinator", CLUSTER_TIMEOUT, || {
        coordinator(&mut cluster[1].wire()).is_some()
    });
    wait_until_in_sync(&cluster, STATE, REPLICAS);
    wait_until_in_sync(&cluster, "__consumer_offsets", REPLICAS);
    let victim = leader_of(&cluster[1], STATE, 0);
    let mut wire = cluster[victim].wire();
    let ids: Vec<_> = (0..sized(2_000, 100_000)).map(|number| format!("job-{number}")).collect();
    for window in ids.chunks(WINDOW) {
        init_all(&mut wire, window);
    }
    let producer = init_all(&mut wire, &[ID.to_owned()]).remove(0);
    let add = AddOffsetsToTxnRequest::default()
        .with_transactional_id(TransactionalId(text(ID)))
        .with_producer_id(producer.producer_id)
        .with_producer_epoch(producer.producer_epoch)
        .with_group_id(group_id("group"));
    assert_eq!(wire.call(&add, 3).expect("the node responds").error_code, 0);

    let end = EndTxnRequest::default()
        .with_transactional_id(TransactionalId(text(ID)))
        .with_producer_id(producer.producer_id)
        .with_producer_epoch(producer.producer_epoch)
        .with_committed(true);
    let mut survivor = cluster[victim % 3 + 1].wire();
    let killed_at = Instant::now();
    cluster[victim].kill();
    wait_until("the new coordinator commits", CLUSTER_TIMEOUT, || {
        let found = coordinator(&mut survivor).filter(|node| *node != victim);
        found.is_some_and(|node| {
            cluster[node].wire().call(&end, 3).expect("the node responds").error_code == 0
        })
    });
    check_speed("the takeover", killed_at.elapsed(), Duration::from_secs(1));

    let mut wire = cluster[coordinator(&mut survivor).expect("a coordinator")].wire();
    let epochs = init_all(&mut wire, &ids[..WINDOW]).into_iter().map(|it| it.producer_epoch);
    assert_eq!(epochs.min(), Some(1), "the new coordinator knows the ids");
}

fn coordinator(wire: &mut Wire) -> Option<usize> {
    let request = FindCoordinatorRequest::default().with_key_type(1).with_key(text(ID));
    usize::try_from(wire.call(&request, 3).expect("the node responds").node_id.0).ok()
}

/// Sends InitProducerId for each id, and again for those that fail, as they may while the broker
/// waits for a block of producer ids.
fn init_all(wire: &mut Wire, ids: &[String]) -> Vec<InitProducerIdResponse> {
    let (mut pending, mut responses): (Vec<_>, _) = (ids.iter().collect(), Vec::new());
    wait_until("all ids are initialized", CLUSTER_TIMEOUT, || {
        for id in &pending {
            let request = InitProducerIdRequest::default()
                .with_transactional_id(Some(TransactionalId(text(id))))
                .with_transaction_timeout_ms(600_000);
            wire.send(&request, 4).expect("the node responds");
        }
        pending.retain(|_| {
            let response = wire.receive::<InitProducerIdRequest>(4).expect("the node responds");
            let has_failed = response.error_code != 0;
            responses.extend((!has_failed).then_some(response));
            has_failed
        });
        pending.is_empty()
    });
    responses
}
