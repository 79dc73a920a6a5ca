//! Tests of restores that stall, and of their cancellation.

use super::{restores::commit_offset, *};
use crate::three_broker_cluster::{start_three_nodes_with_store, voters};

#[track_caller]
fn cancel(test: &BrokerTest) {
    call(test, &BackupRequest::Cancel(progress(test).source)).expect("a cancellation");
    assert_eq!(await_restore(test).as_deref(), Some("it was cancelled"));
}

#[test]
fn any_node_cancels_a_restore_whose_hold_is_denied() {
    let (source, store) = with_backups(&[]);
    source.create_topic("topic", 1, &[]);
    let point = take_point(&source);
    *store.read_only.lock().expect("no panic") = Some(point.reference.prefix.clone());
    let nodes = start_three_nodes_with_store(SETTINGS, Some(remote_parts(&store)));
    wait_until("all vote", || voters(&nodes[0]) == 3);
    for test in nodes.iter().map(|node| &node.test) {
        let query =
            PointQuery { topic: topic_query("topic", "topic").topic, ..cluster_query(&point) };
        wait_until("the node knows of no restore", || {
            preview(test, query.clone()).is_ok_and(|point| point.obstacle.is_none())
        });
        begin_restore(test, query);
        wait_until("it stalls", || progress(test).error.is_some_and(|it| it.contains("denied")));
        cancel(test);
    }
    let kind = ProblemKind::RestoreFailing;
    wait_until("all are healthy", || nodes.iter().all(|it| problems(&it.test, kind).is_empty()));
}

#[test]
fn a_restore_that_hangs_in_any_phase_is_cancelled_and_leaves_no_topic_and_no_hold() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    commit_offset(&test, "topic", 0);
    take_point(&test);
    let offsets_pack = store.keys(".pack").remove(0);
    write(&test, "topic", 0..30);
    let point = take_point(&test);
    let records_pack = store.keys(".pack").into_iter().max_by_key(|it| store.objects()[it].len());
    let target = new_cluster(&store, MemFileSystem::new(), &[]);
    for (key, unfinished) in
        [("/holds/", 0), (&offsets_pack, 1), (&records_pack.expect("a pack"), 1)]
    {
        store.hold(Some(key));
        begin_restore(&target, cluster_query(&point));
        wait_until("the restore waits", || store.has_held());
        assert_eq!(progress(&target).unfinished.len(), unfinished, "{key}");
        cancel(&target);
        store.hold(Some(key).filter(|key| key.ends_with(".pack")));
        wait_until("the hold is gone", || holds(&store) == 0);
        let topics = target.metadata(12).topics;
        assert!(topics.iter().all(|topic| topic.is_internal), "{key}: {topics:?}");
    }
    store.hold(None);
    restore(&target, cluster_query(&point));
    assert_eq!(read(&target, "topic"), read(&test, "topic"));
}

#[test]
fn a_stalled_restore_makes_no_point_partial_and_those_points_name_its_topic() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    write(&test, "topic", 0..30);
    take_point(&test);
    let pack = store.keys(".pack").into_iter().max_by_key(|key| store.objects()[key].len());
    store.hold(pack.as_deref());
    begin_restore(&test, topic_query("topic", "stalled"));
    wait_until("the leader loads", || store.has_held());
    let point = take_any_point(&test);
    assert_eq!(
        (&point.failed[..], &point.unrestored_topics[..]),
        (&[][..], &["stalled".to_owned()][..])
    );
    assert!(point.reference.name.ends_with(".complete"), "{point:?}");
    let refused = preview(&test, topic_query("stalled", "other"));
    assert!(refused.is_err_and(|(_, text)| text.contains("was still being restored")));

    store.hold(None);
    assert_eq!((await_restore(&test), take_point(&test).topics), (None, 2));
    let target = new_cluster(&store, MemFileSystem::new(), &[]);
    restore(&target, cluster_query(&point));
    assert_eq!((target.metadata(12).topics.len(), offsets(&target, "topic").len()), (1, 30));
}

#[test]
fn a_restore_that_waits_for_a_chunk_writes_no_further_object() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, REMOTE_ONLY);
    fill(&test, 0..30);
    await_remote_only(&test, 30);
    let point = take_point(&test);
    test.stop();
    let chunk = store.keys(".chunk").remove(0);
    store.objects().remove(&chunk);
    let target = new_cluster(&store, MemFileSystem::new(), &[]);
    begin_restore(&target, cluster_query(&point));
    let [first, later] = [1.0, 4.0].map(|attempts| {
        wait_until("the copy fails", || failures(&target, "restore", "damage") >= attempts);
        store.keys(".manifest")
    });
    assert_eq!(first, later);
}
