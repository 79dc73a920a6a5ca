//! Tests which partitions without an offset a group reads from their start.

use tidelog_types::transaction_messages::TransactionResult;

use super::*;
use crate::request::DeleteOffsets;
use crate::tests::transactions::producer;

#[test]
fn only_partitions_added_after_the_first_commit_are_new_also_for_the_next_coordinator() {
    for retention in [None, Some(Duration::from_hours(1))] {
        let mut test = with_partitions(2);
        test.commit(CommitOffsets { retention, ..commit_of(0, 7) });
        assert_eq!(test.added(), Ok(vec![]));
        test.set_partitions(4);
        test.commit(CommitOffsets { retention, ..commit_of(0, 8) });
        test.commit(CommitOffsets { retention, ..commit_of(3, 9) });
        let mut next = test.successor(&compacted(&test.log));
        assert_eq!(next.added(), Ok(vec![2]));
        assert_eq!(Vec::from_iter(next.offsets(GROUP).iter().map(|it| it.1)), [0, 2, 3]);
        let measured = next.shard.groups().flat_map(|it| it.offsets()).map(|it| (it.1, it.2.0));
        assert_eq!(Vec::from_iter(measured), [(0, 8), (3, 9), (2, 0)]);
    }
}

#[test]
fn a_deleted_or_expired_offset_ends_the_count_and_later_growth_counts_again() {
    for deleted in [Some(1), Some(2), None] {
        let mut test = with_partitions(1);
        test.commit(commit_of(0, 7));
        test.set_partitions(3);
        test.commit(commit_of(1, 7));
        test.advance(Duration::from_hours(100));
        test.commit(commit_of(0, 8));
        match deleted.map(|index| vec![(TOPIC.into(), index)]) {
            Some(partitions) => {
                test.call(GroupRequest::DeleteOffsets(DeleteOffsets {
                    group_id: GROUP.into(),
                    partitions,
                }));
            }
            None => test.advance(Duration::from_hours(100)),
        }
        test.set_partitions(4);
        assert_eq!(test.added(), Ok(vec![3]), "{deleted:?}");
        assert_eq!(test.successor(&compacted(&test.log)).added(), Ok(vec![3]), "{deleted:?}");
    }
}

#[test]
fn offsets_of_an_earlier_release_get_a_count_without_overriding_a_transaction() {
    let mut test = GroupTest::new();
    test.commit(commit_of(0, 7));
    test.commit(commit_of(1, 7));
    assert_eq!(test.txn_commit(producer(1, 0), commit_of(0, 9)), ErrorCode::None);
    test.set_partitions(3);
    test.apply_plan(test.shard.plan_reconcile(|_| Some(TOPIC_ID)));
    assert_eq!(test.shard.plan_reconcile(|_| Some(TOPIC_ID)).events, []);
    test.end(producer(1, 0), TransactionResult::Commit);
    test.set_partitions(4);
    assert_eq!((test.added(), test.offsets(GROUP)[0].2), (Ok(vec![3]), 9));
}

#[test]
fn without_a_commit_a_partition_is_new_only_in_its_first_assignment() {
    for (commits, expected) in [(false, vec![]), (true, vec![2])] {
        let mut test = with_partitions(2);
        let (epoch, _) = test.beat(full("a", 0, &[])).unwrap();
        test.set_partitions(3);
        let (epoch, _) = test.beat(full("a", epoch, &[0, 1])).unwrap();
        assert_eq!(test.added(), Ok(vec![2]));
        if commits {
            assert_eq!(test.commit_as("a", epoch, 0), ErrorCode::None);
        }
        test.beat(full("b", 0, &[])).unwrap();
        assert_eq!(test.added(), Ok(expected));
    }
}

#[test]
fn without_a_commit_the_next_coordinator_finds_added_partitions_in_the_last_assignment() {
    for (steps, expected) in [
        ("load grow assign", &[2][..]),
        ("grow load assign", &[2]),
        ("grow assign load", &[2]),
        ("grow assign load load", &[2]),
        ("grow assign load grow assign load", &[3]),
    ] {
        for is_classic in [false, true] {
            let mut test = with_partitions(2);
            let (mut member_id, mut epoch) = (String::new(), 0);
            for step in ["assign"].into_iter().chain(steps.split(' ')) {
                let all = Vec::from_iter(0..test.partitions);
                match step {
                    "load" => test.load_before_metadata(&compacted(&test.log)),
                    "grow" => test.set_partitions(test.partitions + 1),
                    _ if is_classic => member_id = test.assign_alone(&member_id, &[], &all),
                    _ => epoch = test.beat(full("a", epoch, &[])).unwrap().0,
                }
            }
            assert_eq!(test.added(), Ok(expected.to_vec()), "{steps}, classic: {is_classic}");
        }
    }
}

#[test]
fn a_classic_assignment_of_an_earlier_release_shows_the_count_itself() {
    let mut test = with_partitions(2);
    test.assign_alone("", &[0, 1], &[0]);
    for event in &mut test.log {
        if let Event::Record(GroupRecord::GroupMetadata { value: Some(value), .. }) = event {
            value.notes = None;
        }
    }
    test.set_partitions(3);
    test.load_before_metadata(&compacted(&test.log));
    assert_eq!(test.added(), Ok(vec![2]));
}

#[test]
fn a_partition_that_is_between_two_members_is_not_new_for_the_next_coordinator() {
    let mut classic = with_partitions(2);
    classic.assign_alone("", &[0, 1], &[0]);
    let modern = ["a", "b"].map(|leaving| {
        let mut test = with_partitions(2);
        for (member_id, epoch) in [("a", 0), ("b", 0), (leaving, LEAVE_EPOCH)] {
            test.beat(full(member_id, epoch, &[])).unwrap();
        }
        test
    });
    for mut test in modern.into_iter().chain([classic]) {
        test.load_before_metadata(&compacted(&test.log));
        assert_eq!(test.added(), Ok(vec![]));
    }
}

#[test]
fn a_restarted_static_members_partition_is_not_new_after_compaction() {
    let mut test = with_partitions(2);
    test.beat(full("a", 0, &[])).unwrap();
    for (member_id, epoch) in [("b", 0), ("b", STATIC_LEAVE_EPOCH), ("c", 0)] {
        test.beat(of_instance(member_id, epoch)).unwrap();
    }
    test.load_before_metadata(&compacted(&test.log));
    assert_eq!(test.added(), Ok(vec![]));
}

#[test]
fn a_static_member_without_commits_gets_an_added_partitions_start_only_once() {
    let mut test = with_partitions(1);
    test.beat(of_instance("a", 0)).unwrap();
    test.set_partitions(2);
    for (old, new, expected) in [("a", "b", vec![1]), ("b", "c", vec![])] {
        test.beat(of_instance(old, STATIC_LEAVE_EPOCH)).unwrap();
        test.beat(of_instance(new, 0)).unwrap();
        test.load_before_metadata(&compacted(&test.log));
        assert_eq!(test.added(), Ok(expected));
    }
}

impl GroupTest {
    /// Replaces the shard in the order in which a broker does.
    fn load_before_metadata(&mut self, log: &[Event]) {
        self.shard = GroupShard::new(self.settings.clone());
        replay_encoded(&mut self.shard, log);
        self.set_partitions(self.partitions);
        self.apply_plan(self.shard.plan_loaded(self.now));
    }

    /// Rebalances a classic group of one member, and returns that member's id.
    fn assign_alone(&mut self, member_id: &str, owned: &[i32], assigned: &[i32]) -> String {
        let join = self.join(classic_join(member_id, owned));
        let JoinGroupResult { member_id, generation_id, .. } = self.joined_later(join);
        let assignments = vec![(member_id.clone(), classic_assignment(assigned))];
        self.sync_now(SyncGroup { assignments, ..follower(&member_id, generation_id) });
        member_id
    }

    /// Requests more partitions than exist, and returns those that start at their first record.
    fn added(&mut self) -> Result<Vec<i32>, ErrorCode> {
        let partitions = Some((0..9).map(|index| (TOPIC.into(), index)).collect());
        let response =
            self.call(GroupRequest::FetchOffsets(FetchOffsets { partitions, ..fetch_all(GROUP) }));
        let GroupResponse::FetchOffsets(fetched) = response else { panic!("{response:?}") };
        Ok(fetched?.iter().filter(|it| it.needs_log_start).map(|it| it.partition).collect())
    }
}
