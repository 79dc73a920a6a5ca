//! Finds and aborts hanging transactions: those that are open in a partition, although no
//! coordinator will end them. They arise only if a marker or a coordinator's records were lost.
//!
//! A leader knows only the producer id, so it asks all shards. If none has the transaction, it asks
//! again, and each shard responds only after committing a write. A deposed coordinator can't.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tidelog_coordinator::transaction::{TransactionRequest, TransactionResponse};
use tidelog_peers::{Request, Response};
use tidelog_types::{
    BrokerId, ErrorCode, LeaderEpoch, Offset, TopicIdPartition,
    transaction_messages::{ProducerIdAndEpoch, TransactionQuery},
};
use tokio::time::timeout;

use super::{
    Transactions,
    broker_requests::RequestClass,
    marker_appends::{LedTransaction, Marker},
    verification::name_of,
};
use crate::{coordinator::transaction::TRANSACTION_STATE_TOPIC, partition::Partition};

/// The interval between scans. A transaction is checked once two scans have seen it.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The interval after a check that failed, as it does while a coordinator loads.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of transactions in one request.
const QUERIES_MAX: usize = 2000;
/// The outcome of the check for a transaction that its coordinator will end, or has just ended.
const STILL_RUNNING: ErrorCode = ErrorCode::ConcurrentTransactions;

/// When a scan first saw each open transaction, by its partition and first offset.
type FirstSeen = BTreeMap<(TopicIdPartition, Offset), Duration>;

/// Checks the transactions that stay open, and those that this broker inherits as a new leader.
pub(super) async fn run(transactions: Arc<Transactions>) {
    let watch = transactions.node.replicas.transaction_watch();
    let (mut first_seen, mut interval) = (FirstSeen::new(), SCAN_INTERVAL);
    loop {
        watch.wait_until_used().await;
        let elected = timeout(interval, watch.take_elected()).await.unwrap_or_default();
        let due = transactions.scan(&mut first_seen, &elected);
        interval = SCAN_INTERVAL;
        for due in due.chunks(QUERIES_MAX) {
            let codes = transactions.abort_if_hanging(due).await;
            if codes.iter().any(|code| code.is_retriable() && *code != STILL_RUNNING) {
                interval = RETRY_INTERVAL;
            }
        }
    }
}

impl Transactions {
    /// Aborts a producer's transaction at an operator's request, but only if it hangs.
    pub(crate) async fn abort_for_operator(
        &self,
        partition: &Partition,
        producer: ProducerIdAndEpoch,
    ) -> ErrorCode {
        let mut open = led_transactions(partition).into_iter();
        match open.find(|led| led.open.producer.id == producer.id) {
            None => ErrorCode::InvalidTxnState,
            Some(led) if led.open.producer != producer => ErrorCode::InvalidProducerEpoch,
            Some(led) => self.abort_if_hanging(&[led]).await[0],
        }
    }

    /// Watches the partitions of the offsets topic among these for as long as this broker leads
    /// them. Only their group shards know which producers are verified.
    pub(super) fn watch_offsets_partitions(&self, partitions: &[TopicIdPartition]) {
        for id in partitions.iter().filter(|id| self.is_offsets_partition(**id)) {
            self.node.replicas.transaction_watch().add(*id);
        }
    }

    /// Updates the gauges, and returns the open transactions that are due for a check.
    fn scan(
        &self,
        first_seen: &mut FirstSeen,
        elected: &BTreeSet<TopicIdPartition>,
    ) -> Vec<LedTransaction> {
        let mut open = Vec::new();
        self.node.replicas.transaction_watch().retain(|id| {
            let Some(partition) = self.led_partition(id) else { return false };
            open.extend(led_transactions(&partition));
            partition.has_transactions() || self.is_offsets_partition(id)
        });
        let most = open.chunk_by(|a, b| a.partition == b.partition).map(<[_]>::len).max();
        self.node.metrics.most_open_transactions.store(most.unwrap_or(0) as u64, Ordering::Relaxed);
        let (now, before) = (self.node.clock.elapsed(), std::mem::take(first_seen));
        open.retain(|led| {
            let key = (led.partition, led.open.first_offset);
            first_seen.insert(key, before.get(&key).copied().unwrap_or(now));
            before.contains_key(&key) || elected.contains(&led.partition)
        });
        let oldest = first_seen.values().min().map_or(Duration::ZERO, |at| now - *at);
        let metrics = &self.node.metrics.open_transactions;
        metrics.open.set(i64::try_from(first_seen.len()).unwrap_or(i64::MAX));
        metrics.oldest_seconds.set(i64::try_from(oldest.as_secs()).unwrap_or(i64::MAX));
        open
    }

    /// Aborts those of the transactions that hang, and returns the outcome for each.
    async fn abort_if_hanging(&self, open: &[LedTransaction]) -> Vec<ErrorCode> {
        let mut codes = vec![STILL_RUNNING; open.len()];
        let mut suspects: Vec<(usize, LedTransaction)> = open.iter().copied().enumerate().collect();
        for after_write in [false, true] {
            let queries = suspects.iter().map(|(_, led)| TransactionQuery {
                producer_id: led.open.producer.id,
                partition: led.partition,
            });
            let Some(found) = self.find(queries.collect(), after_write).await else {
                suspects.iter().for_each(|(i, _)| codes[*i] = ErrorCode::CoordinatorNotAvailable);
                return codes;
            };
            let mut found = found.into_iter();
            // Most transactions that no coordinator has were ended after the scan.
            suspects.retain(|(_, led)| {
                found.next() == Some(false)
                    && self.is_still_open(led)
                    && self.has_lease(led.partition)
            });
            if suspects.is_empty() {
                return codes;
            }
        }
        let (indexes, hanging): (Vec<_>, Vec<_>) =
            suspects.into_iter().map(|(index, led)| (index, Marker::Hanging(led))).unzip();
        for (index, code) in indexes.into_iter().zip(self.append_markers(&hanging).await) {
            codes[index] = code;
        }
        codes
    }

    /// Without its lease, this broker may have a successor, which has received the marker.
    fn has_lease(&self, id: TopicIdPartition) -> bool {
        let topics = self.node.replicas.topics();
        topics.with_id(id.topic_id).is_some_and(|it| it.partition_for_client(id.partition).is_ok())
    }

    /// Returns for each query whether any shard has it, or `None` unless all shards respond.
    async fn find(&self, queries: Vec<TransactionQuery>, after_write: bool) -> Option<Vec<bool>> {
        let mut found = vec![false; queries.len()];
        for (broker, shards) in self.shards_by_coordinator()? {
            let request =
                Request::FindTransactions { shards, queries: queries.clone(), after_write };
            match self.send(broker, RequestClass::Background, request).await? {
                Response::TransactionsFound(there) if there.len() == found.len() => {
                    found.iter_mut().zip(there).for_each(|(found, there)| *found |= there);
                }
                _ => return None,
            }
        }
        Some(found)
    }

    /// Returns `None` if a shard has no coordinator. There are no shards if the topic was lost.
    fn shards_by_coordinator(&self) -> Option<BTreeMap<BrokerId, Vec<i32>>> {
        let image = self.image();
        let topic = image.topics().get(TRANSACTION_STATE_TOPIC);
        let mut shards: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (index, state) in topic.iter().flat_map(|topic| topic.partitions()) {
            shards.entry(state.leader?).or_default().push(index);
        }
        Some(shards)
    }

    /// Searches local shards.
    pub(super) async fn find_here(
        &self,
        shards: &[i32],
        queries: &[TransactionQuery],
        after_write: bool,
    ) -> Result<Vec<bool>, ErrorCode> {
        let topics = Arc::clone(&self.node.replicas.topics());
        let topic = topics.named(TRANSACTION_STATE_TOPIC).map_err(|_| ErrorCode::NotCoordinator)?;
        let named = |it: &TransactionQuery| Some((it.producer_id, name_of(&topics, it.partition)?));
        let queries: Option<Vec<_>> = queries.iter().map(named).collect();
        // The leader's metadata or this broker's is behind. One of them will catch up.
        let queries = queries.ok_or(ErrorCode::CoordinatorNotAvailable)?;
        let mut responses = Vec::with_capacity(shards.len());
        for &partition in shards {
            let shard = TopicIdPartition { topic_id: topic.id, partition };
            let request = TransactionRequest::Find { queries: queries.clone(), after_write };
            responses.push(self.send_to_shard(&self.coordinator, shard, request).await);
        }
        let mut found = vec![false; queries.len()];
        for response in responses {
            match response.await? {
                TransactionResponse::Found(here) => {
                    found.iter_mut().zip(here).for_each(|(found, here)| *found |= here);
                }
                other => unreachable!("unexpected response to a transaction lookup: {other:?}"),
            }
        }
        Ok(found)
    }

    fn is_still_open(&self, led: &LedTransaction) -> bool {
        self.led_partition(led.partition).is_some_and(|it| led_transactions(&it).contains(led))
    }

    pub(super) fn led_partition(&self, id: TopicIdPartition) -> Option<Arc<Partition>> {
        self.node.replicas.topics().with_id(id.topic_id)?.partition(id.partition).ok().cloned()
    }
}

/// Returns a partition's open transactions, or none if this broker doesn't lead it. Those of a
/// mirrored partition belong to the source's coordinators.
fn led_transactions(partition: &Partition) -> Vec<LedTransaction> {
    if partition.is_mirrored() {
        return Vec::new();
    }
    let Ok(offsets) = partition.offsets(LeaderEpoch::NONE) else { return Vec::new() };
    let (id, leader_epoch) = (partition.id(), offsets.leader_epoch);
    let open = partition.open_transactions().into_iter();
    open.map(|open| LedTransaction { partition: id, leader_epoch, open }).collect()
}
