//! Fills the small volumes of three nodes, and follows only the advice of `status`.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::symlink,
    time::{Duration, Instant},
};

use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_with_backoff,
    node::Options,
    small_disk::SmallDisk,
    status::{Finding, succeed, wait_for_finding, wait_for_findings},
    topics::{NewTopic, wait_until_in_sync},
};

use super::{flags, read, try_to_write, write};
use crate::{REPLICAS, options};

const DISK_BYTES: u64 = 96 << 20;
/// The topic that fills the disks.
const BULKY: &str = "bulky";
/// A topic that must keep its record.
const PRECIOUS: &str = "precious";
const VALUE_BYTES: usize = 100_000;
const FILL_TIMEOUT: Duration = Duration::from_secs(180);

/// The nodes must stop before their disks are unmounted.
struct Rig {
    cluster: Cluster,
    disks: Vec<SmallDisk>,
}

#[test]
#[ignore = "slow"]
fn many_small_partitions_lose_only_their_oldest_records() {
    // A node that the other leaders' deletions have relieved waits for its regular check.
    let options = options().set("log.retention.check.interval.ms", "10000");
    let rig = Rig::start(options, NewTopic::new(BULKY, 12, REPLICAS));
    let last_offsets = rig.fill(12, large_batch);
    let finding = rig.wait_for_advice("delete the oldest records of topic bulky, which frees ");
    assert!(finding.command.contains("bulky -c retention.bytes="), "{finding:?}");
    let limit: usize =
        finding.command.split(['=', ' ']).nth(6).and_then(|it| it.parse().ok()).expect("a limit");
    finding.run_command("--yes");
    rig.assert_recovers(12);
    for (partition, last_offset) in last_offsets.into_iter().enumerate() {
        let mut offsets = Vec::new();
        wait_with_backoff("the oldest records are deleted", CLUSTER_TIMEOUT, || {
            offsets = Vec::from_iter(read(&rig.cluster, BULKY, partition).iter().map(|it| it.0));
            offsets[0] > 0
        });
        assert!(offsets.contains(&last_offset), "{offsets:?}");
        assert!(offsets.len() * (VALUE_BYTES + 100) >= limit, "{offsets:?}");
    }
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn partitions_of_one_segment_are_trimmed_also_on_full_followers() {
    let rig = Rig::start(options(), NewTopic::new(BULKY, 100, REPLICAS));
    rig.fill(100, large_batch);
    rig.wait_for_advice("delete ALL records of topic bulky").run_command("--yes");
    rig.assert_recovers(100);
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_compacted_topic_is_compacted_on_full_disks() {
    let topic = NewTopic::new(BULKY, 1, REPLICAS).set("cleanup.policy", "compact");
    let topic = topic.set("min.compaction.lag.ms", "3600000");
    let rig = Rig::start(options().set("log.cleaner.backoff.ms", "500"), topic);
    rig.fill(1, keyed_batch);
    rig.wait_for_advice("compact the recent records of topic bulky").run_command("--yes");
    rig.assert_recovers(1);
    rig.assert_has_every_key();
}

/// The producer is faster than the cleaner's default interval.
#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_compacted_topic_with_default_settings_needs_only_a_wait() {
    let topic = NewTopic::new(BULKY, 1, REPLICAS).set("cleanup.policy", "compact");
    let rig = Rig::start(options(), topic);
    let deadline = Instant::now() + FILL_TIMEOUT;
    let is_named = |it: &Finding| it.remedy.contains("wait while the node compacts topic bulky");
    // The cleaner may come between the last write and `status`.
    while !wait_for_findings(&flags(&rig.cluster), |_| true).iter().any(is_named) {
        assert!(Instant::now() < deadline, "status never names the topic");
        rig.fill(1, batch_of_nine_values);
    }
    rig.assert_recovers(1);
    rig.assert_has_every_key();
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_future_date_fills_the_disks_until_the_printed_trims_are_run() {
    let topic = NewTopic::new(BULKY, 1, REPLICAS).set("retention.ms", "1000");
    let topic = topic.set("message.timestamp.after.max.ms", &i64::MAX.to_string());
    let rig = Rig::start(options().expect_log("a record with a future date"), topic);
    write(&rig.cluster, BULKY, 0, &Batch { timestamp_ms: 4_086_000_000_000, ..large_batch(0) });
    rig.fill(1, large_batch);
    let full = rig.wait_for_advice("a future date has stopped its retention");
    assert_eq!(full.command, "");
    let blocked = wait_for_finding(&flags(&rig.cluster), "retention_blocked");
    assert!(blocked.text.contains("bulky-0") && blocked.text.contains("2099-"), "{blocked:?}");
    blocked.run_command("--yes");
    rig.assert_recovers(1);
    let logs = String::from_iter(rig.cluster.numbers().map(|node| rig.cluster[node].log_text()));
    let moves = logs.matches("the leader's disk is full or hangs").count();
    assert!(moves < 10, "full nodes have handed leaderships to each other {moves} times");
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_lower_local_limit_is_offered_only_for_uploaded_records() {
    let folder = tempfile::tempdir().expect("a directory");
    let (store, away) = (folder.path().join("store"), folder.path().join("away"));
    fs::create_dir(&store).expect("a place of the test's own");
    let options = options()
        .set("remote.storage.url", &format!("file://{}", store.display()))
        .set("remote.log.manager.task.interval.ms", "500")
        .set("log.retention.check.interval.ms", "1000")
        .expect_log("an operation on the remote store failed");
    let rig =
        Rig::start(options, NewTopic::new(BULKY, 1, REPLICAS).set("remote.storage.enable", "true"));
    fs::rename(&store, &away).and_then(|()| fs::write(&store, "")).expect("the store is replaced");
    rig.fill(1, large_batch);
    let findings =
        wait_for_findings(&flags(&rig.cluster), |all| all.iter().any(|it| it.kind == "disk_full"));
    assert!(!findings.iter().any(|it| it.command.contains("retention.bytes")), "{findings:?}");
    fs::remove_file(&store).and_then(|()| fs::rename(&away, &store)).expect("the store is back");
    let finding = rig.wait_for_advice("delete the local copies of the oldest records");
    finding.run_command("--yes");
    rig.assert_recovers(1);
    assert_eq!(read(&rig.cluster, BULKY, 0)[0].0, 0);
}

#[test]
#[ignore = "slow"]
fn a_stalled_named_group_fills_the_disks_only_until_retention_stops_waiting() {
    let topic = NewTopic::new(BULKY, 1, REPLICAS).set("retention.ms", "1000");
    // The default delay would keep the disks low for as long as the test waits for them.
    let topic = topic.set("file.delete.delay.ms", "1000");
    let options = options().set("group.check.interval.ms", "200").expect_log("deleted");
    let options =
        options.set("log.retention.check.interval.ms", "200").expect_log("retention.groups");
    let rig = Rig::start(options, topic.set("retention.groups", "stalled"));
    let (cluster, flags) = (&rig.cluster, flags(&rig.cluster));
    write(cluster, BULKY, 0, &large_batch(0));
    succeed(&format!("tidelog consume {BULKY} --group stalled --max 1 {flags} >/dev/null"));
    let mut least_free = DISK_BYTES;
    for number in 0..DISK_BYTES / VALUE_BYTES as u64 {
        write(cluster, BULKY, 0, &large_batch(number));
        least_free = least_free.min(rig.disks[0].free_bytes());
    }
    assert!(least_free < DISK_BYTES / 5, "the group has not filled the disks: {least_free}");
    let loss = wait_for_finding(&flags, "deleted_unread");
    assert!(loss.text.contains("stalled") && loss.text.contains(BULKY), "{loss:?}");
    // The group's owners end the wait, and the entry.
    succeed(&format!("tidelog group reset stalled --topic {BULKY} --to end --yes {flags}"));
    loss.run_quoted("tidelog loss acknowledge", &format!("--yes {flags}"));
    rig.assert_recovers(1);
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_disk_without_inodes_is_named_and_a_deleted_topic_frees_some() {
    let disk = SmallDisk::with_inodes(DISK_BYTES, 300);
    let mut cluster = Cluster::new(1, small(options().set("min.insync.replicas", "1")));
    fs::create_dir(disk.path().join("data")).expect("room for a directory");
    symlink(disk.path().join("data"), cluster[1].dir()).expect("a place of the test's own");
    cluster.restart();
    for topic in [BULKY, PRECIOUS] {
        NewTopic::new(topic, 1, 1).set("segment.bytes", "110000").create(&cluster[1]);
    }
    (0..40).for_each(|number| _ = write(&cluster, BULKY, 0, &large_batch(number)));
    let mut others = 0;
    let mut take_inodes = || {
        while fs::File::create(disk.path().join(format!("other-{others}"))).is_ok() {
            others += 1;
        }
    };
    wait_with_backoff("the node refuses writes", CLUSTER_TIMEOUT, || {
        take_inodes();
        try_to_write(&cluster, PRECIOUS, 0, &large_batch(0)).is_none()
    });
    take_inodes();
    assert_inodes_are_named(&cluster);
    cluster[1].kill();
    cluster[1].spawn();
    // A start may free enough inodes for a few writes.
    wait_with_backoff("the node refuses writes again", CLUSTER_TIMEOUT, || {
        try_to_write(&cluster, BULKY, 0, &large_batch(0)).is_none()
            && cluster[1].metric("tidelog_wal_disk_full").ok() == Some(1.0)
    });
    assert_inodes_are_named(&cluster);
    succeed(&format!("tidelog topic delete {BULKY} --yes {}", flags(&cluster)));
    write(&cluster, PRECIOUS, 0, &large_batch(0));
}

fn assert_inodes_are_named(cluster: &Cluster) {
    let Finding { text, remedy, .. } = wait_for_finding(&flags(cluster), "disk_full");
    assert!(text.contains("no inodes") && remedy.contains("delete a topic"), "{text}: {remedy}");
}

fn large_batch(number: u64) -> Batch {
    Batch::new(vec![vec![number as u8; VALUE_BYTES]])
}

/// Overwrites five keys in turn.
fn keyed_batch(number: u64) -> Batch {
    Batch { keys: vec![vec![(number % 5) as u8]], ..large_batch(number) }
}

/// Overwrites all five keys with nearly the largest batch, so that a busy machine is fast enough.
fn batch_of_nine_values(number: u64) -> Batch {
    let keys = Vec::from_iter((0..9).map(|index| vec![index % 5]));
    Batch { keys, ..Batch::new(vec![vec![number as u8; VALUE_BYTES]; 9]) }
}

/// Fits the WAL to the disk. Topics keep their default segments.
fn small(options: Options) -> Options {
    options
        .set("wal.tail.max.bytes", "4194304")
        .set("wal.queue.max.bytes", "4194304")
        .set("wal.max.bytes", "16777216")
        .set("wal.file.bytes", "4194304")
        .set("offsets.topic.num.partitions", "1")
        .expect_log("disk full")
        // A full leader hands over with a batch that its full followers couldn't fetch.
        .expect_log("truncated records that the leader may lack")
        // A node saves such a batch when it first has room, and may then run low on space again.
        .expect_log(r#".precaution.log why="the disk is almost full""#)
}

impl Rig {
    fn start(options: Options, bulky: NewTopic) -> Rig {
        let disks = Vec::from_iter((0..REPLICAS).map(|_| SmallDisk::mount(DISK_BYTES)));
        let mut cluster = Cluster::new(REPLICAS, small(options));
        for (number, disk) in (1..).zip(&disks) {
            let data = disk.path().join("data");
            fs::create_dir(&data).expect("room for a directory");
            symlink(data, cluster[number].dir()).expect("a place of the test's own");
        }
        cluster.restart();
        bulky.create(&cluster[1]);
        NewTopic::new(PRECIOUS, 1, REPLICAS).create(&cluster[1]);
        wait_until_in_sync(&cluster, BULKY, REPLICAS);
        wait_until_in_sync(&cluster, PRECIOUS, REPLICAS);
        write(&cluster, PRECIOUS, 0, &Batch::new(vec![b"kept".to_vec()]));
        Rig { cluster, disks }
    }

    /// Writes until a write fails while a disk is full. Returns each partition's last offset.
    fn fill(&self, partitions: usize, batch: fn(u64) -> Batch) -> Vec<i64> {
        let deadline = Instant::now() + FILL_TIMEOUT;
        let mut last_offsets = vec![0; partitions];
        for number in 0.. {
            assert!(Instant::now() < deadline, "the disks never fill");
            let partition = number as usize % partitions;
            match try_to_write(&self.cluster, BULKY, partition, &batch(number)) {
                Some(offset) => last_offsets[partition] = offset,
                None if self.full_nodes() > 1 => break,
                None => {}
            }
        }
        last_offsets
    }

    fn full_nodes(&self) -> usize {
        let is_full = |node| self.cluster[node].metric("tidelog_wal_disk_full").ok() == Some(1.0);
        self.cluster.numbers().filter(|node| is_full(*node)).count()
    }

    fn wait_for_advice(&self, advice: &str) -> Finding {
        let is_it = |it: &Finding| it.kind == "disk_full" && it.remedy.contains(advice);
        let found = wait_for_findings(&flags(&self.cluster), |all| all.iter().any(is_it));
        found.into_iter().find(is_it).expect("it was waited for")
    }

    fn assert_recovers(&self, partitions: usize) {
        let cluster = &self.cluster;
        wait_for_findings(&flags(cluster), <[_]>::is_empty);
        (0..partitions).for_each(|partition| _ = write(cluster, BULKY, partition, &keyed_batch(0)));
        let values = Vec::from_iter(read(cluster, PRECIOUS, 0).into_iter().map(|it| it.2));
        assert!(!values.is_empty() && values.iter().all(|it| it.as_deref() == Some(b"kept")));
    }

    fn assert_has_every_key(&self) {
        let keys = read(&self.cluster, BULKY, 0).into_iter().map(|record| record.1);
        assert_eq!(BTreeSet::from_iter(keys), (0..5).map(|key| Some(vec![key])).collect());
    }
}
