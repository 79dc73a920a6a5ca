//! Tests of shards whose logs take long to replay.

use tidelog_metadata::{MetadataImage, MetadataRecord, record::PartitionRegistration};

use super::*;
use crate::metadata::coordinator_metadata::CoordinatorMetadata;

impl Fixture {
    /// Publishes an image with this state of partition 0.
    fn publish(&mut self, isr: &[BrokerId], removing_replicas: &[BrokerId]) {
        let registration = PartitionRegistration {
            replicas: vec![ME, SILENT],
            isr: isr.to_vec(),
            leader: Some(isr[0]),
            leader_epoch: LeaderEpoch(0),
            partition_epoch: PartitionEpoch(0),
            elr: Vec::new(),
            last_known_elr: Vec::new(),
            adding_replicas: Vec::new(),
            removing_replicas: removing_replicas.to_vec(),
            leader_recovery_state: Default::default(),
            directories: Vec::new(),
        };
        let topic_id = self.partition().id().topic_id;
        let records = [
            MetadataRecord::Topic { name: Recorder::TOPIC.to_owned(), topic_id },
            MetadataRecord::Partition { topic_id, partition: 0, registration },
        ];
        let image = Arc::new(MetadataImage::default().apply(&records, 1).0);
        self.mailbox.metadata.store(Arc::new(CoordinatorMetadata { image, ..Default::default() }));
        self.mailbox.published(false);
        self.shards.apply_metadata(&self.mailbox);
    }

    /// Begins the standby shards' next interval. Returns whether one counts as replaying.
    fn is_replaying_later(&mut self) -> bool {
        self.advance_clock(Duration::from_secs(1));
        self.shards.advance(&self.mailbox);
        !self.context.metrics.replaying.lock().expect("no panic").is_empty()
    }
}

#[test]
fn a_standby_counts_as_replaying_until_it_is_in_sync_and_complete_unless_it_was_evicted() {
    let mut test = Fixture::new();
    test.follow();
    test.replicate(&[(0, "a")], 0, 1);
    assert!(!test.is_replaying_later(), "a short log");
    test.replicate(&[(5000, "b")], 0, 5001);
    test.catch_up(2);
    assert!(test.is_replaying_later(), "outside the ISR");
    test.publish(&[SILENT, ME], &[]);
    assert!(!test.is_replaying_later());
    test.replicate(&[(5001, "c")], 0, 5002);
    assert!(!test.is_replaying_later(), "it has an interval for the new record");
    assert!(test.is_replaying_later());
    test.shards.memory.static_bytes_max = 1;
    assert!(!test.is_replaying_later(), "evicted");
}

#[test]
fn a_leader_preloads_its_shard_for_the_epoch_that_ends_a_reassignment() {
    let mut test = Fixture::new();
    test.lead(0, &[ME], 1);
    assert_eq!(test.call(0, &[record("a"), record("b")]), Ok(Offset(0)));
    test.publish(&[ME], &[SILENT]);
    test.catch_up(2);
    test.lead(1, &[ME], 1);
    assert!(test.shards.owned[&0].serving().is_some());
    assert_eq!(test.call(0, &[record("c")]), Ok(Offset(2)));
}

#[tokio::test]
async fn a_loaded_shard_serves_while_another_loads() {
    let mut test = Fixture::new();
    test.lead(0, &[ME], 1);
    let large = LoggedRecord { key: vec![0; 600_000].into(), value: None, producer: None };
    (0..8).for_each(|_| _ = test.call(0, &[Logged::Record(large.clone())]).expect("a response"));
    let ShardContext { settings, replicas, wal, clock, metrics, reporter, effects, .. } =
        &*test.context;
    let ((reply, mut response), (sender, commands)) = (oneshot::channel(), mpsc::channel(1));
    let request = ShardRequest { partition: 1, request: vec![], user: None, reply: ReplyTo(reply) };
    assert!(sender.try_send(vec![request]).is_ok());
    drop(sender);
    let shared = Arc::new(CoordinatorMailbox::default());
    shared.published(false);
    let coordinator = Coordinator::<Recorder> {
        settings: settings.clone(),
        memory: MemoryBudget::new(1 << 30, -1),
        replicas: replicas.clone(),
        wal: wal.clone(),
        clock: clock.clone(),
        metrics: metrics.clone(),
        shared,
        commands,
        report_stats: Box::new(|_| {}),
        stats_interval: Duration::from_secs(5),
        reporter: reporter.clone(),
        effects: effects.clone(),
    };
    run_coordinator(coordinator).await;
    assert_eq!(response.try_recv(), Ok(Ok(position(0, 0))));
    assert_eq!((settings.loaded_at_request.load(Ordering::Relaxed), test.loaded()), (1, 8));
}
