//! The transactional ids of one partition of `__transaction_state`, with their timers and indexes.

pub(super) mod eviction;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use tidelog_types::transaction_messages::{CoordinatorPosition, TransactionVersion};
use tidelog_types::{ErrorCode, Offset, ProducerId};

use super::metadata::{TransactionMetadata, first_epoch};
use super::plan::{
    HeldRequest, PlanBuilder, ShardChange, TransactionEvent, TransactionNotice, TransactionPlan,
};
use super::planner::{IdEntry, IdPlanner, check_init, error_response};
use super::record::TransactionRecord;
use super::request::{
    InitProducerId, ListTransactions, TopicPartition, TransactionDescription, TransactionListing,
    TransactionRequest, TransactionResponse,
};
use super::settings::TransactionSettings;
use crate::cluster_metadata::{ClusterMetadata, MetadataSnapshot};
use crate::memory_estimate::TRANSACTIONAL_ID_BYTES;
use crate::{MemoryGrowth, Now, RequestId};

/// How long a request waits for markers before it gets CONCURRENT_TRANSACTIONS.
pub(super) const HOLD_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of held requests. Further ones get CONCURRENT_TRANSACTIONS at once.
pub(super) const HELD_MAX: usize = 512;
/// The maximum number of held requests for one transactional id.
pub(super) const HELD_PER_ID_MAX: usize = 32;
/// The maximum number of transactions that one call of [`TransactionShard::plan_due`] aborts.
const TIMED_OUT_MAX: usize = 100;
/// The maximum number of ids in one step of the scan for expired ids.
pub(super) const SWEPT_IDS_MAX: usize = 1_000;
/// The size limit for records until the caller sets one. It fits the default `max.message.bytes`.
const DEFAULT_RECORD_BYTES_MAX: usize = 1_000_000;

/// One partition of `__transaction_state`: its transactional ids and their transactions.
///
/// Each `plan` method takes the coordinator's epoch and the offset that its first record will get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionShard {
    settings: TransactionSettings,
    record_bytes_max: usize,
    cluster: MetadataSnapshot,
    /// An id whose newest record is below this offset is outdated: later ones may be lost.
    unclean_election_offset: Offset,
    ids: BTreeMap<Arc<str>, IdEntry>,
    /// The ids that have an unfinished transaction, each with its producer id.
    unfinished: BTreeSet<(ProducerId, Arc<str>)>,
    /// The deadline of each ongoing transaction.
    deadlines: BTreeSet<(Duration, Arc<str>)>,
    /// The requests that wait for markers, in the order of their arrival and their deadlines.
    held: VecDeque<HeldRequest>,
    /// The time of the next scan for expired ids, and the id to resume after. `None` until loading
    /// finishes.
    sweep: Option<(Duration, Option<Arc<str>>)>,
    memory_bytes: usize,
}

/// The totals of a shard, for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TransactionSummary {
    /// The number of transactional ids.
    pub ids: usize,
    /// The number of transactions that are ongoing or wait for their markers.
    pub open: usize,
    /// The age of the oldest of them. It counts from the load if the transaction is older.
    pub oldest_open: Option<Duration>,
}

impl TransactionShard {
    /// Creates an empty shard.
    #[must_use]
    pub fn new(settings: TransactionSettings) -> TransactionShard {
        TransactionShard {
            settings,
            record_bytes_max: DEFAULT_RECORD_BYTES_MAX,
            cluster: MetadataSnapshot::default(),
            unclean_election_offset: Offset::ZERO,
            ids: BTreeMap::new(),
            unfinished: BTreeSet::new(),
            deadlines: BTreeSet::new(),
            held: VecDeque::new(),
            sweep: None,
            memory_bytes: 0,
        }
    }

    /// Sets the limit for a record's key and value. It bounds the partitions of a transaction.
    pub fn set_record_bytes_max(&mut self, bytes: usize) {
        self.record_bytes_max = bytes;
    }

    /// Replaces the cluster metadata that the shard plans with.
    pub fn set_metadata(&mut self, metadata: Arc<dyn ClusterMetadata>) {
        self.cluster = MetadataSnapshot(metadata);
    }

    /// Sets the offset below which the loaded records precede an unclean election. Call it before
    /// [`TransactionShard::plan_loaded`].
    pub fn set_unclean_election_offset(&mut self, offset: Offset) {
        self.unclean_election_offset = offset;
    }

    /// Plans a request without changing the shard.
    #[must_use]
    pub fn plan(
        &self,
        id: RequestId,
        request: &TransactionRequest,
        now: Now,
        position: CoordinatorPosition,
    ) -> TransactionPlan {
        let mut builder = PlanBuilder::new(now, position);
        let response = match request {
            TransactionRequest::InitProducerId(init) => match check_init(&self.settings, init) {
                Err(code) => Some(error_response(request, code)),
                Ok(()) if self.ids.contains_key(init.transactional_id.as_str()) => {
                    self.plan_for_id(&mut builder, id, request, &init.transactional_id)
                }
                Ok(()) => Some(plan_new_id(&mut builder, init)),
            },
            TransactionRequest::AddPartitions(add) => {
                self.plan_for_id(&mut builder, id, request, &add.transactional_id)
            }
            TransactionRequest::EndTxn(end) => {
                self.plan_for_id(&mut builder, id, request, &end.transactional_id)
            }
            TransactionRequest::MarkersWritten { transactional_id, prepared_at } => {
                self.plan_complete(&mut builder, transactional_id, *prepared_at);
                Some(TransactionResponse::Done)
            }
            TransactionRequest::Find { queries, after_write } => {
                if *after_write {
                    // The empty id never exists, and compaction removes its tombstones.
                    builder.write(Arc::default(), None);
                }
                let found = queries.iter().map(|(id, partition)| self.will_mark(*id, partition));
                Some(TransactionResponse::Found(found.collect()))
            }
            TransactionRequest::Describe(ids) => Some(TransactionResponse::Described(
                ids.iter().map(|id| self.describe(id)).collect(),
            )),
            TransactionRequest::List(filters) => {
                Some(TransactionResponse::Listed(self.list(filters, now)))
            }
        };
        builder.plan.replies.extend(response.map(|response| (id, response)));
        builder.plan
    }

    /// Applies one event of a plan.
    pub fn replay(&mut self, event: &TransactionEvent) {
        match &event.0 {
            ShardChange::Record { record, offset } => self.load(record.clone(), *offset),
            ShardChange::Tracked { transactional_id, tracking } => {
                let entry = self
                    .remove(transactional_id)
                    .expect("the transactional id must be known to the coordinator");
                assert!(
                    entry.metadata.is_unfinished(),
                    "transactional id {transactional_id:?} has no unfinished transaction"
                );
                let entry = IdEntry { tracking: Some(*tracking), ..entry };
                self.insert(transactional_id.clone(), entry);
            }
            ShardChange::Held(held) => {
                assert!(
                    self.held.len() < HELD_MAX,
                    "delayed transaction requests exceed the limit of {HELD_MAX}"
                );
                let previous = self.held.back().map(|previous| previous.deadline);
                assert!(
                    previous <= Some(held.deadline),
                    "a delayed transaction request has deadline {:?}, before its predecessor's \
                     {previous:?}",
                    held.deadline
                );
                self.memory_bytes += held.reserved_bytes();
                self.held.push_back(held.clone());
            }
            ShardChange::Released(id) => {
                let index = self.held.iter().position(|held| held.id == *id);
                let held = index.and_then(|index| self.held.remove(index));
                self.memory_bytes -= held
                    .expect("cannot resume a delayed transaction request: it is not in the queue")
                    .reserved_bytes();
            }
            ShardChange::Swept { up_to, next } => self.sweep = Some((*next, up_to.clone())),
        }
    }

    /// Applies the log's record at `offset`, either during loading or as part of a plan.
    pub fn load(&mut self, record: TransactionRecord, offset: Offset) {
        let previous = self.remove(&record.transactional_id);
        if let Some(metadata) = record.value {
            let entry =
                IdEntry::after(&record.transactional_id, previous.as_ref(), metadata, offset);
            self.insert(record.transactional_id, entry);
        }
    }

    /// Plans the end of loading: starts each ongoing transaction's timeout in full, requests the
    /// markers of decided transactions again, removes outdated ids, and schedules the expiration
    /// of the others.
    #[must_use]
    pub fn plan_loaded(&self, now: Now, position: CoordinatorPosition) -> TransactionPlan {
        let mut builder = PlanBuilder::new(now, position);
        self.plan_removal_of_outdated(&mut builder);
        let resumed = self.unfinished.iter().filter(|(_, id)| self.is_usable(&self.ids[id]));
        for (_, transactional_id) in resumed {
            self.planner(&mut builder, transactional_id)
                .expect("the transactional id must be known to the coordinator")
                .resume();
        }
        let next = now.elapsed + self.settings.id_expiration_check_interval;
        builder.change(ShardChange::Swept { up_to: None, next });
        builder.plan
    }

    /// Returns when [`TransactionShard::plan_due`] next has work.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let held = self.held.front().map(|held| held.deadline);
        let timeout = self.deadlines.first().map(|(deadline, _)| *deadline);
        let sweep = self.sweep.as_ref().map(|(next, _)| *next);
        [held, timeout, sweep].into_iter().flatten().min()
    }

    /// Plans the work that is due: requests held too long, transaction timeouts and expired ids.
    /// One call does a bounded amount, and the rest stays due.
    #[must_use]
    pub fn plan_due(&self, now: Now, position: CoordinatorPosition) -> TransactionPlan {
        let mut builder = PlanBuilder::new(now, position);
        for held in self.held.iter().take_while(|held| held.deadline <= now.elapsed) {
            let response = error_response(&held.request, ErrorCode::ConcurrentTransactions);
            builder.release(held.id, response);
        }
        let due = self.deadlines.iter().take_while(|(deadline, _)| *deadline <= now.elapsed);
        for (_, transactional_id) in due.take(TIMED_OUT_MAX) {
            self.planner(&mut builder, transactional_id)
                .expect("the transactional id must be known to the coordinator")
                .time_out();
        }
        if let Some((_, after)) = self.sweep.as_ref().filter(|(next, _)| *next <= now.elapsed) {
            self.plan_sweep(&mut builder, after.as_deref());
        }
        builder.plan
    }

    /// Returns the estimated memory used by all ids, their transactions and held requests.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns the shard's copy of a transactional id, and the estimated memory of the id, its
    /// transaction and its held requests.
    #[must_use]
    pub fn memory_of(&self, transactional_id: &str) -> Option<(&Arc<str>, usize)> {
        let (id, entry) = self.ids.get_key_value(transactional_id)?;
        let held: usize = self.held_for(id).map(HeldRequest::reserved_bytes).sum();
        Some((id, id_bytes(id) + entry.metadata.transaction_bytes() + held))
    }

    /// Returns the shard's totals. The cost grows with the open transactions, not with the ids.
    #[must_use]
    pub fn summary(&self, now: Now) -> TransactionSummary {
        let tracked = self.unfinished.iter().filter_map(|(_, id)| self.ids[id].tracking);
        TransactionSummary {
            ids: self.ids.len(),
            open: self.unfinished.len(),
            oldest_open: tracked.map(|tracking| now.elapsed.saturating_sub(tracking.since)).max(),
        }
    }

    /// Removes the outdated ids. Their partitions may have later producer epochs and transactions,
    /// so they start again with new producer ids, and leaders abort what they left open.
    fn plan_removal_of_outdated(&self, builder: &mut PlanBuilder) {
        let mut ids = 0;
        for (transactional_id, _) in self.ids.iter().filter(|(_, entry)| !self.is_usable(entry)) {
            builder.write(transactional_id.clone(), None);
            ids += 1;
        }
        builder.plan.notices.extend((ids > 0).then_some(TransactionNotice::Outdated { ids }));
    }

    /// Returns whether a loaded id may be acted on. An outdated one may only finish its markers,
    /// and only in version 2, where they can't end a later transaction.
    fn is_usable(&self, entry @ IdEntry { metadata, .. }: &IdEntry) -> bool {
        !self.is_outdated(entry)
            || (metadata.is_prepared() && metadata.version == TransactionVersion::V2)
    }

    fn is_outdated(&self, entry: &IdEntry) -> bool {
        entry.offset < self.unclean_election_offset
    }

    /// Plans a producer's request for an existing id. Returns `None` if the request is held.
    fn plan_for_id(
        &self,
        builder: &mut PlanBuilder,
        id: RequestId,
        request: &TransactionRequest,
        transactional_id: &str,
    ) -> Option<TransactionResponse> {
        if transactional_id.is_empty() {
            return Some(error_response(request, ErrorCode::InvalidRequest));
        }
        let Some(mut planner) = self.planner(builder, transactional_id) else {
            return Some(error_response(request, ErrorCode::InvalidProducerIdMapping));
        };
        let bytes_before = planner.entry.metadata.transaction_bytes();
        let response = planner.plan(request);
        let IdPlanner { transactional_id, entry, .. } = planner;
        builder.plan.growth.bytes = entry.metadata.transaction_bytes().saturating_sub(bytes_before);
        if response.is_some() {
            return response;
        }
        if self.held.len() >= HELD_MAX
            || self.held_for(&transactional_id).count() >= HELD_PER_ID_MAX
        {
            return Some(error_response(request, ErrorCode::ConcurrentTransactions));
        }
        let deadline = builder.now.elapsed + HOLD_TIMEOUT;
        let held = HeldRequest { id, transactional_id, request: request.clone(), deadline };
        builder.plan.growth.bytes += held.reserved_bytes();
        builder.change(ShardChange::Held(held));
        None
    }

    /// Plans the Complete record, and after it the requests that waited for it, so that one sync
    /// covers all. If one of them decides another transaction, the rest may stay held.
    fn plan_complete(
        &self,
        builder: &mut PlanBuilder,
        transactional_id: &str,
        prepared_at: CoordinatorPosition,
    ) {
        let Some(mut planner) = self.planner(builder, transactional_id) else { return };
        if !planner.awaits_markers(prepared_at) {
            return;
        }
        if self.is_outdated(&planner.entry) {
            builder.write(transactional_id.into(), None);
            builder.plan.notices.push(TransactionNotice::Outdated { ids: 1 });
            for held in self.held_for(transactional_id) {
                let retry = error_response(&held.request, ErrorCode::ConcurrentTransactions);
                builder.release(held.id, retry);
            }
            return;
        }
        planner.complete();
        for held in self.held_for(transactional_id) {
            if let Some(response) = planner.plan(&held.request) {
                planner.builder.release(held.id, response);
            }
        }
    }

    fn plan_sweep(&self, builder: &mut PlanBuilder, after: Option<&str>) {
        let now = builder.now;
        let expiration_ms = self.settings.id_expiration.as_millis().try_into().unwrap_or(i64::MAX);
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut rest = self.ids.range::<str, _>((from, Bound::Unbounded));
        let mut last = None;
        for (transactional_id, IdEntry { metadata, .. }) in rest.by_ref().take(SWEPT_IDS_MAX) {
            let idle_ms = now.expiry_ms.saturating_sub(metadata.update_time_ms);
            if !metadata.is_unfinished() && idle_ms >= expiration_ms {
                builder.write(transactional_id.clone(), None);
                let transactional_id = transactional_id.clone();
                builder.plan.notices.push(TransactionNotice::Expired { transactional_id });
            }
            last = Some(transactional_id);
        }
        let interval = self.settings.id_expiration_check_interval;
        builder.change(match rest.next() {
            Some(_) => ShardChange::Swept { up_to: last.cloned(), next: now.elapsed },
            None => ShardChange::Swept { up_to: None, next: now.elapsed + interval },
        });
    }

    /// Returns whether the producer has an unfinished transaction that includes the partition.
    fn will_mark(&self, producer_id: ProducerId, partition: &TopicPartition) -> bool {
        let from_producer = self.unfinished.range((producer_id, Arc::default())..);
        let mut of_producer = from_producer.take_while(|(owner, _)| *owner == producer_id);
        of_producer.any(|(_, id)| self.ids[id].metadata.contains(partition))
    }

    fn describe(&self, transactional_id: &str) -> Result<TransactionDescription, ErrorCode> {
        if transactional_id.is_empty() {
            return Err(ErrorCode::InvalidRequest);
        }
        let IdEntry { metadata, .. } =
            self.ids.get(transactional_id).ok_or(ErrorCode::TransactionalIdNotFound)?;
        Ok(TransactionDescription {
            state: metadata.state,
            producer: metadata.producer,
            timeout_ms: metadata.timeout_ms,
            start_time_ms: metadata.start_time_ms,
            partitions: metadata.partitions.to_vec(),
        })
    }

    fn list(&self, filters: &ListTransactions, now: Now) -> Vec<TransactionListing> {
        let states: BTreeSet<_> = filters.states.iter().collect();
        let producer_ids: BTreeSet<_> = filters.producer_ids.iter().collect();
        let matching = self.ids.iter().filter(|(_, IdEntry { metadata, .. })| {
            let age_ms = now.wall_ms.saturating_sub(metadata.start_time_ms);
            (states.is_empty() || states.contains(&metadata.state))
                && (producer_ids.is_empty() || producer_ids.contains(&metadata.producer.id))
                && filters.duration_ms.is_none_or(|duration_ms| age_ms > duration_ms)
        });
        let listings = matching.map(|(transactional_id, entry)| TransactionListing {
            transactional_id: transactional_id.clone(),
            producer_id: entry.metadata.producer.id,
            state: entry.metadata.state,
        });
        listings.collect()
    }

    fn held_for(&self, transactional_id: &str) -> impl Iterator<Item = &HeldRequest> {
        self.held.iter().filter(move |held| *held.transactional_id == *transactional_id)
    }

    fn planner<'a>(
        &'a self,
        builder: &'a mut PlanBuilder,
        transactional_id: &str,
    ) -> Option<IdPlanner<'a>> {
        let (transactional_id, entry) = self.ids.get_key_value(transactional_id)?;
        Some(IdPlanner {
            builder,
            transactional_id: transactional_id.clone(),
            entry: entry.clone(),
            record_bytes_max: self.record_bytes_max,
            cluster: &*self.cluster,
        })
    }

    /// Adds an id to the map, the indexes and the memory estimate.
    fn insert(&mut self, transactional_id: Arc<str>, entry: IdEntry) {
        if entry.metadata.is_unfinished() {
            self.unfinished.insert((entry.metadata.producer.id, transactional_id.clone()));
        }
        if let Some(deadline) = entry.deadline() {
            self.deadlines.insert((deadline, transactional_id.clone()));
        }
        self.memory_bytes += id_bytes(&transactional_id) + entry.metadata.transaction_bytes();
        let replaced = self.ids.insert(transactional_id, entry);
        assert!(replaced.is_none(), "a transactional id was inserted twice");
    }

    /// Reverses [`TransactionShard::insert`].
    fn remove(&mut self, transactional_id: &str) -> Option<IdEntry> {
        let (transactional_id, entry) = self.ids.remove_entry(transactional_id)?;
        self.memory_bytes -= id_bytes(&transactional_id) + entry.metadata.transaction_bytes();
        if entry.metadata.is_unfinished() {
            self.unfinished.remove(&(entry.metadata.producer.id, transactional_id.clone()));
        }
        if let Some(deadline) = entry.deadline() {
            self.deadlines.remove(&(deadline, transactional_id));
        }
        Some(entry)
    }
}

/// Plans the first InitProducerId of an id. A producer whose id has expired starts here too.
fn plan_new_id(builder: &mut PlanBuilder, request: &InitProducerId) -> TransactionResponse {
    let producer = first_epoch(request.unused_producer_id);
    let now_ms = builder.now.wall_ms;
    let empty = TransactionMetadata::empty(producer, request.expected, request.timeout_ms, now_ms);
    builder.write(request.transactional_id.as_str().into(), Some(empty));
    builder.plan.growth = MemoryGrowth {
        bytes: id_bytes(&request.transactional_id),
        adds_entry: true,
        is_essential: false,
    };
    TransactionResponse::Producer(Ok(producer))
}

fn id_bytes(transactional_id: &str) -> usize {
    TRANSACTIONAL_ID_BYTES + transactional_id.len()
}
