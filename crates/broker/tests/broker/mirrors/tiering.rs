//! Tests of mirrored topics in the remote store: tiered, and restored from a backup.

use super::*;
use crate::tiered_storage::{
    self, EARLIEST_LOCAL, REMOTE_ONLY,
    backups::{BACKUPS, cluster_query, new_cluster, restore, take_point, topic_query},
    memory_store::MemoryStore,
    remote_parts,
};

#[test]
fn a_tiered_copy_leaves_the_disk_stays_readable_and_gets_a_new_replica() {
    let topics = [("topic", 0), ("far", FAR)];
    let source = MemorySource::with_topics(&topics.map(|it| it.0), &[("retention.ms", "1")]);
    for (topic, start) in topics {
        source.log(topic, |log| (log.start, log.end) = (start, start));
    }
    let remote = Some(remote_parts(&MemoryStore::default()));
    let nodes = start_cluster(&source, remote, tiered_storage::SETTINGS);
    let (first, new) = (&nodes[0].test, &nodes[2].test);
    create(first, definition(REMOTE_ONLY));
    for (topic, start) in topics {
        move_to(topic, &[&nodes[0], &nodes[1]]);
        source.log(topic, |log| log.fill(40));
        wait_until("local retention deletes", || offset(first, topic, EARLIEST_LOCAL) > start + 20);
        await_copy(first, &source, topic);
        move_to(topic, &[&nodes[2], &nodes[0], &nodes[1]]);
        source.log(topic, |log| log.fill(5));
        await_copy(new, &source, topic);
        source.log(topic, |log| log.start += 15);
        cycle_until(new, "the log start follows", || offset(new, topic, EARLIEST) == start + 15);
        await_copy(new, &source, topic);
    }
}

#[test]
fn a_restore_promotes_a_mirrored_topic_at_its_cut_and_a_promoted_one_keeps_its_cut_over() {
    let (source, store) = (MemorySource::with_topics(&["topic"], &[]), MemoryStore::default());
    source.log("topic", |log| {
        log.append(&idempotent(7, 0, 0, &["copied"]));
        log.append(&transactional(8, 0, "open"));
    });
    let settings = [tiered_storage::SETTINGS, BACKUPS].concat();
    let test = start_on(MemFileSystem::new(), &source, Some(remote_parts(&store)), &settings);
    create(&test, definition(&[]));
    await_copy(&test, &source, "topic");
    let mirrored = take_point(&test);
    let send =
        |test: &BrokerTest, topic| retry(|| produce(test, topic, idempotent(7, 0, 0, &["own"])));
    restore(&test, topic_query("topic", "renamed"));
    assert_eq!(send(&test, "renamed"), 3);

    source.log("topic", |log| {
        log.end_transaction(8, Commit);
        log.fill(2);
    });
    await_copy(&test, &source, "topic");
    force(&test, None);
    assert_eq!(produce(&test, "topic", batch(&["own"])), (0, 5));
    let promoted = take_point(&test);
    for (point, aborted, cut_over, end) in [(mirrored, vec![1], 3, 3), (promoted, vec![], 5, 6)] {
        let restored = new_cluster(&store, MemFileSystem::new(), &[]);
        restore(&restored, cluster_query(&point));
        assert_eq!(send(&restored, "topic"), end);
        assert_eq!(aborts_once_stable(&restored, "topic", end), aborted);
        assert_eq!(epoch_end(&restored, -1, SOURCE_EPOCH), (0, SOURCE_EPOCH, cut_over));
    }
}

#[test]
fn a_tiered_topic_that_the_source_begins_to_compact_is_reported_and_still_copied() {
    let (source, store) = (MemorySource::with_topics(&["topic"], &[]), MemoryStore::default());
    let start = |fs| start_on(fs, &source, Some(remote_parts(&store)), tiered_storage::SETTINGS);
    source.log("topic", |log| log.fill(3));
    let test = start(MemFileSystem::new());
    create(&test, definition(&[("remote.storage.enable", "true")]));
    await_copy(&test, &source, "topic");
    let disk = test.stop();
    source.change(|cluster| {
        cluster.topic("topic").configs.insert("cleanup.policy".into(), "compact".into());
        cluster.log("topic").fill(3);
        cluster.log("topic").compact(&[2, 3]);
        cluster.commit("group", "topic", 5);
    });
    let test = start(disk);
    cycle_until(&test, "a round completes", || committed(&test, "group", "topic").0 == 5);
    assert!(run_cycle(&test).contains("now compacted at the source, but it is tiered"));
}
