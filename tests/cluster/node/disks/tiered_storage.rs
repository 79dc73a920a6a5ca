//! Tests tiered storage on one node: its default store, its copy, wrong settings and its memory.

use std::{fs, process::Command, thread, time::Duration};

use tidelog_testkit::sized;
use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    batch::{self, Batch},
    external_programs::{bytes_on_disk, run, wait_until},
    node::{NODE_TIMEOUT, Node, Options},
    ports,
    s3_server::{S3Server, SECRET_KEY},
    seeded_random::Random,
    status::{run_line, wait_for_findings},
    store_server::{AZURE_KEY, CloudServer, StoreServer, google_key, rsa_key},
    tiered_log::{
        EARLIEST_LOCAL, STORE_FAILED, TieredLog, delete_source_of_fork, list_offset, prefixes,
    },
    topics::NewTopic,
    wire::{fetch_request, produce_request},
};

const TOPIC: &str = "tiered";
const MIB: u64 = 1 << 20;

fn options() -> Options {
    Options::default().quick_tiering().expect_torn_tails()
}

#[test]
fn the_default_store_costs_nothing_until_it_is_used_and_survives_a_restart() {
    let mut node = Node::start(options());
    let uses_store = |node: &Node| {
        [node.dir().join("remote").exists(), !node.processor_time("remote-store").is_zero()]
    };
    NewTopic::new("local", 1, 1).set("retention.bytes", "1").create(&node);
    let mut local = TieredLog::new("local");
    wait_until("retention runs", NODE_TIMEOUT, || {
        local.append(&node, "local", 64);
        list_offset(&node, "local", 0, -2) > Some(0)
    });
    assert_eq!(uses_store(&node), [false, false]);

    NewTopic::new(TOPIC, 1, 1).tiered().create(&node);
    let mut log = TieredLog::new(TOPIC);
    log.append_and_offload(&node, "first", 2000);
    assert_eq!(uses_store(&node), [true, true]);
    node.kill();
    node.restart();
    log.append_and_offload(&node, "second", 100);
    log.verify(&node);
    assert_eq!(prefixes(&node.dir().join("remote")).len(), 1, "a restart is no copy");

    assert!(node.terminate().success());
    let (code, output) = run_line(&format!("tidelog wal verify --data-dir {:?}", node.dir()));
    assert_eq!(code, 0, "{output}");
}

#[test]
fn a_copied_node_forks_and_then_needs_none_of_its_originals_objects() {
    let above = tempfile::tempdir().unwrap();
    let store = above.path().join("store");
    fs::create_dir(&store).unwrap();
    let options = options().store_directory(&store).expect_log("holds its prefix");
    let [mut original, mut copy] =
        ["original", "copy"].map(|name| Node::at(above.path().join(name), options.clone()));
    original.restart();
    NewTopic::new(TOPIC, 1, 1).tiered().create(&original);
    let mut log = TieredLog::new(TOPIC);
    log.append_and_offload(&original, "shared", 2000);
    assert!(original.terminate().success());
    let source = prefixes(&store).remove(0);
    let wal_dirs = original.wal_dir().zip(copy.wal_dir());
    for (from, to) in wal_dirs.into_iter().chain([(original.dir().into(), copy.dir().into())]) {
        let mut cp = Command::new("cp");
        cp.arg("-a").args([from, to]);
        run(cp, "");
    }

    let mut forked = log.clone();
    copy.restart();
    original.restart();
    forked.append_and_offload(&copy, "copy", 500);
    log.append_and_offload(&original, "original", 500);
    log.verify(&original);
    assert!(original.terminate().success());
    delete_source_of_fork(&source);
    copy.kill();
    copy.restart();
    forked.append_and_offload(&copy, "copy", 100);
    forked.verify(&copy);
    assert_eq!(prefixes(&store).len(), 1, "the copy forks only once");
}

#[test]
fn wrong_settings_are_named_without_the_secret_and_no_local_record_is_deleted() {
    const ENDPOINT: &str = "remote.storage.s3.endpoint";
    let (server, above) = (S3Server::start(), tempfile::tempdir().unwrap());
    let unmounted = format!("file://{}/unmounted", above.path().display());
    let mistakes = [
        (ENDPOINT, &*closed_port(), "Connection refused"),
        (ENDPOINT, &server.https_endpoint(), "certificate"),
        // SeaweedFS would create a missing bucket with a valid name.
        ("remote.storage.url", "s3://Misspelled", "the bucket Misspelled doesn't exist"),
        ("remote.storage.url", &unmounted, "create or mount it"),
        ("remote.storage.s3.access.key.id", "unknown", "the access key is unknown"),
        ("remote.storage.s3.secret.access.key", &format!("{SECRET_KEY}2"), "secret key is wrong"),
    ];
    let certificate = server.certificate().display().to_string();
    correct_mistakes(&server, &mistakes, SECRET_KEY, |options| {
        options.set(ENDPOINT, &server.https_endpoint()).env("SSL_CERT_FILE", &certificate)
    });
}

#[test]
#[ignore = "slow"]
fn wrong_settings_for_azurite_are_named_too() {
    let mistakes = [
        ("remote.storage.azure.endpoint", &*closed_port(), "Connection refused"),
        ("remote.storage.url", "az://misspelled", "the container misspelled doesn't exist"),
        ("remote.storage.azure.account.key", "d3Jvbmc=", "responded 403"),
    ];
    correct_mistakes(&CloudServer::azurite(), &mistakes, AZURE_KEY, |options| options);
}

#[test]
fn wrong_settings_for_google_are_named_too() {
    let mistakes = [
        ("remote.storage.url", "gs://misspelled", "the bucket misspelled doesn't exist"),
        ("remote.storage.gcs.service.account.key", &*google_key(&rsa_key()), "the login failed"),
    ];
    correct_mistakes(&CloudServer::google(), &mistakes, "PRIVATE KEY", |options| options);
}

fn closed_port() -> String {
    format!("http://127.0.0.1:{}", ports::free())
}

/// Starts a node with each mistake, which is a key, a value and the cause that the node must name.
/// Then the node gets the right settings, with `finish` applied, and must upload all its records.
fn correct_mistakes(
    server: &impl StoreServer,
    mistakes: &[(&str, &str, &str)],
    secret: &str,
    finish: impl FnOnce(Options) -> Options,
) {
    let right = server.configure(options().expect_log(STORE_FAILED));
    let above = tempfile::tempdir().expect("a directory");
    let mut node = Node::at(above.path().join("data"), right.clone());
    let mut log = TieredLog::new(TOPIC);
    for &(key, value, cause) in mistakes {
        node.change(|_| right.clone().set(key, value).expect_log("has no effect"));
        node.restart();
        if log.end() == 0 {
            NewTopic::new(TOPIC, 1, 1).tiered().create(&node);
        }
        log.append(&node, "kept", 1500);
        let names_it = |text: &str| text.contains(cause) && text.contains(key);
        wait_until(cause, NODE_TIMEOUT, || node.log().iter().any(|line| names_it(line)));
        let findings = wait_for_findings(&format!("-b {}", node.bootstrap()), |findings| {
            findings.iter().any(|it| names_it(&format!("{} {}", it.text, it.remedy)))
        });
        assert!(!format!("{findings:?} {}", node.log_text()).contains(secret));
        assert_eq!(list_offset(&node, TOPIC, 0, EARLIEST_LOCAL), Some(0));
        node.kill();
    }
    assert_eq!(server.keys(), [""; 0]);

    node.change(|options| finish(server.configure(options)));
    node.restart();
    log.append_and_offload(&node, "uploaded", 100);
    log.verify(&node);
    wait_for_findings(&format!("-b {}", node.bootstrap()), <[_]>::is_empty);
    let (code, output) = run_line(&format!("tidelog backup check -b {}", node.bootstrap()));
    assert_eq!(code, 0, "{output}");
}

#[test]
fn random_readers_of_many_remote_partitions_stay_within_the_memory_limit() {
    const LIMIT_BYTES: u64 = 16 * MIB;
    /// Responses, the tail cache and the allocator's overhead.
    const OTHER_BYTES: u64 = 56 * MIB;
    let (partitions, readers, fetches) = sized((200, 20, 4), (1000, 100, 10));
    let options = Options::default()
        .set("remote.memory.max.bytes", &LIMIT_BYTES.to_string())
        .set("queued.max.response.bytes", &(8 * MIB).to_string())
        .set("wal.tail.max.bytes", &(8 * MIB).to_string())
        .set("log.retention.check.interval.ms", "500");
    let mut node = Node::start(options);
    let bytes = offload_one_batch_each(&node, partitions);
    assert!(bytes > 2 * LIMIT_BYTES + OTHER_BYTES, "only {bytes} bytes are remote");
    assert!(node.terminate().success());
    node.restart(); // forgets the memory of the writes

    let (idle, mut peak_metric, mut peak_resident) = (node.anonymous_bytes(), 0, 0);
    let seed = Random::new("remote readers").bits();
    thread::scope(|scope| {
        let node = &node;
        let start = |reader| {
            let mut random = Random::from_seed(seed.wrapping_add(reader));
            scope.spawn(move || (0..fetches).for_each(|_| read_some(node, partitions, &mut random)))
        };
        let readers: Vec<_> = (0..readers).map(start).collect();
        wait_until("all readers are done", Duration::from_secs(600), || {
            let metric = node.metric("tidelog_remote_memory_bytes").expect("a metric");
            peak_metric = peak_metric.max(metric as u64);
            peak_resident = peak_resident.max(node.anonymous_bytes().saturating_sub(idle));
            peak_metric > 0 && readers.iter().all(|reader| reader.is_finished())
        });
    });
    let read = node.metric("tidelog_remote_read_bytes_total").expect("a metric") as u64;
    eprintln!("read {read} bytes; the metric's peak is {peak_metric}, the growth {peak_resident}");
    assert!(read > LIMIT_BYTES + OTHER_BYTES, "only {read} bytes were read");
    assert!(peak_metric <= LIMIT_BYTES, "the metric reached {peak_metric}");
    assert!(peak_resident < LIMIT_BYTES + OTHER_BYTES, "the node grew by {peak_resident}");
}

/// Writes 512 KiB to each partition of a new topic, and waits until no segment has them. Returns
/// the size of the store.
fn offload_one_batch_each(node: &Node, partitions: usize) -> u64 {
    NewTopic::new(TOPIC, partitions, 1).set("remote.storage.enable", "true").create(node);
    let mut wire = node.wire();
    for partition in 0..partitions as i32 {
        let batch = Batch::new(vec![partition.to_be_bytes().repeat(128 << 10)]).encode();
        let mut request = produce_request(TOPIC, batch.freeze(), -1);
        request.topic_data[0].partition_data[0].index = partition;
        let response = wire.call(&request, 9).expect("a response");
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    }
    assert_eq!(alter(&mut wire, ConfigResource::Topic(TOPIC), "local.retention.ms", Some("1")), 0);
    for partition in 0..partitions as i32 {
        wait_until(&format!("partition {partition} is remote"), 3 * NODE_TIMEOUT, || {
            list_offset(node, TOPIC, partition, EARLIEST_LOCAL) == Some(1)
        });
    }
    bytes_on_disk(&node.dir().join("remote"))
}

/// Fetches five random partitions together, until each has returned its record.
fn read_some(node: &Node, partitions: usize, random: &mut Random) {
    let mut request = fetch_request(TOPIC, 0, 4 << 20).with_max_wait_ms(500).with_min_bytes(1);
    let (first, template) = (random.index(partitions), request.topics[0].partitions.remove(0));
    let wanted = (0..5).map(|step| ((first + 7 * step) % partitions) as i32);
    request.topics[0].partitions = wanted.map(|it| template.clone().with_partition(it)).collect();
    let mut wire = node.wire();
    wait_until("a reader gets its records", 3 * NODE_TIMEOUT, || {
        let response = wire.call(&request, 11).expect("a response");
        for fetched in &response.responses[0].partitions {
            let partition = fetched.partition_index;
            assert_eq!(fetched.error_code, 0, "partition {partition}");
            if let Some((_, batch)) =
                batch::split(fetched.records.clone().unwrap_or_default()).pop()
            {
                let value = batch::records(&batch).remove(0).2.expect("a value");
                assert!(
                    value == partition.to_be_bytes().repeat(128 << 10),
                    "partition {partition}"
                );
                request.topics[0].partitions.retain(|it| it.partition != partition);
            }
        }
        request.topics[0].partitions.is_empty()
    });
}
