//! Tests that idle partitions cost a leader no work, and that it still doesn't neglect them.

use super::{
    scripted_peers::{Fixture, TIMEOUT},
    *,
};
use crate::replication::leader::alter_isr::LagChecks;

/// A leader whose follower has fetched and reported all partitions.
struct Replicated {
    leader: Node,
    followers: FollowerService,
    /// The number of the follower's last fetch.
    number: u64,
}

impl Replicated {
    async fn new(partitions: i32) -> Replicated {
        let leader = Node::leader(usize::try_from(partitions).expect("a count"));
        let followers = leader.followers();
        fetched(followers.fetch(FOLLOWER, first(partitions, LONG_WAIT_MS)).await);
        let test = Replicated { leader, followers, number: 0 };
        (0..partitions).for_each(|partition| test.report(partition, Offset::ZERO));
        test.check_watched();
        test
    }

    /// Appends a record, which the follower fetches and reports. Returns the fetch response.
    async fn replicate(&mut self, partition: u8) -> Vec<FetchedPartition> {
        self.leader.append(partition.into(), 10);
        self.number += 1;
        let response = self.followers.fetch(FOLLOWER, next(self.number, LONG_WAIT_MS)).await;
        let log_end_offset = self.leader.partition(partition.into()).log().log_end_offset();
        self.report(partition.into(), log_end_offset);
        fetched(response)
    }

    fn report(&self, partition: i32, durable_end_offset: Offset) {
        let offsets = DurableOffsets {
            id: id(partition),
            leader_epoch: LeaderEpoch(3),
            durable_end_offset,
            log_start_offset: Offset::ZERO,
            is_damaged: false,
        };
        self.followers.on_durable_offsets(FOLLOWER, BROKER_EPOCH, &[offsets]);
    }

    /// Returns the partitions that a lag check visits now.
    fn check_watched(&self) -> Vec<i32> {
        let watched = self.leader.replicas.isr_watch().take();
        watched.iter().for_each(|partition| partition.on_isr_checked(&[FOLLOWER]));
        watched.iter().map(|partition| partition.id().partition).collect()
    }
}

#[tokio::test]
async fn replicating_a_batch_and_checking_the_lag_locks_no_idle_partition() {
    let mut locks = Vec::new();
    for partitions in [1, 200] {
        let mut test = Replicated::new(partitions).await;
        let fixture = Fixture::new(LEADER, &test.leader, |_| None);
        LOCKS_TAKEN.set(0);
        assert_eq!(test.replicate(0).await.len(), 1);
        let mut checks = LagChecks::default();
        assert_eq!(checks.run(&fixture.context, true).await, []);
        locks.push(LOCKS_TAKEN.take());
        assert_eq!(checks.run(&fixture.context, true).await, []);
        assert_eq!(LOCKS_TAKEN.get(), 0, "all partitions are idle now");
    }
    assert_eq!(locks[0], locks[1]);
}

#[tokio::test]
async fn the_lag_check_visits_a_partition_until_it_is_fully_replicated() {
    let mut test = Replicated::new(4).await;
    assert_eq!(test.check_watched(), [0; 0]);
    test.replicate(1).await;
    test.replicate(2).await;
    assert_eq!([test.check_watched(), test.check_watched()], [vec![1, 2], vec![]]);

    test.leader.append(0, 10);
    test.report(1, Offset::ZERO); // the follower has truncated its log
    let position = first(3, 0).positions[2]; // and this one too
    test.leader.partition(2).check_position(FOLLOWER, BROKER_EPOCH, &position).unwrap();
    assert_eq!([test.check_watched(), test.check_watched()], [[0, 1, 2]; 2]);

    let shrunk = Role::Leader(Leadership {
        leader_epoch: LeaderEpoch(3),
        partition_epoch: PartitionEpoch(1),
        isr: vec![LEADER],
        replicas: vec![LEADER, FOLLOWER],
        min_insync_replicas: 1,
    });
    test.leader.replicas.apply(vec![topic(4, &shrunk, &[])], &[], &mut |_| None);
    assert_eq!(test.check_watched(), [0, 1, 2, 3]);
}

#[tokio::test]
async fn a_quiet_partitions_high_watermark_reaches_the_follower_while_another_is_busy() {
    let mut test = Replicated::new(2).await;
    test.replicate(0).await;
    let deadline = Instant::now() + TIMEOUT;
    let outcome = loop {
        assert!(Instant::now() < deadline, "the high watermark was never sent");
        if let Some(quiet) = test.replicate(1).await.into_iter().find(|it| it.id == id(0)) {
            break quiet.outcome;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    let expected = FetchOutcome::Records {
        high_watermark: Offset(1),
        log_start_offset: Offset::ZERO,
        min_replica_offset: Offset(1),
        last_deleted_epoch: None,
        batches: Vec::new(),
    };
    assert_eq!(outcome, expected);
}

#[tokio::test]
async fn progress_in_another_partition_keeps_a_follower_in_sync_and_slows_producers() {
    let test = Replicated::new(2).await;
    test.leader.append(0, 10);
    let partition = test.leader.partition(0);
    // With no lag allowed, only a report at the very time of a check counts as progress.
    let shrinks = |now| partition.propose_isr_change(now, Duration::ZERO, &|_| None).is_some();
    let now = test.leader.clock.elapsed();
    test.report(1, Offset::ZERO);
    assert_eq!((shrinks(now), partition.is_overloaded()), (false, true));
    assert_eq!((shrinks(now + TIMEOUT), partition.is_overloaded()), (true, false));
}

#[tokio::test]
async fn a_follower_is_reported_only_while_it_keeps_delaying_producers() {
    for (checks_s, now_s, expected) in [
        (&[2, 12][..], 22, &[][..]),
        (&[2, 12, 22], 22, &[FOLLOWER]),
        (&[2, 13, 22], 22, &[]),
        (&[2, 12, 22], 33, &[]),
    ] {
        let Replicated { leader, .. } = &Replicated::new(1).await;
        let (began, watch) = (leader.clock.elapsed(), leader.replicas.isr_watch());
        leader.append(0, 10);
        for now in checks_s.iter().map(|it| began + Duration::from_secs(*it)) {
            watch.on_report(FOLLOWER, now);
            let request = leader.partition(0).propose_isr_change(now, Duration::ZERO, &|_| None);
            assert_eq!(request, None);
        }
        let reported = watch.slow_followers(began + Duration::from_secs(now_s));
        assert_eq!(reported, expected, "{checks_s:?} {now_s}");
    }
}
