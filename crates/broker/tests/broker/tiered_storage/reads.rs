//! Tests of reads and lookups across both tiers, also while the store fails.

use tidelog_protocol::kafka_protocol::messages::{
    FetchRequest, FindCoordinatorRequest, GroupId, ShareFetchRequest, ShareGroupHeartbeatRequest,
    share_fetch_request,
};
use tidelog_types::ErrorCode;

use super::{memory_store::Availability, *};
use crate::{
    admin_apis::delete_records,
    harness::{is_pending, text},
    record_helpers::{batch, fetched, partition_of, produce_request, with_max_timestamp},
    transactional_producer::{Producer, V2, retry},
};

const STORAGE_ERROR: i16 = ErrorCode::KafkaStorageError as i16;

#[test]
fn a_restart_does_not_take_the_local_start_for_the_start() {
    let (mut test, store) = with_topic(&[]);
    fill(&test, 0..60);
    await_remote_only(&test, 60);
    assert!(!store.keys(".page").is_empty(), "the reads must pass through pages");
    for run in ["before", "after"] {
        let specials = [EARLIEST, EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING_UPLOAD, LATEST];
        assert_eq!(specials.map(|it| offset(&test, it)), [0, 60, 59, 60, 60], "{run} a restart");
        assert_eq!(read_to_end(&test, 0), Vec::from_iter(0..60), "{run} a restart");
        test = restart(test, &store);
    }
    let response = test.call(9, &produce_request("topic", -1, &[(0, record(NOW_MS))]));
    assert_eq!(response.responses[0].partition_responses[0].log_start_offset, 0);
}

#[test]
fn full_chunks_are_uploaded_although_local_retention_keeps_them() {
    let (test, store) = with_topic(&[("local.retention.bytes", "-2")]);
    fill(&test, 0..3);
    assert_eq!([LATEST_TIERED, EARLIEST_PENDING_UPLOAD].map(|it| offset(&test, it)), [-1, 0]);
    fill(&test, 3..30);
    wait_until("the full chunks are uploaded", || offset(&test, LATEST_TIERED) >= 21);
    assert_eq!(read_to_end(&test, 0), Vec::from_iter(0..30));
    assert_eq!((offset(&test, EARLIEST_LOCAL), store.chunk_reads()), (0, 0));
}

/// Redpanda 7819 took the aborts from the other tier.
#[test]
fn each_remote_batch_comes_with_its_abort_and_an_open_transaction_stays_local() {
    let (test, store) = with_topic(&[]);
    let mut producer = Producer::init(&test, V2);
    let mut aborted = Vec::new();
    // More aborts than stay in memory, and transactions that span blocks and chunks.
    for round in 0..24 {
        let first = producer.write(&test, "topic", 0);
        (0..round % 4 * 3).for_each(|_| _ = produce(&test, "topic", record(NOW_MS)));
        let last = producer.write(&test, "topic", 1);
        if round % 2 == 0 {
            producer.commit();
        } else {
            producer.abort();
            aborted.push((first, last));
        }
        wait_until("the marker is written", || offset(&test, LATEST) == last + 2);
    }
    let open = producer.write(&test, "topic", 0);
    fill(&test, open + 1..open + 20);
    await_remote_only(&test, open);
    assert_eq!(offset(&test, EARLIEST_PENDING_UPLOAD), open);
    let test = restart(test, &store);
    for from in 0..open {
        let request = Fetch { max_bytes: 1, ..fetch_at(from) }.request().with_isolation_level(1);
        let data = partition_of(test.call(12, &request));
        let listed = data.aborted_transactions.iter().flatten().map(|it| it.first_offset);
        let expected = aborted.iter().filter(|(first, last)| (*first..=last + 1).contains(&from));
        assert_eq!(
            (batches(&data), listed.collect::<Vec<_>>()),
            (vec![(from, 1)], expected.map(|(first, _)| *first).collect())
        );
    }
}

/// KAFKA-15388.
#[test]
fn a_read_passes_the_holes_of_earlier_compaction() {
    let store = MemoryStore::default();
    let test =
        start(remote_parts(&store), MemFileSystem::new(), &[("log.cleaner.backoff.ms", "20")]);
    let compacted = [("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0")];
    test.create_topic("topic", 1, &[&compacted[..], &[("segment.bytes", "1024")]].concat());
    for number in 0..60_u8 {
        let key = [if number % 10 == 0 { number } else { 1 }];
        let batch = BatchBuilder::new(NOW_MS).record(NOW_MS, Some(&key), Some(&[7; 180])).build();
        assert_eq!(produce(&test, "topic", batch).0, 0);
    }
    let test = start(remote_parts(&store), test.stop(), &[("log.cleaner.backoff.ms", "20")]);
    wait_until("compaction leaves holes", || read_to_end(&test, 0).len() < 30);
    let test = restart(test, &store); // no further pass runs
    let kept = read_to_end(&test, 0);
    set_topic_config(&test, &[REMOTE_ONLY, &[("cleanup.policy", "delete")]].concat());
    await_remote_only(&test, 60);
    for from in 0..60 {
        let expected: Vec<_> = kept.iter().copied().filter(|offset| *offset >= from).collect();
        assert_eq!(read_to_end(&test, from), expected, "from offset {from}");
    }
}

/// Returns a fetch of the first `count` partitions, each from `offset_of` its index.
fn fetch_many(count: i32, max_bytes: i32, offset_of: impl Fn(i32) -> i64) -> FetchRequest {
    let mut request = fetch_at(0).request().with_max_bytes(max_bytes);
    let first = request.topics[0].partitions.remove(0);
    let partition = |index| first.clone().with_partition(index).with_fetch_offset(offset_of(index));
    request.topics[0].partitions = (0..count).map(partition).collect();
    request
}

/// Waits until all bytes of the topic are uploaded and none is local.
fn await_all_remote(test: &BrokerTest, bytes: usize) {
    wait_until("no record is local", || {
        test.broker.refresh_metrics();
        test.metric("tidelog_remote_log_size_bytes") == bytes as f64
            && test.metric("tidelog_log_size_bytes") == 0.0
    });
}

/// KAFKA-19462 and KAFKA-19795.
#[test]
fn only_one_batch_of_a_response_exceeds_its_limit() {
    let store = MemoryStore::default();
    let test = start(remote_parts(&store), MemFileSystem::new(), &[]);
    test.create_topic("topic", 4, REMOTE_ONLY);
    let written: Vec<_> = (0..4).map(|partition| (partition, record(NOW_MS))).collect();
    test.call(9, &produce_request("topic", -1, &written));
    let bytes = record(NOW_MS).len();
    await_all_remote(&test, 4 * bytes);
    let count = |max_bytes: usize| {
        let response = test.call(12, &fetch_many(4, max_bytes as i32, |_| 0));
        response.responses[0].partitions.iter().map(|it| batches(it).len()).sum::<usize>()
    };
    wait_until("all blocks are loaded", || count(1 << 20) == 4);
    assert_eq!([1, bytes, 2 * bytes - 1, 3 * bytes].map(count), [1, 1, 1, 3]);
    assert_eq!(store.chunk_reads(), 8, "one index and one block for each partition");
}

/// Redpanda 6111.
#[test]
fn random_readers_stay_within_the_memory_budget() {
    const BUDGET: usize = 8 << 20;
    const PARTITIONS: i32 = 16;
    let store = MemoryStore::default();
    let sizes = Sizes { block_bytes: 256 << 10, ..Sizes::default() };
    let budget = [("remote.memory.max.bytes", &*BUDGET.to_string())];
    let test = start(RemoteParts { sizes, ..remote_parts(&store) }, MemFileSystem::new(), &budget);
    test.create_topic("topic", PARTITIONS, &[REMOTE_ONLY[0], REMOTE_ONLY[1]]);
    let large = BatchBuilder::new(NOW_MS).record(NOW_MS, None, Some(&[7; 250_000])).build();
    for index in 0..4 * PARTITIONS {
        test.call(9, &produce_request("topic", -1, &[(index % PARTITIONS, large.clone())]));
    }
    await_all_remote(&test, 4 * PARTITIONS as usize * large.len());
    let mut peak: f64 = 0.0;
    for round in 0..40 {
        let request =
            fetch_many(PARTITIONS, 1 << 20, |index| i64::from((index * 7 + round * 3) % 4));
        let response = test.call(12, &request);
        assert!(response.responses[0].partitions.iter().any(|it| !batches(it).is_empty()));
        peak = peak.max(test.metric("tidelog_remote_memory_bytes"));
    }
    wait_until("the cache is in use", || test.metric("tidelog_remote_memory_bytes") > 1e6);
    assert!(peak <= (BUDGET / 2) as f64, "readers took {peak} bytes");
}

/// KAFKA-17552.
#[test]
fn lookups_by_time_find_the_same_records_in_both_tiers() {
    let (test, _store) = with_topic(&[("local.retention.bytes", "-2")]);
    let mut times: Vec<i64> = (0..50).map(|offset| NOW_MS - 1000 + offset * 37 % 101).collect();
    (times[3], times[17]) = (NOW_MS - 2, NOW_MS - 1);
    times.iter().for_each(|time| assert_eq!(produce(&test, "topic", record(*time)).0, 0));
    // Some producers leave the largest timestamp out of the header.
    let hidden = BatchBuilder::new(NOW_MS - 2000).record(NOW_MS - 2000, None, None);
    produce(&test, "topic", with_max_timestamp(&hidden.record(NOW_MS - 5, None, None).build(), -1));
    times.extend([NOW_MS - 2000, NOW_MS - 5]);
    let check = |times: &[i64], start: usize| {
        let first_at = |time| (start..times.len()).find(|at| times[*at] >= time);
        for time in times.iter().copied().chain([0, NOW_MS]) {
            assert_eq!(offset(&test, time), first_at(time).map_or(-1, |at| at as i64), "{time}");
        }
        let largest = times[start..].iter().copied().max().and_then(first_at);
        assert_eq!(Some(offset(&test, MAX_TIMESTAMP) as usize), largest, "from offset {start}");
    };
    check(&times, 0);
    set_topic_config(&test, &[("local.retention.bytes", "0")]);
    await_remote_only(&test, 52);
    set_topic_config(&test, &[("local.retention.bytes", "-2")]);
    produce(&test, "topic", record(NOW_MS - 7));
    times.push(NOW_MS - 7);
    for start in [0, 4, 18, 51, 52] {
        assert_eq!(delete_records(&test, "topic", start), (0, start));
        check(&times, start as usize);
    }
}

#[test]
fn a_share_consumer_reads_remote_records() {
    let store = MemoryStore::default();
    let test = start(remote_parts(&store), MemFileSystem::new(), &[]);
    let topic_id = test.create_topic("topic", 1, REMOTE_ONLY);
    fill(&test, 0..10);
    await_remote_only(&test, 10);
    let earliest = [("share.auto.offset.reset", SET, Some("earliest"))];
    assert_eq!(alter(&test, 32, "sharers", &earliest).0, 0);
    let topic = share_fetch_request::FetchTopic::default()
        .with_topic_id(uuid::Uuid::from_bytes(topic_id.0))
        .with_partitions(vec![share_fetch_request::FetchPartition::default()]);
    let request = ShareFetchRequest::default()
        .with_group_id(Some(GroupId(text("sharers"))))
        .with_member_id(Some(text("member")))
        .with_max_wait_ms(1000)
        .with_min_bytes(1)
        .with_max_records(100)
        .with_topics(vec![topic]);
    let find = FindCoordinatorRequest::default().with_coordinator_keys(vec![text("sharers")]);
    retry(|| (test.call(4, &find).coordinators[0].error_code, ()));
    let join = ShareGroupHeartbeatRequest::default()
        .with_group_id(GroupId(text("sharers")))
        .with_member_id(text("member"))
        .with_subscribed_topic_names(Some(vec![text("topic").into()]));
    retry(|| (test.call(1, &join).error_code, ()));
    let first_offset = retry(|| {
        let response = test.call(1, &request);
        let partition = response.responses.first().and_then(|topic| topic.partitions.first());
        let acquired = partition.and_then(|it| it.acquired_records.first());
        let code = acquired.map_or(ErrorCode::RequestTimedOut, |_| ErrorCode::None);
        (code.code(), acquired.map(|it| it.first_offset))
    });
    assert_eq!(first_offset, Some(0));
}

#[test]
fn an_outage_fails_only_remote_reads_and_deletes_nothing_local() {
    let (test, store) = with_topic(&[]);
    fill(&test, 0..10);
    await_remote_only(&test, 10);
    store.set(Availability::Down);
    fill(&test, 10..30);
    wait_until("uploads keep failing", || failures(&test, "upload", "unavailable") >= 3.0);
    let test = restart(test, &store);
    fill(&test, 30..31);
    assert_eq!(read_to_end(&test, 10), Vec::from_iter(10..31));
    wait_until("a remote read fails", || {
        let data = Fetch { max_wait_ms: 50, ..fetch_at(0) }.call(&test);
        assert!([0, STORAGE_ERROR].contains(&data.error_code) && batches(&data).is_empty());
        data.error_code == STORAGE_ERROR
    });
    assert_eq!(offset_of(&test, 11, 0).0, STORAGE_ERROR);
    assert_eq!([EARLIEST, EARLIEST_LOCAL].map(|it| offset(&test, it)), [0, 10]);
    store.set(Availability::Up);
    await_remote_only(&test, 31);
    wait_until("the error ends", || !batches(&Fetch::default().call(&test)).is_empty());
    assert_eq!(read_to_end(&test, 0), Vec::from_iter(0..31));
}

#[test]
fn a_failed_load_of_one_offset_does_not_hide_its_block() {
    let (test, store) = with_topic(&[("local.retention.bytes", "-2")]);
    (0..3).for_each(|offset| assert_eq!(produce(&test, "topic", batch(&["a"])), (0, offset)));
    set_topic_config(&test, &[("local.retention.bytes", "0")]);
    await_remote_only(&test, 3);
    store.set(Availability::Down);
    Fetch { offset: 1, ..Fetch::default() }.call(&test);
    wait_until("the load fails", || failures(&test, "read", "unavailable") > 0.0);
    store.set(Availability::Up);
    assert_eq!(batches(&fetch_at(0).call(&test)), [(0, 1), (1, 1), (2, 1)]);
}

#[test]
fn a_load_ends_the_wait_of_a_fetch_session_and_serves_all_readers() {
    let (test, store) = with_topic(&[]);
    fill(&test, 0..1);
    await_remote_only(&test, 1);
    store.set(Availability::Hanging);
    let created = test.call(12, &Fetch::default().request().with_session_epoch(0));
    let incremental =
        fetch_at(0).request().with_session_id(created.session_id).with_session_epoch(1);
    let mut waiting =
        [test.send(12, &incremental.with_topics(Vec::new())), fetch_at(0).send(&test)];
    assert!(waiting.iter_mut().all(is_pending));
    let released = std::time::Instant::now();
    store.set(Availability::Up);
    assert_eq!(waiting.map(|handled| batches(&fetched(handled))), [[(0, 1)], [(0, 1)]]);
    assert!(released.elapsed().as_secs() < 25, "only the fetches' deadline ended their wait");
    assert_eq!(store.chunk_reads(), 2, "one index and one block");
}

#[test]
fn a_missing_short_or_damaged_chunk_fails_only_its_own_offsets() {
    type Damage = fn(&[u8]) -> Option<Vec<u8>>;
    let damages: [Damage; 3] = [
        |_| None,
        |chunk| Some(chunk[..chunk.len() - 1].to_vec()),
        |chunk| Some([&chunk[..100], &[!chunk[100]], &chunk[101..]].concat()),
    ];
    for damage in damages {
        let (test, store) = with_topic(&[]);
        let mut chunks = Vec::new();
        for end in 1..=3 {
            fill(&test, end - 1..end);
            await_remote_only(&test, end);
            chunks.extend(store.keys(".chunk").into_iter().find(|key| !chunks.contains(key)));
        }
        let intact = store.objects().remove(&chunks[1]).expect("the second chunk");
        store.objects().extend(damage(&intact).map(|bytes| (chunks[1].clone(), bytes.into())));
        wait_until("the read fails", || {
            let data = Fetch { max_wait_ms: 50, ..fetch_at(1) }.call(&test);
            assert_eq!(batches(&data), []);
            data.error_code == STORAGE_ERROR
        });
        assert!(failures(&test, "read", "damage") > 0.0);
        assert_eq!([0, 2].map(|at| batches(&fetch_at(at).call(&test))), [[(0, 1)], [(2, 1)]]);
    }
}

#[test]
fn the_quotas_delay_uploads_and_reads_until_they_are_raised() {
    let (test, _store) = with_topic(&[]);
    let set_quota = |direction: &str, rate: &str| {
        let key = format!("remote.log.manager.{direction}.max.bytes.per.second");
        assert_eq!(alter(&test, 4, "", &[(&key, SET, Some(rate))]).0, 0);
    };
    set_quota("fetch", "1");
    set_quota("copy", "1");
    // A transfer is charged afterwards, so the first one passes.
    let mut end = 0;
    wait_until("an upload waits", || {
        fill(&test, end..end + 1);
        end += 1;
        test.metric("tidelog_remote_upload_lag_seconds") >= 1.0
            && offset(&test, EARLIEST_PENDING_UPLOAD) < end - 2
    });
    set_quota("copy", "1000000000");
    await_remote_only(&test, end);
    assert_eq!(batches(&fetch_at(0).call(&test))[0], (0, 1));
    assert_eq!(batches(&Fetch { max_wait_ms: 200, ..fetch_at(end - 1) }.call(&test)), []);
    set_quota("fetch", "1000000000");
    assert_eq!(read_to_end(&test, end - 1), [end - 1]);
}
