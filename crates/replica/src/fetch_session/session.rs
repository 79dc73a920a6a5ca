//! The state of one fetch session, which determines the partitions to include in its next response.

use std::collections::BTreeMap;

use tidelog_types::Offset;

use super::{SessionEpoch, SessionId};
use crate::error::SessionError;

/// The index of a partition within a fetch session. It may be reused once the partition is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(pub u32);

/// One client's fetch session. `K` is the client's key for a partition and `W` its fetch
/// parameters. Both are opaque here.
///
/// A partition is *idle* when reading it would yield no records and no change to report. An idle
/// partition costs nothing per request, but the caller must call [`FetchSession::mark_dirty`]
/// whenever it may have changed.
///
/// Invariant: every partition that is not idle is in the dirty set, under its rank in the session's
/// read order.
#[derive(Debug)]
pub struct FetchSession<K, W> {
    uses_topic_ids: bool,
    /// The session epoch that the next request must have.
    pub(super) epoch: SessionEpoch,
    pub(super) slots: BTreeMap<K, Slot>,
    partitions: Vec<Option<CachedPartition<K, W>>>,
    free_slots: Vec<Slot>,
    dirty: BTreeMap<Rank, Slot>,
    next_rank: Rank,
}

/// A partition's position in the session's read order. Partitions that returned records least
/// recently come first.
type Rank = u64;

#[derive(Debug)]
struct CachedPartition<K, W> {
    key: K,
    params: W,
    reported: ReportedOffsets,
    rank: Rank,
}

/// The offsets of a partition that were last sent to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ReportedOffsets {
    high_watermark: Offset,
    log_start_offset: Offset,
}

/// A summary of the result of reading one partition for a fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadSummary {
    /// Whether the read returned records.
    pub has_records: bool,
    /// The high watermark as sent in the response. It is -1 on error, so that recovery from the
    /// error is reported as a change.
    pub high_watermark: Offset,
    /// The log start offset as sent in the response, or -1 on error.
    pub log_start_offset: Offset,
    /// Whether the partition must be in every response: it has an error, a preferred read replica
    /// or a diverging epoch.
    pub must_report: bool,
    /// Whether the log has no readable records at or after the client's fetch offset.
    pub is_drained: bool,
}

impl<K: Ord + Clone, W> FetchSession<K, W> {
    /// Creates an empty session. `uses_topic_ids` is whether the client identifies topics by id or
    /// by name (KIP-516).
    #[must_use]
    pub fn new(uses_topic_ids: bool) -> FetchSession<K, W> {
        FetchSession {
            uses_topic_ids,
            epoch: SessionEpoch::INITIAL.next(),
            slots: BTreeMap::new(),
            partitions: Vec::new(),
            free_slots: Vec::new(),
            dirty: BTreeMap::new(),
            next_rank: 0,
        }
    }

    /// Validates a request's session epoch and advances the session. Returns a token for
    /// [`FetchSession::is_current`] that stays valid until the next request.
    ///
    /// # Errors
    /// If the epoch is not the expected one, or the request switches between topic names and ids.
    /// `id` is used only in the error.
    pub fn begin(
        &mut self,
        id: SessionId,
        epoch: SessionEpoch,
        uses_topic_ids: bool,
    ) -> Result<SessionEpoch, SessionError> {
        let current = self.epoch;
        if epoch != current {
            return Err(SessionError::InvalidEpoch { id, requested: epoch, current });
        }
        if uses_topic_ids != self.uses_topic_ids {
            return Err(SessionError::TopicIds { id });
        }
        self.epoch = current.next();
        Ok(self.epoch)
    }

    /// Returns whether no newer request has arrived since [`FetchSession::begin`] returned `begun`.
    #[must_use]
    pub fn is_current(&self, begun: SessionEpoch) -> bool {
        self.epoch == begun
    }

    /// Returns whether the partition is in the session.
    #[must_use]
    pub fn contains(&self, key: &K) -> bool {
        self.slots.contains_key(key)
    }

    /// Updates a partition's fetch parameters. Returns false if the partition is not in the
    /// session.
    pub fn update(&mut self, key: &K, params: W) -> bool {
        let Some(&slot) = self.slots.get(key) else { return false };
        self.cached_mut(slot).params = params;
        self.mark_dirty(slot);
        true
    }

    /// Adds a partition at the end of the read order.
    pub fn add(&mut self, key: K, params: W) -> Slot {
        let reported = ReportedOffsets { high_watermark: Offset(-1), log_start_offset: Offset(-1) };
        let rank = self.take_rank();
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            let slot = u32::try_from(self.partitions.len())
                .expect("a fetch session's partition count must fit in u32");
            self.partitions.push(None);
            Slot(slot)
        });
        let before = self.slots.insert(key.clone(), slot);
        assert!(before.is_none(), "a partition was added to a fetch session twice");
        self.partitions[slot.0 as usize] = Some(CachedPartition { key, params, reported, rank });
        self.dirty.insert(rank, slot);
        slot
    }

    /// Removes a partition. Returns `None` if it is not in the session.
    pub fn remove(&mut self, key: &K) -> Option<Slot> {
        let slot = self.slots.remove(key)?;
        let removed = self.partitions[slot.0 as usize].take();
        let removed = removed.expect("the partition must be in the fetch session");
        self.dirty.remove(&removed.rank);
        self.free_slots.push(slot);
        Some(slot)
    }

    /// Returns the number of partitions in the session.
    #[must_use]
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns whether the session has no partitions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Marks a partition as changed, so that the next fetch reads it. Does nothing if the partition
    /// has been removed from the session.
    pub fn mark_dirty(&mut self, slot: Slot) {
        if let Some(Some(cached)) = self.partitions.get(slot.0 as usize) {
            self.dirty.insert(cached.rank, slot);
        }
    }

    /// Marks every partition as changed.
    pub fn mark_all_dirty(&mut self) {
        let cached = self.partitions.iter().zip(0..);
        let ranked = cached.filter_map(|(cached, slot)| Some((cached.as_ref()?.rank, Slot(slot))));
        self.dirty.extend(ranked);
    }

    /// Returns the number of dirty partitions, which the next fetch must read.
    #[must_use]
    pub fn dirty_len(&self) -> usize {
        self.dirty.len()
    }

    /// Returns all partitions.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.slots.keys()
    }

    /// Returns the dirty partitions in read order.
    pub fn dirty(&self) -> impl Iterator<Item = (Slot, &K, &W)> {
        self.dirty.values().map(|slot| {
            let cached = self.cached(*slot);
            (*slot, &cached.key, &cached.params)
        })
    }

    /// Marks a partition as idle if the read found nothing to return or report, so that it is not
    /// read again until it changes. Called while a fetch keeps waiting for more data.
    pub fn mark_idle_if_unchanged(&mut self, slot: Slot, read: &ReadSummary) {
        assert!(
            !read.is_drained || !(read.has_records || read.must_report),
            "a fetch session marked a partition as idle although it has data to return"
        );
        if read.is_drained && !self.must_include(slot, read) {
            let rank = self.cached(slot).rank;
            self.dirty.remove(&rank);
        }
    }

    /// Records that a response is being sent, and returns whether it must include the partition. A
    /// partition that returned records moves to the end of the read order.
    pub fn on_response(&mut self, slot: Slot, read: &ReadSummary) -> bool {
        let must_include = self.must_include(slot, read);
        let rank = if read.has_records { Some(self.take_rank()) } else { None };
        let cached = self.cached_mut(slot);
        cached.reported = read.reported_offsets();
        if let Some(rank) = rank {
            let before = std::mem::replace(&mut cached.rank, rank);
            let removed = self.dirty.remove(&before);
            assert_eq!(
                removed,
                Some(slot),
                "a fetched partition was not pending in its fetch session"
            );
            self.dirty.insert(rank, slot);
        }
        self.mark_idle_if_unchanged(slot, read);
        must_include
    }

    fn must_include(&self, slot: Slot, read: &ReadSummary) -> bool {
        read.has_records
            || read.must_report
            || self.cached(slot).reported != read.reported_offsets()
    }

    fn take_rank(&mut self) -> Rank {
        let rank = self.next_rank;
        self.next_rank += 1;
        rank
    }

    fn cached(&self, slot: Slot) -> &CachedPartition<K, W> {
        let found = self.partitions.get(slot.0 as usize).and_then(Option::as_ref);
        found.expect("the partition must be in the fetch session")
    }

    fn cached_mut(&mut self, slot: Slot) -> &mut CachedPartition<K, W> {
        let found = self.partitions.get_mut(slot.0 as usize).and_then(Option::as_mut);
        found.expect("the partition must be in the fetch session")
    }
}

impl ReadSummary {
    fn reported_offsets(&self) -> ReportedOffsets {
        ReportedOffsets {
            high_watermark: self.high_watermark,
            log_start_offset: self.log_start_offset,
        }
    }
}
