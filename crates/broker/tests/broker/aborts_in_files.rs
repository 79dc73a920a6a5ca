//! Tests that Fetch lists the aborted transactions that a partition has moved to files.

use std::path::PathBuf;

use tidelog_journal::env::FileSystem;

use crate::{
    admin_apis::delete_records,
    harness::{ABORTS_PER_FILE, BrokerTest},
    record_helpers::{Fetch, batches, partition_of},
    three_broker_cluster::wait_until,
    transactional_producer::{Producer, V2, aborts_once_stable},
};

/// Each aborted transaction has one record and a marker.
const END_OFFSET: i64 = 2 * (2 * ABORTS_PER_FILE as i64 + 3);

fn files(test: &BrokerTest) -> Vec<PathBuf> {
    let is_abort_file = |path: &PathBuf| path.extension().is_some_and(|it| it == "aborted");
    test.fs.files().into_iter().filter(is_abort_file).collect()
}

/// Reads from offset 2 on, and checks that each response lists exactly the aborts of its records.
fn check_fetches(test: &BrokerTest) {
    for max_bytes in [1, 500, 1 << 20] {
        let mut offset = 2;
        while offset < END_OFFSET {
            let request = Fetch { offset, max_bytes, ..Fetch::default() }.request();
            let data = partition_of(test.call(12, &request.with_isolation_level(1)));
            let end = batches(&data).last().expect("a batch").0 + 1;
            let listed = data.aborted_transactions.iter().flatten().map(|it| it.first_offset);
            let expected: Vec<i64> = (offset - offset % 2..end).step_by(2).collect();
            assert_eq!(listed.collect::<Vec<_>>(), expected, "{max_bytes} bytes at {offset}");
            offset = end;
        }
    }
}

#[test]
fn a_fetch_lists_the_aborts_in_files_and_restores_a_lost_file() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let mut producer = Producer::init(&test, V2);
    for _ in 0..END_OFFSET / 2 {
        producer.write(&test, "topic", 0);
        producer.abort();
    }
    aborts_once_stable(&test, "topic", END_OFFSET);
    assert_eq!(delete_records(&test, "topic", 2), (0, 2)); // which spills the log
    wait_until("aborts move to files", || files(&test).len() == 2);
    check_fetches(&test);

    // The first file is complete once the second one exists.
    test.fs.remove_file(&files(&test)[0]).unwrap();
    check_fetches(&test);
    wait_until("the file is restored", || files(&test).len() == 2);

    let test = test.restart();
    check_fetches(&test);
    assert_eq!(delete_records(&test, "topic", END_OFFSET), (0, END_OFFSET));
    wait_until("the files are deleted", || files(&test).is_empty());
}
