//! Random histories of a group with both protocols. Every prefix of the log must be a valid group,
//! compacted or not.

use proptest::prelude::*;

use super::*;

/// Sends one request, with what the coordinator knows of the member.
fn act(test: &mut GroupTest, action: u8, number: usize) {
    let members = test.consumer_group().map(|group| group.members).unwrap_or_default();
    let (name, known) = (format!("m{number}"), members.get(number));
    let (member_id, epoch) = known.map_or((&*name, 1), |it| (&*it.member_id, it.member_epoch));
    let kept = known.map(|it| numbers(&(&it.owned & &it.target))).unwrap_or_default();
    let instance_id = (number == 0).then(|| "instance".to_owned());
    match action {
        0 => drop(test.beat(full(&name, 0, &[]))),
        1 => drop(test.beat(of_instance(&name, 0))),
        2 => drop(test.beat(of_instance(member_id, STATIC_LEAVE_EPOCH))),
        3 => drop(test.beat(full(member_id, LEAVE_EPOCH, &[]))),
        4 | 5 => drop(test.beat(full(member_id, epoch, &kept))),
        6 => drop(test.beat(MemberHeartbeat { owned: None, ..full(member_id, epoch, &[]) })),
        7 => _ = test.join(JoinGroup { group_instance_id: instance_id, ..classic_join("", &[]) }),
        8 => _ = test.join(classic_join(member_id, &kept)),
        9 => _ = test.heartbeat(member_id, epoch),
        10 => _ = test.sync(follower(member_id, epoch)),
        11 => test.advance(Duration::from_secs(4) * (number * number) as u32),
        12 => test.set_partitions(test.partitions + 1),
        _ => test.restart(),
    }
}

/// Checks that no partition has two owners, and that a current target covers each partition once.
fn check(test: &mut GroupTest) {
    let Some(group) = test.consumer_group().filter(|it| !it.members.is_empty()) else { return };
    let owned: Vec<_> = group.members.iter().flat_map(|member| &member.owned).copied().collect();
    assert_eq!(Partitions::from_iter(owned.clone()).len(), owned.len(), "{group:?}");
    if group.assignment_epoch == group.group_epoch {
        let mut targets: Vec<_> = group.members.iter().flat_map(|it| numbers(&it.target)).collect();
        targets.sort_unstable();
        assert_eq!(targets, Vec::from_iter(0..test.partitions), "{group:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_coordinator_can_take_over_after_any_record(
        steps in prop::collection::vec((0..14_u8, 0..4_usize), 0..30),
    ) {
        let mut test = with_partitions(3);
        for (action, number) in steps {
            let before = test.log.len();
            act(&mut test, action, number);
            for prefix in (before + 1..=test.log.len()).map(|end| &test.log[..end]) {
                let mut next = test.successor(&compacted(prefix));
                check(&mut next);
                prop_assert_eq!(next.consumer_group(), test.successor(prefix).consumer_group());
            }
        }
        test.advance(Duration::from_secs(3600));
        prop_assert_eq!((test.shard.memory_bytes(), compacted(&test.log)), (0, vec![]));
    }
}
