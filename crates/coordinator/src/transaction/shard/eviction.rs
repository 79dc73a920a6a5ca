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
/// The first producer epoch of an id that was used again. One transaction can raise it to 1.
const REUSED_EPOCH_MIN: i16 = 2;
/// The length from which a word may be random.
const RANDOM_WORD_LEN_MIN: usize = 8;
/// The length from which a number may be a counter or a time. Shorter ones number instances.
const GENERATED_DIGITS_MIN: usize = 4;
/// The length of a UUID, and those of its words.
const UUID_LEN: usize = 36;
const UUID_WORD_LENS: [usize; 5] = [8, 4, 4, 4, 12];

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
        let mut by_hash: BTreeMap<(u64, bool), Series<'_>> = BTreeMap::new();
        for (shard_index, shard) in shards.iter().enumerate() {
            let unused_before_ms = shard.unused_before_ms(now);
            for (id, IdEntry { metadata, series, .. }) in &shard.ids {
                // A fixed id can look like the generated ones, but those are rarely used again.
                let is_reused = metadata.producer.epoch.0 >= REUSED_EPOCH_MIN;
                let series = by_hash.entry((*series, is_reused)).or_default();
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
        shape_of(id).as_deref().unwrap_or(id).hash(&mut hasher);
    }
    hasher.finish()
}

/// Removes a final hyphen and decimal number, if the text has them.
fn strip_number(text: &str) -> Option<&str> {
    let (rest, number) = text.rsplit_once('-')?;
    let is_number = !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then_some(rest)
}

/// Replaces an id's UUIDs, random words and numbers with placeholders, and keeps all the rest.
/// Returns `None` if no part looks generated.
fn shape_of(id: &str) -> Option<String> {
    let mut shape = String::with_capacity(id.len());
    let mut is_generated = false;
    let mut rest = id;
    while let Some(first) = rest.chars().next() {
        let word = first_word(rest);
        if word.is_empty() {
            shape.push(first);
            rest = &rest[first.len_utf8()..];
        } else if let Some(len) = random_prefix_len(rest) {
            shape.extend(iter::repeat_n('*', len));
            is_generated = true;
            rest = &rest[len..];
        } else {
            for run in word.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()) {
                if run[0].is_ascii_digit() {
                    shape.push('#');
                    is_generated |= run.len() >= GENERATED_DIGITS_MIN;
                } else {
                    shape.extend(run.iter().copied().map(char::from));
                }
            }
            rest = &rest[word.len()..];
        }
    }
    is_generated.then_some(shape)
}

/// Returns the length of the UUID or the random word with which a text begins, if it does.
fn random_prefix_len(text: &str) -> Option<usize> {
    let is_hex = |word: &str| word.bytes().all(|byte| byte.is_ascii_hexdigit());
    if let Some(uuid) = text.get(..UUID_LEN)
        && uuid.split('-').map(str::len).eq(UUID_WORD_LENS)
        && uuid.split('-').all(is_hex)
    {
        return Some(UUID_LEN);
    }
    // A name can end with a number, but seldom has one inside.
    let word = first_word(text);
    let name = word.trim_end_matches(|letter: char| letter.is_ascii_digit());
    let is_random = is_hex(word) || name.bytes().any(|byte| byte.is_ascii_digit());
    (is_random && word.len() >= RANDOM_WORD_LEN_MIN).then_some(word.len())
}

/// Returns the ASCII letters and digits with which a text begins.
fn first_word(text: &str) -> &str {
    &text[..text.bytes().take_while(u8::is_ascii_alphanumeric).count()]
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: &str = "3f2a9c1e-abcd-4d6e-8f00-5b1c2d3e4f5a";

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
            ("worker-1", "worker-2", false),
            ("job9999", "job10000", true),
            ("export-2027.01.08", "export-2027.11.30", true),
            ("01ARZ3NDEKTSV4RRFFQ69G5FAV", "01BX5ZZKBKACTAV9WEVGEMMVRZ", true),
            ("zähler-1000", "zähler-1001", true),
            ("billing2", UUID, false),
            ("cdc-db", UUID, false),
            ("k8sproducer", UUID, false),
            ("app-1", &format!("app-{UUID}"), false),
            ("app-1", "app-1700000000", false),
            (&format!("billing2-{UUID}"), &format!("orders3-{UUID}"), false),
        ] {
            assert_eq!(series_of(first) == series_of(second), is_one_series, "{first} {second}");
        }
    }
}
