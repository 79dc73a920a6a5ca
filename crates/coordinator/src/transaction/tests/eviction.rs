//! Tests which transactional ids make room when memory is short.

use super::*;
use crate::transaction::shard::eviction::KEPT_PER_SERIES;

const TIMEOUT_MAX: Duration = Duration::from_mins(15);

impl ShardTest {
    /// Creates the ids of a subtask's checkpoints, one each millisecond.
    fn checkpoint(&mut self, subtask: &str, count: usize) {
        for checkpoint in 0..count {
            let transactional_id = format!("{subtask}-{checkpoint}");
            self.send(InitProducerId { transactional_id, ..init(None) });
            self.advance(Duration::from_millis(1));
        }
    }

    fn evictable(&self, bytes: usize) -> Vec<String> {
        let chosen = TransactionShard::choose_evictions(&[&self.shard], bytes, self.now);
        chosen.iter().map(|evictable| evictable.id.to_string()).collect()
    }
}

#[test]
fn the_longest_series_loses_its_oldest_ids_first_and_a_fixed_id_stays() {
    let mut test = ShardTest::in_state(CompleteCommit, 0, V2);
    test.checkpoint("stopped-0", KEPT_PER_SERIES + 1);
    test.checkpoint("running-0", KEPT_PER_SERIES + 3);
    test.advance(TIMEOUT_MAX);
    assert_eq!(test.evictable(0), [""; 0]);
    assert_eq!(test.evictable(500), ["running-0-0", "running-0-1"]);

    let mut all = test.evictable(usize::MAX);
    all.sort();
    assert_eq!(all, ["running-0-0", "running-0-1", "running-0-2", "stopped-0-0"]);
    let ids = Vec::from_iter(all.iter().map(|id| id.as_str().into()));
    test.apply(test.shard.plan_eviction(&ids, test.now, test.position));
    test.fail_over();
    assert_eq!(test.shard.summary(test.now).ids, 2 * KEPT_PER_SERIES + 1);
    assert_eq!(test.describe().state, CompleteCommit);
}

#[test]
fn fixed_ids_stay_beside_random_ones() {
    let uuid = |number: usize| format!("{number:08x}-abcd-4d6e-8f00-5b1c2d3e4f5a");
    let mut ids = vec!["billing2".to_owned(), "cdc-db".to_owned()];
    ids.extend((0..2 * KEPT_PER_SERIES).map(|number| format!("worker-{number}")));
    ids.extend([uuid(1000), uuid(1000), uuid(1000)]); // its producer has restarted twice
    ids.extend((0..=KEPT_PER_SERIES).map(uuid));
    let mut test = ShardTest::new();
    for transactional_id in ids {
        test.send(InitProducerId { transactional_id, ..init(None) });
        test.advance(Duration::from_millis(1));
    }
    test.advance(TIMEOUT_MAX);
    assert_eq!(test.evictable(usize::MAX), [uuid(0)]);
}

#[test]
fn an_id_stays_while_it_is_recent_or_unfinished() {
    let mut test = ShardTest::new();
    test.checkpoint("sink-0", 1);
    // The transaction is decided, but its markers are never written.
    let (transactional_id, producer) = ("sink-0-0".to_owned(), rotated(0));
    let add = add(producer, &[0], V2);
    test.send(AddPartitions { transactional_id: transactional_id.clone(), ..add });
    test.send(EndTxn { transactional_id, ..end(producer, Commit, V2) });
    for checkpoint in 1..=KEPT_PER_SERIES + 1 {
        test.advance(Duration::from_millis(1));
        test.send(InitProducerId {
            transactional_id: format!("sink-0-{checkpoint}"),
            ..init(None)
        });
    }
    assert_eq!(test.evictable(usize::MAX), [""; 0]);
    test.advance(TIMEOUT_MAX);
    assert_eq!(test.evictable(usize::MAX), ["sink-0-1"]);
}

#[test]
fn a_series_is_counted_over_all_shards() {
    let mut older = ShardTest::new();
    older.checkpoint("sink-0", 1);
    let mut newer = ShardTest::new();
    newer.advance(Duration::from_secs(1));
    newer.checkpoint("sink-0", KEPT_PER_SERIES);
    newer.advance(TIMEOUT_MAX);
    let shards = [&newer.shard, &older.shard];
    let chosen = TransactionShard::choose_evictions(&shards, usize::MAX, newer.now);
    assert_eq!(Vec::from_iter(chosen.iter().map(|evictable| evictable.shard_index)), [1]);
}

#[test]
fn a_chosen_id_stays_if_it_is_used_before_its_removal() {
    let mut test = ShardTest::new();
    test.checkpoint("sink-0", KEPT_PER_SERIES + 2);
    test.advance(TIMEOUT_MAX);
    assert_eq!(test.evictable(usize::MAX), ["sink-0-0", "sink-0-1"]);
    test.checkpoint("sink-0", 1);
    let ids = ["sink-0-0", "sink-0-1", "expired"].map(Into::into);
    test.apply(test.shard.plan_eviction(&ids, test.now, test.position));
    assert_eq!(ids.map(|id| test.shard.memory_of(&id).is_some()), [true, false, false]);
}
