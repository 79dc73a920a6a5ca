//! Tests of when a leader reports its followers as silent.

use tidelog_metadata::MetadataRecord;

use super::{scripted_peers::image_of, *};
use crate::replication::leader::follower_liveness::FetchActivity;

const THIRD: BrokerId = BrokerId(3);

/// Returns an image with one three-replica partition whose ISR has shrunk to the leader.
fn three_replicas() -> MetadataImage {
    let image = image_of(3, &[&[LEADER]], &[]);
    let mut third = image.cluster().broker(FOLLOWER).expect("registered").as_ref().clone();
    third.broker_id = THIRD;
    let mut change = tidelog_metadata::record::PartitionChange::new(TOPIC, 0, PartitionEpoch(1));
    change.replicas = Some(vec![LEADER, FOLLOWER, THIRD]);
    change.elr = Some(vec![FOLLOWER, THIRD]);
    let records = [MetadataRecord::RegisterBroker(third), MetadataRecord::PartitionChange(change)];
    image.apply(&records, 2).0
}

#[test]
fn followers_are_silent_only_after_longer_than_a_mild_pause() {
    let image = three_replicas();
    let state = image.topics().partition(id(0)).expect("a partition");
    let ms = Duration::from_millis;
    // Columns: time as leader, time since each follower's last request, silent followers, whether
    // the ISR shrink is delayed.
    for (led_ms, quiet_ms, silent, is_delayed) in [
        (9000, [500, 500], &[][..], false),
        (9000, [1499, 1499], &[], true),
        (9000, [1800, 1700], &[FOLLOWER], true),
        (9000, [1800, 100], &[FOLLOWER], false),
        (9000, [1800, 1800], &[FOLLOWER, THIRD], false),
        (1000, [9000, 9000], &[], true), // the followers only just got a reason to fetch here
    ] {
        let mut activity = FetchActivity::default();
        activity.on_metadata(&image, LEADER, Duration::ZERO);
        activity.update(ms(led_ms), |id, within| ms(quiet_ms[usize::from(id == THIRD)]) <= within);
        assert_eq!(
            (&activity.silent()[..], activity.may_become_isolated(state)),
            (silent, is_delayed),
            "{led_ms} {quiet_ms:?}"
        );
        assert_eq!(activity.has_silent_candidate(state), !silent.is_empty());
    }
}
