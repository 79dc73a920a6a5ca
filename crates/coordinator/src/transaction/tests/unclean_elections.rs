//! Tests of unclean elections, of the coordinator's own log and of a transaction's partitions.

use std::sync::Arc;

use tidelog_types::group_config::GroupConfig;

use super::*;
use crate::ClusterMetadata;

#[test]
fn an_id_whose_records_may_be_lost_gets_a_new_producer_id() {
    for state in TransactionState::ALL {
        for version in [V1, V2] {
            let mut test = ShardTest::in_state(state, 5, version);
            test.unclean_election_offset = test.position.offset;
            test.effects.clear();
            test.fail_over();
            if version == V2 && matches!(state, PrepareCommit | PrepareAbort) {
                assert_eq!(test.send(init(None)), None);
                assert_eq!(test.write_markers(), [refused(ConcurrentTransactions)]);
            }
            assert_eq!(test.effects, [], "a version 1 marker could end a later transaction");
            let commit = test.send(end(producer(5), Commit, version));
            assert_eq!(commit, Some(refused(InvalidProducerIdMapping)), "{state:?} {version:?}");
            assert_eq!(test.send(init(None)), Some(granted(rotated(0))));
            test.fail_over();
            assert_eq!(test.send(init(None)), Some(granted(rotated(1))));
        }
    }
}

#[test]
fn a_commit_fails_if_a_partition_had_an_unclean_election_since_it_was_added() {
    const GAP: i32 = LeaderEpoch::UNCLEAN_GAP;
    for (before, after, response, state) in [
        (1, 2, granted(producer(5)), PrepareCommit),
        (GAP + 1, GAP + 2, granted(producer(5)), PrepareCommit),
        (1, GAP + 2, refused(ProducerFenced), PrepareAbort),
    ] {
        let mut test = ShardTest::at_epoch(5);
        test.shard.set_metadata(Arc::new(AllInEpoch(before)));
        test.send(add(producer(5), &[0], V1));
        test.fail_over();
        test.shard.set_metadata(Arc::new(AllInEpoch(after)));
        test.send(add(producer(5), &[0, 1], V1));
        assert_eq!(test.send(end(producer(5), Commit, V1)), Some(response));
        assert_eq!(test.describe().state, state);
    }
}

/// A cluster whose partitions all have this leader epoch.
struct AllInEpoch(i32);

impl ClusterMetadata for AllInEpoch {
    fn version(&self) -> u64 {
        1
    }

    fn topic(&self, _: &str) -> Option<(TopicId, i32)> {
        None
    }

    fn topic_name(&self, _: TopicId) -> Option<&str> {
        None
    }

    fn leader_epoch(&self, _: &str, _: i32) -> Option<LeaderEpoch> {
        Some(LeaderEpoch(self.0))
    }

    fn group_config(&self, _: &str) -> GroupConfig {
        GroupConfig::default()
    }
}
