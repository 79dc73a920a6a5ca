//! Find, DescribeTransactions, ListTransactions and the summary for metrics.

use super::*;
use crate::transaction::request::{ListTransactions, TransactionListing};

#[test]
fn find_reports_the_partitions_that_will_get_a_marker() {
    let queries = [(PRODUCER_ID, 0), (PRODUCER_ID, 1), (PRODUCER_ID - 1, 0), (UNUSED_ID, 0)];
    let queries = queries.map(|(id, index)| (ProducerId(id), partition(index))).to_vec();
    for state in TransactionState::ALL {
        // In the last epoch, the markers have the old producer id and the producer has a new one.
        let mut test = ShardTest::in_state(state, LAST_EPOCH, V2);
        let is_unfinished = matches!(state, Ongoing | PrepareCommit | PrepareAbort);
        let expected = TransactionResponse::Found(vec![is_unfinished, false, false, false]);
        let find = TransactionRequest::Find { queries: queries.clone(), after_write: false };
        assert_eq!(test.plan(&find).events, []);
        assert_eq!(test.send(find), Some(expected), "{state:?}");
    }
}

#[test]
fn find_after_write_logs_a_record_that_changes_nothing() {
    let mut test = ShardTest::in_state(Ongoing, 5, V1);
    let (before, records) = (test.shard.clone(), test.log.len());
    test.send(TransactionRequest::Find { queries: Vec::new(), after_write: true });
    assert_eq!((&test.shard, test.log.len()), (&before, records + 1));
    test.fail_over();
    assert_eq!(test.log.len(), 1);
}

#[test]
fn describe_returns_the_newest_transaction() {
    let mut test = ShardTest::at_epoch(5);
    test.advance(Duration::from_secs(1));
    test.send(add(producer(5), &[2], V1));
    test.advance(Duration::from_secs(1));
    test.send(add(producer(5), &[1], V1));
    let expected = TransactionDescription {
        state: Ongoing,
        producer: producer(5),
        timeout_ms: TIMEOUT_MS,
        start_time_ms: START_MS + 1000,
        partitions: vec![partition(1), partition(2)],
    };
    assert_eq!(test.describe(), expected);
    let summary = TransactionSummary { ids: 1, open: 1, oldest_open: Some(Duration::from_secs(1)) };
    assert_eq!(test.shard.summary(test.now), summary);
    for (id, code) in [("", ErrorCode::InvalidRequest), ("x", ErrorCode::TransactionalIdNotFound)] {
        let response = test.send(TransactionRequest::Describe(vec![id.into()]));
        assert_eq!(response, Some(TransactionResponse::Described(vec![Err(code)])));
    }
}

#[test]
fn list_returns_the_ids_that_match_all_filters() {
    let mut test = ShardTest::in_state(Ongoing, 5, V1);
    test.advance(Duration::from_secs(1));
    test.send(InitProducerId { transactional_id: "new".into(), ..init(None) });
    test.send(AddPartitions { transactional_id: "new".into(), ..add(rotated(0), &[0], V1) });
    test.send(EndTxn { transactional_id: "new".into(), ..end(rotated(0), Abort, V1) });
    let [old, new] = [(ID, PRODUCER_ID, Ongoing), ("new", UNUSED_ID, PrepareAbort)].map(
        |(id, producer_id, state)| TransactionListing {
            transactional_id: id.into(),
            producer_id: ProducerId(producer_id),
            state,
        },
    );
    for (states, producer_ids, duration_ms, expected) in [
        (vec![], vec![], None, vec![old.clone(), new.clone()]),
        (vec![Empty, Ongoing], vec![], None, vec![old.clone()]),
        (vec![], vec![new.producer_id], None, vec![new.clone()]),
        (vec![Ongoing], vec![new.producer_id], None, vec![]),
        (vec![], vec![], Some(999), vec![old]),
        (vec![], vec![], Some(1000), vec![]),
    ] {
        let list = TransactionRequest::List(ListTransactions { states, producer_ids, duration_ms });
        assert_eq!(test.send(list), Some(TransactionResponse::Listed(expected)));
    }
}
