//! Chooses the finished transactional ids that make room when memory is short (ADR 80).
//!
//! A *series* is a set of ids that differ only in what an application generates, such as Flink's
//! checkpoint number. The longest series loses its oldest ids first. An id that belongs to no long
//! series is never chosen, so a quiet producer with a fixed id keeps it.

use std::cmp::Reverse;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use tidelog_types::transaction_messages::CoordinatorPosition;

use super::{TransactionShard, id_bytes};
use crate::Now;
use crate::eviction::{Evictable, take_bytes};
use crate::transaction::metadata::TransactionMetadata;
use crate::transaction::plan::{PlanBuilder, TransactionPlan};

/// How many of a series' most recently used ids always stay. A restored Flink job repeats the
/// commits of its checkpoint, and fails if their ids are gone.
pub(in crate::transaction) const KEPT_PER_SERIES: usize = 32;

/// One transactional id during a search.
struct SeriesMember<'a> {
    series: u64,
    update_time_ms: i64,
    shard_index: usize,
    id: &'a Arc<str>,
    is_idle: bool,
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
        let mut members = Vec::with_capacity(shards.iter().map(|shard| shard.ids.len()).sum());
        for (shard_index, shard) in shards.iter().enumerate() {
            members.extend(shard.ids.iter().map(|(id, entry)| SeriesMember {
                series: series_of(id),
                update_time_ms: entry.metadata.update_time_ms,
                shard_index,
                id,
                is_idle: shard.is_idle(&entry.metadata, now),
            }));
        }
        members.sort_unstable_by_key(|member| (member.series, Reverse(member.update_time_ms)));

        let mut candidates = Vec::new();
        for series in members.chunk_by(|a, b| a.series == b.series) {
            for (newer_ids, member) in series.iter().enumerate().skip(KEPT_PER_SERIES) {
                if member.is_idle {
                    candidates.push((newer_ids, member));
                }
            }
        }
        candidates.sort_unstable_by_key(|(newer_ids, _)| Reverse(*newer_ids));
        let evictable = candidates.into_iter().map(|(_, member)| Evictable {
            shard_index: member.shard_index,
            id: Arc::clone(member.id),
            bytes: id_bytes(member.id),
        });
        take_bytes(evictable, bytes)
    }

    /// Plans the removal of ids that [`TransactionShard::choose_evictions`] has just chosen.
    #[must_use]
    pub fn plan_eviction(
        &self,
        ids: &[Arc<str>],
        now: Now,
        position: CoordinatorPosition,
    ) -> TransactionPlan {
        let mut builder = PlanBuilder::new(now, position);
        for id in ids {
            assert!(
                self.is_idle(&self.ids[id].metadata, now),
                "transactional id {id:?} is evicted although it is in use"
            );
            builder.write(Arc::clone(id), None);
        }
        builder.plan
    }

    /// Returns whether an id is finished, and unused for longer than any transaction may take.
    fn is_idle(&self, metadata: &TransactionMetadata, now: Now) -> bool {
        let timeout_ms = i64::try_from(self.settings.timeout_max.as_millis()).unwrap_or(i64::MAX);
        let idle_ms = now.expiry_ms.saturating_sub(metadata.update_time_ms);
        !metadata.is_unfinished() && idle_ms > timeout_ms
    }
}

/// Returns a hash that the ids of one series share.
fn series_of(id: &str) -> u64 {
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
