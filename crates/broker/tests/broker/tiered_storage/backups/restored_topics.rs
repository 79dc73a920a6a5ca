//! Tests of the producers and the retention of a topic after its restore.

use super::*;
use crate::{record_helpers::idempotent, transactional_producer::retry};

const HOUR_MS: i64 = 3_600_000;

/// Returns the offset at which the topic `copy` has a batch of one record.
fn send(test: &BrokerTest, producer_id: i64, epoch: i16, sequence: i32) -> i64 {
    retry(|| produce(test, "copy", idempotent(producer_id, epoch, sequence, &["new"])))
}

#[test]
fn restored_batches_never_make_a_new_one_a_duplicate_or_out_of_order() {
    for settings in [&[], REMOTE_ONLY] {
        let (test, store) = with_backups(&[]);
        test.create_topic("topic", 1, settings);
        for (producer_id, epoch) in [(1, 0), (2, 0), (3, 5), (4, 0)] {
            retry(|| produce(&test, "topic", idempotent(producer_id, epoch, 0, &["old"])));
        }
        if settings == REMOTE_ONLY {
            await_remote_only(&test, 4);
        }
        take_point(&test);
        restore(&test, topic_query("topic", "copy"));
        let offsets = [send(&test, 1, 0, 0), send(&test, 2, 0, 9), send(&test, 3, 0, 0)];
        assert_eq!(offsets, [4, 5, 6], "{settings:?}");

        let test = start(remote_parts(&store), test.stop(), BACKUPS);
        let (retried, first) = (send(&test, 1, 0, 0), send(&test, 4, 0, 0));
        assert_eq!((retried, first), (4, 7), "after a restart, with {settings:?}");
    }
}

#[test]
fn a_producer_that_connects_as_a_cluster_restore_begins_loses_no_record() {
    let (test, store) = with_backups(&[]);
    test.create_topic("copy", 1, &[]);
    assert_eq!(send(&test, 0, 0, 0), 0);
    let restored = new_cluster(&store, MemFileSystem::new(), &[]);
    restore(&restored, cluster_query(&take_point(&test)));
    assert_eq!(send(&restored, 0, 0, 0), 1);
}

/// Restores a topic with 20 records and a minute's retention, and lets an hour pass.
fn an_hour_after_a_restore(settings: &[(&str, &str)]) -> BrokerTest {
    let (test, _store) = with_backups(&[]);
    let settings = [&[("retention.ms", "60000")], settings].concat();
    for topic in ["topic", "witness"] {
        test.create_topic(topic, 1, &settings);
        write(&test, topic, 0..20);
    }
    delete_topic(&test, "topic");
    restore(&test, topic_query("topic", "topic"));
    test.advance_ms(HOUR_MS);
    wait_until("retention has run", || offsets(&test, "witness").is_empty());
    assert_eq!(offsets(&test, "topic").len(), 20);
    test
}

#[test]
fn restored_records_expire_by_age_only_after_a_day() {
    let test = an_hour_after_a_restore(&[("segment.bytes", "1024")]);
    test.advance_ms(24 * HOUR_MS);
    // A change of any setting spares the wait for the controller's next check.
    assert_eq!(test.set_on_all_brokers("backup.enable", "false"), 0);
    wait_until("the records expire", || offsets(&test, "topic").is_empty());
}

#[test]
fn new_records_expire_as_usual_and_take_the_restored_ones_with_them() {
    for settings in [&[("segment.bytes", "1024")], REMOTE_ONLY] {
        let test = an_hour_after_a_restore(settings);
        assert_eq!(produce(&test, "topic", record(NOW_MS + HOUR_MS)), (0, 20));
        test.advance_ms(2 * 60_000);
        wait_until("all records expire", || offset(&test, EARLIEST) == 21);
    }
}

#[test]
fn setting_retention_ms_lets_restored_records_expire() {
    let test = an_hour_after_a_restore(&[("segment.bytes", "1024")]);
    set_topic_config(&test, &[("retention.ms", "60000")]);
    wait_until("the records expire", || offsets(&test, "topic").is_empty());
}
