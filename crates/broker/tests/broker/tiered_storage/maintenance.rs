//! Tests of claims, sweeps, holds and forks.

use std::{collections::BTreeSet, io::IoSlice, sync::atomic::Ordering};

use tidelog_journal::env::{Caching, FileSystem, OpenMode, write_all_at};
use tidelog_protocol::extensions::backup::{BackupReport, BackupRequest, PrefixRole};
use tidelog_remote::keys;
use tidelog_types::ErrorCode;

use super::{backups::call, memory_store::Availability, *};
use crate::{
    admin_apis::delete_records,
    three_broker_cluster::{Node, start_three_nodes_with_store, voters},
    topics::delete,
};

const SHORT_RETENTION: (&str, &str) = ("backup.retention.ms", "1000");

fn backup(test: &BrokerTest, request: &BackupRequest) -> Result<BackupReport, i16> {
    call(test, request).map_err(|(code, _)| code.code())
}

/// Returns the broker's prefix, once it has a sweep point, no source and no hold anywhere.
fn settled_prefix(test: &BrokerTest, store: &MemoryStore) -> String {
    let mut found = None;
    wait_until("the prefix is settled", || {
        let prefixes = backup(test, &BackupRequest::List).expect("a report").prefixes;
        let is_forking =
            prefixes.iter().any(|it| it.role == PrefixRole::Source || !it.holds.is_empty());
        let has_point = |prefix| !keys_in(store, &keys::points_folder(prefix)).is_empty();
        found =
            prefixes.iter().find(|it| it.role == PrefixRole::Own && has_point(&it.prefix)).cloned();
        found.is_some() && !is_forking
    });
    found.expect("a prefix").prefix
}

fn await_fork(test: &BrokerTest, store: &MemoryStore, from: &str) -> String {
    wait_until("the cluster has forked", || settled_prefix(test, store) != from);
    settled_prefix(test, store)
}

fn keys_in(store: &MemoryStore, folder: &str) -> BTreeSet<String> {
    store.objects().keys().filter(|key| key.starts_with(folder)).cloned().collect()
}

fn log_objects(store: &MemoryStore, prefix: &str) -> BTreeSet<String> {
    keys_in(store, &keys::logs_folder(prefix))
}

pub(super) fn shorten_retention(test: &BrokerTest) {
    let (key, value) = SHORT_RETENTION;
    assert_eq!(alter(test, 4, "", &[(key, SET, Some(value))]), (0, String::new()));
}

/// Waits until a whole sweep has run for which all present objects are old.
pub(super) fn await_sweep(store: &MemoryStore, prefix: &str) {
    let claims = || keys_in(store, &keys::claims_folder(prefix)).len();
    let before = claims();
    wait_until("the epochs advance", || claims() >= before + 3);
    // A sweep deletes the points before its base, so the second deletion follows a whole sweep.
    let points = || keys_in(store, &keys::points_folder(prefix));
    let (known, mut later) = (points(), BTreeSet::new());
    wait_until("a later point expires", || {
        let present = points();
        later.extend(present.difference(&known).cloned());
        !later.is_subset(&present)
    });
}

/// Returns a broker whose records 0 to 39 are only in the store, and its prefix.
fn with_remote_records() -> (BrokerTest, MemoryStore, String) {
    let (test, store) = with_topic(&[]);
    fill(&test, 0..40);
    await_remote_only(&test, 40);
    let prefix = settled_prefix(&test, &store);
    (test, store, prefix)
}

/// Returns a restarted broker, and a copy of its disk.
fn copy_disk(test: BrokerTest, store: &MemoryStore) -> (BrokerTest, MemFileSystem) {
    let fs = test.stop();
    let copy = fs.fork();
    (start(remote_parts(store), fs, &[]), copy)
}

fn start_copy(store: &MemoryStore, fs: MemFileSystem) -> BrokerTest {
    start(RemoteParts { is_copy: true, ..remote_parts(store) }, fs, &[])
}

#[test]
fn after_retention_and_deletion_the_sweep_leaves_none_of_their_objects() {
    let (test, store, prefix) = with_remote_records();
    let chunks = store.keys(".chunk");
    let (folder, _) = chunks[0].rsplit_once('/').expect("a folder");
    let strays = ["0-00000000000000aa.chunk", "notes.txt"].map(|name| format!("{folder}/{name}"));
    store.objects().extend(strays.clone().map(|key| (key, Bytes::new())));
    assert_eq!(delete_records(&test, "topic", 25), (0, 25));
    shorten_retention(&test);
    wait_until("the orphan and deleted chunks go", || {
        store.keys(".chunk").len() < chunks.len() && !store.objects().contains_key(&strays[0])
    });
    wait_until("one manifest remains", || store.keys(".manifest").len() == 1);
    let test = restart(test, &store);
    assert_eq!(read_to_end(&test, 25), Vec::from_iter(25..40));

    test.advance_ms(8 * 24 * 3_600_000);
    wait_until("retention empties the folder", || log_objects(&store, &prefix).len() == 1);
    assert_eq!(produce(&test, "topic", record(NOW_MS + 8 * 24 * 3_600_000)), (0, 40));
    wait_until("the record is uploaded", || log_objects(&store, &prefix).len() > 1);
    assert_eq!(delete(&test, "topic"), 0);
    wait_until("the deletion empties it", || {
        log_objects(&store, &prefix) == [strays[1].clone()].into()
    });
}

#[test]
fn a_hold_stops_the_sweep_until_it_is_released() {
    let (test, store, prefix) = with_remote_records();
    store.objects().insert(keys::hold(&prefix, "copy"), Bytes::new());
    assert_eq!(delete(&test, "topic"), 0);
    let before = log_objects(&store, &prefix);
    shorten_retention(&test);
    await_sweep(&store, &prefix);
    assert!(log_objects(&store, &prefix).is_superset(&before));

    assert_eq!(backup(&test, &BackupRequest::List).expect("a report").prefixes[0].holds, ["copy"]);
    let release = |holder: &str| backup(&test, &BackupRequest::Release { holder: holder.into() });
    assert_eq!(release("../epochs/0"), Err(ErrorCode::ResourceNotFound.code()));
    assert_eq!(release("copy"), Ok(BackupReport::default()));
    wait_until("the sweep deletes", || log_objects(&store, &prefix).is_empty());
}

#[test]
fn an_unreadable_manifest_protects_its_folder() {
    let (test, store, prefix) = with_remote_records();
    for key in store.keys(".manifest") {
        store.objects().insert(key, Bytes::from_static(b"damaged"));
    }
    let before = log_objects(&store, &prefix);
    shorten_retention(&test);
    wait_until("two sweeps report it", || failures(&test, "maintain", "damage") > 1.0);
    assert_eq!(log_objects(&store, &prefix), before);
}

#[test]
fn a_copy_forks_even_twice_and_keeps_the_records_that_the_original_deletes() {
    let (test, store, prefix) = with_remote_records();
    let (original, fs) = copy_disk(test, &store);
    store.set(Availability::Down);
    let copy = start_copy(&store, fs);
    wait_until("the first fork has begun", || failures(&copy, "maintain", "unavailable") > 0.0);
    let copy = start_copy(&store, copy.stop());
    store.set(Availability::Up);
    await_fork(&copy, &store, &prefix);
    for (test, end) in [(&copy, 50), (&original, 60)] {
        fill(test, 40..end);
        await_remote_only(test, end);
        assert_eq!(read_to_end(test, 0), Vec::from_iter(0..end));
    }
    assert_eq!(settled_prefix(&original, &store), prefix);

    assert_eq!(delete(&original, "topic"), 0);
    shorten_retention(&original);
    wait_until("the original sweeps", || log_objects(&store, &prefix).is_empty());
    assert_eq!(read_to_end(&restart(copy, &store), 0), Vec::from_iter(0..50));
}

/// A snapshot of a whole volume doesn't show that it is a copy.
#[test]
fn a_copy_forks_when_it_finds_the_claim_of_the_original_and_despite_a_lost_object() {
    let (test, store, prefix) = with_remote_records();
    let (original, fs) = copy_disk(test, &store);
    wait_until("the original begins an epoch", || {
        original.advance_ms(600_000);
        keys_in(&store, &keys::claims_folder(&prefix)).len() > 1
    });
    let chunks = store.keys(".chunk");
    store.objects().remove(&chunks[0]);
    let copy = start(remote_parts(&store), fs, &[]);
    let forked = await_fork(&copy, &store, &prefix);
    assert_eq!(log_objects(&store, &forked).len(), log_objects(&store, &prefix).len());
    assert_eq!(settled_prefix(&original, &store), prefix);
}

#[test]
fn a_log_that_is_newer_than_the_metadata_stays_readable_after_its_manifest_was_swept() {
    let (test, store, prefix) = with_remote_records();
    let (test, old) = copy_disk(test, &store);
    let old_manifests = store.keys(".manifest");
    fill(&test, 40..80);
    await_remote_only(&test, 80);
    let fs = test.stop();
    store.objects().retain(|key, _| !old_manifests.contains(key));
    replace_metadata(&fs, &old);

    let test = start_copy(&store, fs);
    let forked = await_fork(&test, &store, &prefix);
    store.objects().retain(|key, _| key.starts_with(&forked));
    wait_until("the leader adopts a manifest", || offset(&test, LATEST_TIERED) == 79);
    shorten_retention(&test);
    wait_until("the sweep has run", || store.keys(".manifest").len() == 1);
    assert_eq!(read_to_end(&test, 0), Vec::from_iter(0..80));
}

/// Replaces the metadata log on a disk with that of `old`.
fn replace_metadata(fs: &MemFileSystem, old: &MemFileSystem) {
    let metadata =
        |fs: &MemFileSystem| fs.files().into_iter().filter(|it| it.starts_with("/data/raft"));
    metadata(fs).for_each(|path| fs.remove_file(&path).expect("a file"));
    for path in metadata(old) {
        let file = fs.open(&path, OpenMode::CreateNew, Caching::Buffered).expect("a new file");
        let contents = old.contents(&path).expect("a file");
        write_all_at(&*file, &mut [IoSlice::new(&contents)], 0).expect("space");
    }
}

#[test]
fn nothing_is_written_to_a_store_that_lacks_the_records_until_they_are_moved_there() {
    for is_copy in [false, true] {
        let (test, old, _) = with_remote_records();
        let new = MemoryStore::default();
        let test = start(RemoteParts { is_copy, ..remote_parts(&new) }, test.stop(), &[]);
        fill(&test, 40..60);
        wait_until("the controller reports it", || {
            failures(&test, "maintain", "unavailable") > 1.0
        });
        assert_eq!(new.keys(""), Vec::<String>::new());
        new.objects().extend(old.objects().clone());
        await_remote_only(&test, 60);
        assert_eq!(read_to_end(&test, 0), Vec::from_iter(0..60));
    }
}

#[test]
fn objects_that_the_wrong_store_lacks_are_not_reported_as_damage() {
    let (test, ..) = with_remote_records();
    let test = restart(test, &MemoryStore::default());
    wait_until("the read fails", || {
        Fetch::default().call(&test).error_code == ErrorCode::KafkaStorageError.code()
    });
    let [damage, unavailable] = ["damage", "unavailable"].map(|it| failures(&test, "read", it));
    assert!(damage == 0.0 && unavailable > 0.0, "{damage} and {unavailable}");
}

#[test]
fn a_copy_with_its_own_default_store_keeps_its_prefix() {
    let (test, store, prefix) = with_remote_records();
    let remote = RemoteParts { is_copy: true, is_in_data_dir: true, ..remote_parts(&store) };
    let test = start(remote, test.stop(), &[]);
    fill(&test, 40..60);
    await_remote_only(&test, 60);
    assert_eq!(settled_prefix(&test, &store), prefix);
}

#[test]
fn a_store_without_conditional_writes_gets_no_records() {
    let store = MemoryStore::default();
    store.ignores_conditions.store(true, Ordering::SeqCst);
    let test = start(remote_parts(&store), MemFileSystem::new(), &[]);
    test.create_topic("topic", 1, REMOTE_ONLY);
    fill(&test, 0..20);
    wait_until("the controller reports it", || failures(&test, "maintain", "unavailable") > 0.0);
    assert_eq!(store.keys(".chunk"), Vec::<String>::new());
}

#[test]
fn turning_tiering_off_and_on_revives_no_record_and_frees_the_old_objects() {
    let (test, store, prefix) = with_remote_records();
    let (old, enable) = (log_objects(&store, &prefix), "remote.storage.enable");
    set_topic_config(&test, &[(enable, "false"), ("remote.log.delete.on.disable", "true")]);
    set_topic_config(&test, &[(enable, "true")]);
    fill(&test, 40..60);
    await_remote_only(&test, 60);
    shorten_retention(&test);
    wait_until("the old objects go", || log_objects(&store, &prefix).is_disjoint(&old));
    let test = restart(test, &store);
    assert_eq!((offset(&test, EARLIEST), read_to_end(&test, 40)), (40, Vec::from_iter(40..60)));
}

#[test]
fn a_new_epoch_replaces_a_lost_claim() {
    let (test, store, prefix) = with_remote_records();
    store.objects().retain(|key, _| !key.starts_with(&keys::claims_folder(&prefix)));
    let test = restart(test, &store);
    fill(&test, 40..60);
    await_remote_only(&test, 60);
    assert_eq!(settled_prefix(&test, &store), prefix);
}

#[test]
fn the_next_controller_keeps_the_prefix_and_sweeps() {
    let store = MemoryStore::default();
    let settings = [SETTINGS, &[SHORT_RETENTION]].concat();
    let nodes = start_three_nodes_with_store(&settings, Some(remote_parts(&store)));
    wait_until("all vote", || nodes.iter().all(|it| voters(it) == 3));
    nodes[0].test.create_topic("topic", 1, REMOTE_ONLY);
    let prefix = settled_prefix(&nodes[0].test, &store);
    let leads = |node: &&Node| node.test.metric("tidelog_controller_active") == 1.0;
    wait_until("the controller is killed", || {
        nodes.iter().find(leads).inspect(|it| it.kill()).is_some()
    });
    let orphan = format!(
        "{}/{}-0/0-00000000000000aa.chunk",
        keys::logs_folder(&prefix),
        tidelog_types::Uuid([1; 16])
    );
    store.objects().insert(orphan.clone(), Bytes::new());
    wait_until("the next one sweeps", || !store.objects().contains_key(&orphan));
    assert!(store.keys("").iter().all(|key| key.starts_with(&prefix)), "it has not forked");
}

#[test]
fn backup_requests_need_a_store_and_the_right_to_alter_the_cluster() {
    assert_eq!(
        backup(&BrokerTest::new(), &BackupRequest::List),
        Err(ErrorCode::InvalidRequest.code())
    );
    let authorizer =
        ("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer");
    let test = start(remote_parts(&MemoryStore::default()), MemFileSystem::new(), &[authorizer]);
    let release = BackupRequest::Release { holder: "copy".into() };
    for request in [BackupRequest::List, BackupRequest::Check, release] {
        assert_eq!(backup(&test, &request), Err(ErrorCode::ClusterAuthorizationFailed.code()));
    }
}

#[test]
fn the_check_names_a_store_without_conditional_writes_and_leaves_no_object() {
    let store = MemoryStore::default();
    let test = start(remote_parts(&store), MemFileSystem::new(), &[]);
    assert_eq!(backup(&test, &BackupRequest::Check), Ok(BackupReport::default()));
    store.ignores_conditions.store(true, Ordering::SeqCst);
    let (_, text) = call(&test, &BackupRequest::Check).expect_err("it overwrites");
    assert!(text.contains("supports conditional writes"), "{text}");
    assert_eq!(store.keys(""), Vec::<String>::new());
}

#[test]
fn an_upload_is_not_committed_if_the_store_was_unmounted_meanwhile() {
    let (test, store, _) = with_remote_records();
    store.hold(Some(".chunk"));
    fill(&test, 40..60);
    wait_until("an upload has checked the claim", || store.has_held());
    store.objects().clear(); // the empty mount point takes the uploads
    store.hold(None);
    wait_until("an upload fails", || {
        failures(&test, "upload", "unavailable") > 0.0 || offset(&test, LATEST_TIERED) >= 40
    });
    assert_eq!(offset(&test, LATEST_TIERED), 39);
}
