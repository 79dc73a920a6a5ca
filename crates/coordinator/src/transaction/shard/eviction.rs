//! Chooses the finished transactional ids that make room when memory is short (ADR 80).
//!
//! A *series* is a set of ids that differ only in what an application generates, such as Flink's
//! checkpoint number. The longest series loses its oldest ids first. An id that belongs to no long
//! series is never chosen, so a quiet producer with a fixed id keeps it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::iter;
use std::sync::Arc;

use tidelog_types::transaction_messages::CoordinatorPosition;

use super::{TransactionShard, id_bytes};
use crate::Now;
use crate::eviction::{Evictable, take_bytes};
use crate::transaction::metadata::TransactionMetadata;
use crate::transaction::plan::{PlanBuilder, TransactionPlan};
use crate::transaction::planner::IdEntry;

/// How many of a series' most recently used ids always stay. A restored Flink job repeats the
/// commits of its checkpoint, and fails if their ids are gone.
pub(in crate::transaction) const KEPT_PER_SERIES: usize = 32;

/// One series during a search. Heaps spare the search from sorting the many ids that stay.
#[derive(Default)]
struct Series<'a> {
    /// The number of its ids.
    len: usize,
    /// Those of them that have not been used recently, the oldest on top.
    unused: BinaryHeap<Reverse<UnusedId<'a>>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct UnusedId<'a> {
    update_time_ms: i64,
    shard_index: usize,
    is_unfinished: bool,
    id: &'a Arc<str>,
}

impl TransactionShard {
    /// Chooses idle ids of these shards that together free `bytes`, if there are enough. A series
    /// is spread over all shards, so they are searched together.
    #[must_use]
    pub fn choose_evictions(
        shards: &[&TransactionShard],
        bytes: usize,
        now: Now,
    ) -> Vec<Evictable> {
        let mut by_hash: BTreeMap<u64, Series<'_>> = BTreeMap::new();
        for (shard_index, shard) in shards.iter().enumerate() {
            let unused_before_ms = shard.unused_before_ms(now);
            for (id, IdEntry { metadata, series, .. }) in &shard.ids {
                let series = by_hash.entry(*series).or_default();
                series.len += 1;
                if metadata.update_time_ms < unused_before_ms {
                    series.unused.push(Reverse(UnusedId {
                        update_time_ms: metadata.update_time_ms,
                        shard_index,
                        is_unfinished: metadata.is_unfinished(),
                        id,
                    }));
                }
            }
        }
        take_bytes(oldest_of_longest(by_hash.into_values().collect()), bytes)
    }

    /// Plans the removal of ids that [`TransactionShard::choose_evictions`] has chosen. An id stays
    /// if it has been used since.
    #[must_use]
    pub fn plan_eviction(
        &self,
        ids: &[Arc<str>],
        now: Now,
        position: CoordinatorPosition,
    ) -> TransactionPlan {
        let mut builder = PlanBuilder::new(now, position);
        for id in ids {
            if self.ids.get(id).is_some_and(|entry| self.is_idle(&entry.metadata, now)) {
                builder.write(Arc::clone(id), None);
            }
        }
        builder.plan
    }

    /// Returns whether an id is finished, and unused for longer than any transaction may take.
    fn is_idle(&self, metadata: &TransactionMetadata, now: Now) -> bool {
        !metadata.is_unfinished() && metadata.update_time_ms < self.unused_before_ms(now)
    }

    fn unused_before_ms(&self, now: Now) -> i64 {
        let timeout_ms = i64::try_from(self.settings.timeout_max.as_millis()).unwrap_or(i64::MAX);
        now.expiry_ms.saturating_sub(timeout_ms)
    }
}

/// Returns the idle ids of long series, first those that have the most newer ids in their series.
fn oldest_of_longest(mut all: Vec<Series<'_>>) -> impl Iterator<Item = Evictable> {
    let lengths = all.iter().enumerate().map(|(index, series)| (series.len, index));
    let mut longest_first = BinaryHeap::from_iter(lengths);
    iter::from_fn(move || {
        while let Some((len, index)) = longest_first.pop()
            && len > KEPT_PER_SERIES
        {
            let Some(Reverse(oldest)) = all[index].unused.pop() else { continue };
            longest_first.push((len - 1, index));
            if !oldest.is_unfinished {
                let UnusedId { shard_index, id, .. } = oldest;
                return Some(Evictable { shard_index, id: Arc::clone(id), bytes: id_bytes(id) });
            }
        }
        None
    })
}

/// Returns a hash that the ids of one series share.
pub(in crate::transaction) fn series_of(id: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    if let Some(subtask) = strip_number(id)
        && strip_number(subtask).is_some()
    {
        // Flink's ids are `prefix-subtask-checkpoint`. Each subtask needs its own latest ids, and
        // the prefixes of two jobs may differ only in a number.
        subtask.hash(&mut hasher);
    } else {
        let words = id.split(|letter: char| !letter.is_alphanumeric());
        for word in words.filter(|word| !is_generated(word)) {
            word.hash(&mut hasher);
        }
    }
    hasher.finish()
}

/// Removes a final hyphen and decimal number, if the text has them.
fn strip_number(text: &str) -> Option<&str> {
    let (rest, number) = text.rsplit_once('-')?;
    let is_number = !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then_some(rest)
}

/// Returns whether a word may be a counter, a timestamp or a part of a UUID.
fn is_generated(word: &str) -> bool {
    word.bytes().any(|byte| byte.is_ascii_digit())
        || word.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_that_differ_only_in_generated_parts_are_one_series() {
        for (first, second, is_one_series) in [
            ("sink-0-9", "sink-0-10", true),
            ("sink-0-9", "sink-1-9", false),
            ("job-1-0-9", "job-2-0-9", false),
            ("export.1700000000", "export.1700000060", true),
            (
                "tx-3f2a9c1e-abcd-4d6e-8f00-5b1c2d3e4f5a-0",
                "tx-00000000-1111-4222-8333-44444444444b-1",
                true,
            ),
            ("billing-1", "payments-1", false),
            ("billing", "payments", false),
        ] {
            assert_eq!(series_of(first) == series_of(second), is_one_series, "{first} {second}");
        }
    }
}
