//! Tests of damaged backups: what a verification sets off, and what can still be restored.

use super::{
    restores::{commit_offset, committed},
    sweeps::take_points_often,
    *,
};
use crate::transactional_producer::{Producer, V1, aborts_once_stable};

/// Takes a point after `change`, and returns the packs that it has added.
fn packs_of(test: &BrokerTest, store: &MemoryStore, change: impl FnOnce()) -> Vec<String> {
    let before = store.keys(".pack");
    change();
    take_point(test);
    store.keys(".pack").into_iter().filter(|key| !before.contains(key)).collect()
}

fn invert(store: &MemoryStore, keys: &[String]) {
    for key in keys {
        let inverted = store.objects()[key].iter().map(|byte| !byte).collect();
        store.objects().insert(key.clone(), inverted);
    }
}

/// Restores what is intact, and returns the topics and offsets that were left out.
#[track_caller]
fn restore_intact(test: &BrokerTest, query: PointQuery) -> Vec<(String, Range<i64>)> {
    let point = preview(test, query).expect("a point");
    let left_out = read_point(test, &point).damaged_offsets;
    let ranges = left_out.iter().map(|it| (it.topic.clone(), it.start..it.end)).collect();
    call(test, &BackupRequest::RestoreIntact { point: point.reference, left_out })
        .expect("a restore");
    assert_eq!(await_restore(test), None);
    ranges
}

#[test]
fn all_intact_records_are_restored_around_damage_and_no_offset_is_used_again() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    take_point(&test);
    let ranges = [0..4, 4..8, 8..12];
    let packs = ranges.clone().map(|it| packs_of(&test, &store, || write(&test, "topic", it)));
    let point = take_point(&test);
    for (index, (packs, range)) in packs.iter().zip(ranges).enumerate() {
        invert(&store, packs);
        let mut target = new_cluster(&store, MemFileSystem::new(), BACKUPS);
        // The flag also continues a restore that has found the damage itself.
        if index == 1 {
            begin_restore(&target, cluster_query(&point));
            wait_until("the restore stalls", || progress(&target).is_damaged);
        }
        let left_out = restore_intact(&target, cluster_query(&point));
        assert_eq!(left_out, [("topic".to_owned(), range.clone())]);
        let kinds = || Vec::from_iter(report(&target).problems.iter().map(|problem| problem.kind));
        wait_until("only the loss is reported", || kinds() == [ProblemKind::RestoreIncomplete]);
        write(&target, "topic", 12..13);
        assert_eq!(verify(&target, &take_point(&target)), [""; 0]);
        target = new_cluster(&store, target.stop(), &[]);
        assert_eq!(
            offsets(&target, "topic"),
            Vec::from_iter((0..13).filter(|it| !range.contains(it)))
        );
        invert(&store, packs);
    }
}

#[test]
fn the_intact_batches_of_a_damaged_pack_are_restored() {
    let store = MemoryStore::default();
    let remote = RemoteParts { sizes: Sizes::default(), ..remote_parts(&store) };
    let test = start(remote, MemFileSystem::new(), BACKUPS);
    test.create_topic("topic", 1, &[]);
    take_point(&test);
    let [key] = &packs_of(&test, &store, || write(&test, "topic", 0..3))[..] else {
        panic!("the batches must be in one pack");
    };
    let (point, intact) = (take_point(&test), store.objects()[key].to_vec());
    for damaged in 0..3 {
        let (mut bytes, value) = (intact.clone(), format!("{damaged:100}"));
        bytes[intact.windows(100).position(|it| it == value.as_bytes()).expect("the value")] ^= 1;
        store.objects().insert(key.clone(), bytes.into());
        let target = new_cluster(&store, MemFileSystem::new(), &[]);
        let left_out = restore_intact(&target, cluster_query(&point));
        assert_eq!(left_out, [("topic".to_owned(), damaged..damaged + 1)]);
        write(&target, "topic", 3..4);
        assert_eq!(offsets(&target, "topic"), Vec::from_iter((0..4).filter(|it| *it != damaged)));
    }
}

#[test]
fn a_topic_is_restored_with_the_intact_offsets_of_its_groups() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    write(&test, "topic", 0..3);
    packs_of(&test, &store, || commit_offset(&test, "topic", 1));
    invert(&store, &packs_of(&test, &store, || commit_offset(&test, "topic", 2)));
    let query = topic_query("topic", "restored");
    begin_restore(&test, query.clone());
    assert!(await_restore(&test).is_some_and(|error| error.contains("is damaged")));
    assert_eq!(restore_intact(&test, query), [("__consumer_offsets".to_owned(), 1..2)]);
    assert_eq!((offsets(&test, "restored"), committed(&test, "restored").0), (vec![0, 1, 2], 1));
}

#[test]
fn no_aborted_record_is_committed_because_its_marker_is_damaged() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    let mut producer = Producer::init(&test, V1);
    producer.write(&test, "topic", 0);
    take_point(&test);
    let packs = packs_of(&test, &store, || {
        producer.abort();
        aborts_once_stable(&test, "topic", 2);
    });
    for sequence in 1..3 {
        producer.write(&test, "topic", sequence);
        producer.commit();
    }
    assert_eq!(aborts_once_stable(&test, "topic", 6), [0]);
    let point = take_point(&test);
    invert(&store, &packs);
    let target = new_cluster(&store, MemFileSystem::new(), &[]);
    assert!(restore_intact(&target, cluster_query(&point)).contains(&("topic".to_owned(), 1..2)));
    assert_eq!(
        (aborts_once_stable(&target, "topic", 6), offsets(&target, "topic")),
        (vec![0], vec![0, 2, 4])
    );
}

#[test]
fn a_tiered_topic_is_restored_without_a_lost_chunk_page_or_manifest() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, REMOTE_ONLY);
    fill(&test, 0..60);
    await_remote_only(&test, 60);
    set_topic_config(&test, &[("local.retention.bytes", "-2")]);
    fill(&test, 60..63);
    let point = take_point(&test);
    test.stop();
    let intact = store.objects().clone();
    let has_offset_30 = |bytes: &Bytes| {
        let start = [&30_i64.to_be_bytes()[..], &record(NOW_MS)[8..12]].concat();
        bytes.windows(start.len()).any(|it| it == start)
    };
    for (ending, has_stalled) in [(".chunk", true), (".page", false), (".manifest", true)] {
        *store.objects() = intact.clone();
        store.objects().retain(|key, bytes| {
            !key.ends_with(ending) || ending == ".chunk" && !has_offset_30(bytes)
        });
        let target = new_cluster(&store, MemFileSystem::new(), &[]);
        if has_stalled {
            begin_restore(&target, cluster_query(&point));
            wait_until("the restore stalls", || progress(&target).is_damaged);
        }
        let [(_, lost)] = &restore_intact(&target, cluster_query(&point))[..] else {
            panic!("one range must be lost with a {ending}");
        };
        assert_eq!(lost.start > 0, ending == ".chunk", "{ending}: {lost:?}");
        assert_eq!(
            offset(&target, EARLIEST),
            if lost.start > 0 { 0 } else { lost.end },
            "{ending}"
        );
        assert_eq!(read_to_end(&target, lost.end), Vec::from_iter(lost.end..63), "{ending}");
    }
}

#[test]
fn damage_that_a_verification_finds_is_copied_again_after_a_restart() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    take_point(&test);
    invert(&store, &packs_of(&test, &store, || write(&test, "topic", 0..3)));
    let point = take_point(&test);
    store.hold(Some("/epochs/"));
    assert_eq!(verify(&test, &point).len(), 1);
    let fs = test.stop();
    store.hold(None);
    let test = start(remote_parts(&store), fs, BACKUPS);
    assert_eq!(verify(&test, &take_point(&test)), [""; 0]);
    take_points_often(&test);
    wait_until("the sweep deletes the marker", || store.keys(".damaged").is_empty());
}

#[test]
fn damage_that_a_verification_finds_is_reported_and_copied_again() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    take_point(&test);
    invert(&store, &packs_of(&test, &store, || write(&test, "topic", 0..3)));
    assert_eq!(verify(&test, &take_point(&test)).len(), 1);
    let reported = problems(&test, ProblemKind::BackupDamaged);
    assert_eq!(verify(&test, &take_point(&test)), [""; 0]);
    let names_it =
        |text: &String| text.starts_with("recorded loss: the backup is damaged for topic-0: ");
    assert!(reported.iter().any(names_it), "{reported:?}");
    wait_until("the entry ends", || problems(&test, ProblemKind::BackupDamaged).is_empty());
}
