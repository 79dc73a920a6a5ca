//! Tests of what the sweep keeps of backups.

use super::*;

/// Returns whether an object has this text in a record.
fn is_stored(store: &MemoryStore, text: &str) -> bool {
    store.objects().values().any(|bytes| bytes.windows(text.len()).any(|it| it == text.as_bytes()))
}

pub(super) fn take_points_often(test: &BrokerTest) {
    shorten_retention(test);
    assert_eq!(test.set_on_all_brokers("backup.interval.ms", "1000"), 0);
}

#[test]
fn a_deleted_topic_leaves_the_store_although_a_quiet_one_shared_its_pack() {
    let (test, store) = with_backups(&[]);
    take_point(&test);
    for topic in ["deleted", "quiet"] {
        test.create_topic(topic, 1, &[]);
        put(&test, topic, "key", Some(&format!("{topic} value")));
    }
    delete_topic(&test, "deleted");
    assert_eq!(store.keys(".pack").len(), 1);
    take_points_often(&test);
    wait_until("its records go", || !is_stored(&store, "deleted value"));
    let refused = preview(&test, topic_query("deleted", "deleted"));
    assert_eq!(refused.map_err(|it| it.0), Err(ErrorCode::ResourceNotFound));
    assert_eq!(test.set_on_all_brokers("backup.retention.ms", "3600000"), 0);
    take_point(&test);
    restore(&test, topic_query("quiet", "restored"));
    assert_eq!(read(&test, "restored"), read(&test, "quiet"));
}

#[test]
fn the_last_complete_point_stays_for_as_long_as_no_other_follows() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, REMOTE_ONLY);
    test.create_topic("plain", 1, &[]);
    fill(&test, 0..30);
    await_remote_only(&test, 30);
    write(&test, "plain", 0..30);
    let (earlier, point) = (take_point(&test), take_point(&test));
    for topic in ["topic", "plain"] {
        assert_eq!(crate::admin_apis::delete_records(&test, topic, 30), (0, 30));
    }
    shorten_retention(&test);
    await_sweep(&store, &point.reference.prefix);
    assert_eq!((store.keys(&earlier.reference.name), verify(&test, &point)), (vec![], vec![]));
    assert_eq!(store.keys(".complete").len(), 1);
    take_points_often(&test);
    wait_until("the deleted records go", || {
        store.keys(".chunk").is_empty() && store.keys(".pack").is_empty()
    });
}

#[test]
fn a_restore_holds_its_point_past_the_retention() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    write(&test, "topic", 0..30);
    let (point, expected) = (take_point(&test), read(&test, "topic"));
    let pack = store.keys(".pack").into_iter().max_by_key(|key| store.objects()[key].len());
    store.hold(pack.as_deref());
    let drill = new_cluster(&store, MemFileSystem::new(), &[]);
    begin_restore(&drill, cluster_query(&point));
    wait_until("the drill loads", || store.has_held());
    delete_topic(&test, "topic");
    take_points_often(&test);
    for _ in 0..2 {
        await_sweep(&store, &point.reference.prefix);
    }
    store.hold(None);
    assert_eq!((await_restore(&drill), read(&drill, "topic")), (None, expected));
    wait_until("the sweep continues", || store.keys(".pack").is_empty());
}

#[test]
fn a_log_whose_pack_has_vanished_is_copied_again() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    put(&test, "topic", "key", Some("the value"));
    take_point(&test);
    store.objects().retain(|key, _| !key.ends_with(".pack"));
    assert_eq!(verify(&test, &take_point(&test)), [""; 0]);
    store.objects().retain(|key, _| !key.ends_with(".pack"));
    take_points_often(&test);
    wait_until("a new epoch finds the loss", || is_stored(&store, "the value"));
}

#[test]
fn no_restore_point_goes_to_an_emptied_store_until_backups_were_off() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    write(&test, "topic", 0..3);
    take_point(&test);
    let fs = test.stop();
    store.objects().clear();
    let test = start(remote_parts(&store), fs, BACKUPS);
    wait_until("the controller reports it", || failures(&test, "maintain", "unavailable") > 1.0);
    let failing = || problems(&test, ProblemKind::RemoteStoreFailing).concat();
    wait_until("backups fail", || failing().contains("backups fail"));
    assert_eq!(store.keys(""), [""; 0]);

    assert_eq!(test.set_on_all_brokers("backup.enable", "false"), 0);
    wait_until("the controller uses the store", || !store.keys("").is_empty());
    wait_until("that report ends", || failing().is_empty());
    assert_eq!(test.set_on_all_brokers("backup.enable", "true"), 0);
    assert_eq!(verify(&test, &take_point(&test)), [""; 0]);
}

#[test]
fn a_running_cluster_accepts_an_emptied_store_as_soon_as_backups_are_off() {
    let (test, store) = with_backups(&[]);
    take_point(&test);
    store.objects().clear();
    assert_eq!(test.set_on_all_brokers("backup.enable", "false"), 0);
    wait_until("the controller uses the store", || !store.keys("").is_empty());
}

#[test]
fn a_leftover_hold_is_reported_until_it_is_released() {
    let (test, store) = with_backups(&[]);
    let prefix = take_point(&test).reference.prefix;
    store.objects().insert(format!("{prefix}/holds/restore-drill"), Bytes::new());
    shorten_retention(&test);
    let reported = || problems(&test, ProblemKind::RemoteSweepFailing).concat();
    wait_until("the hold is reported", || reported().contains("backup release restore-drill"));
    call(&test, &BackupRequest::Release { holder: "restore-drill".into() }).expect("a release");
    wait_until("the sweep continues", || reported().is_empty());
}
