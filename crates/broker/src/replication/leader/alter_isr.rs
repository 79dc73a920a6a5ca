//! Proposes ISR changes to the controller (AlterPartition), in batches and one request at a time.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use tidelog_base::lock;
use tidelog_metadata::MetadataImage;
use tidelog_peers::{Request, Response};
use tidelog_types::{
    BrokerEpoch, BrokerId, TopicIdPartition,
    replication_messages::{IsrRequest, IsrResponse},
};
use tokio::{
    sync::{Notify, watch},
    task::yield_now,
    time::{sleep, timeout, timeout_at},
};
use tracing::{debug, info};

use super::follower_liveness::FetchActivity;
use crate::{
    partition::Partition,
    replication::{ReplicationContext, follower::fetcher::MAX_WAIT},
};

/// The maximum number of partitions in one request.
const PROPOSALS_MAX: usize = 10_000;
/// How long the first ISR expansion waits for more. One broker's partitions tend to catch up
/// together.
const LINGER: Duration = Duration::from_millis(5);
/// The number of partitions checked before the task yields.
const CHECKS_PER_YIELD: usize = 1000;
/// The timeout for the controller's response. While the outcome is unknown, the maximal ISR
/// applies.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a request that reports silent followers. A late report could move leadership
/// away from a leader whose followers are back.
const SILENCE_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the watched partitions are checked within `replica.lag.time.max.ms`.
const SCANS_PER_LIMIT: u32 = 2;
/// How often lagging partitions are checked within that time.
const RECHECKS_PER_LIMIT: u32 = 15;
/// A check that is later than this follows a stall of this broker. It waits as long again, so that
/// the followers' queued requests are handled first.
const STALL_GRACE: Duration = Duration::from_millis(50);

/// The partitions in which a follower has caught up and can join the ISR.
#[derive(Default)]
pub(crate) struct ExpansionCandidates {
    ids: Mutex<BTreeSet<TopicIdPartition>>,
    added: Notify,
}

impl ExpansionCandidates {
    /// Queues a partition for an immediate ISR expansion.
    pub fn add(&self, id: TopicIdPartition) {
        lock(&self.ids).insert(id);
        self.added.notify_one();
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        lock(&self.ids).is_empty()
    }

    fn take(&self) -> BTreeSet<TopicIdPartition> {
        mem::take(&mut *lock(&self.ids))
    }
}

/// Selects the partitions whose ISR the leader tries to expand next.
///
/// A follower reports an idle partition only once, and may not be able to join then: for example,
/// this broker's image still shows it as fenced. Such a partition is retried with newer metadata.
struct Expansions {
    candidates: Arc<ExpansionCandidates>,
    /// The earlier candidates whose follower may still be outside the ISR.
    unconfirmed: BTreeSet<TopicIdPartition>,
    published: watch::Receiver<u64>,
}

impl Expansions {
    /// Waits for new candidates, or for metadata that may let earlier ones join.
    async fn wait(&mut self) {
        tokio::select! {
            biased;
            Ok(()) = self.published.changed(), if !self.unconfirmed.is_empty() => {
                self.published.mark_changed(); // for `take`
            }
            () = self.candidates.added.notified() => {}
        }
    }

    /// Takes the new candidates, and the unconfirmed ones if the metadata has changed.
    fn take(&mut self, context: &ReplicationContext) -> BTreeSet<TopicIdPartition> {
        let mut ids = self.candidates.take();
        if self.published.borrow_and_update().has_changed() {
            let is_waiting = |id: &TopicIdPartition| {
                context.led_partition(*id).is_some_and(|partition| partition.awaits_isr_expansion())
            };
            ids.extend(mem::take(&mut self.unconfirmed).into_iter().filter(is_waiting));
        }
        self.unconfirmed.extend(&ids);
        ids
    }
}

/// Expands and shrinks the ISRs of this broker's partitions until the node stops.
pub(crate) async fn run_isr_manager(
    context: Arc<ReplicationContext>,
    candidates: Arc<ExpansionCandidates>,
) {
    let published = context.cluster.published.subscribe();
    let mut expansions = Expansions { candidates, unconfirmed: BTreeSet::new(), published };
    let mut checks = LagChecks::default();
    let mut scan_at = Instant::now() + context.lag_max / SCANS_PER_LIMIT;
    let mut check_at = scan_at;
    loop {
        // Check the deadline first, or a steady stream of candidates would starve the lag checks.
        let has_candidates = Instant::now() < check_at
            && timeout_at(check_at.into(), expansions.wait()).await.is_ok();
        let (proposals, silent) = if has_candidates {
            sleep(LINGER).await;
            (context.proposals_for(expansions.take(&context)), Vec::new())
        } else {
            if check_at.elapsed() > STALL_GRACE {
                sleep(STALL_GRACE).await;
            }
            let (now, is_scan) = (Instant::now(), Instant::now() >= scan_at);
            if is_scan {
                scan_at = now + context.lag_max / SCANS_PER_LIMIT;
            }
            let proposals = checks.run(&context, is_scan).await;
            check_at = match checks.lagging.is_empty() {
                true => scan_at,
                false => scan_at.min(now + context.lag_max / RECHECKS_PER_LIMIT),
            };
            (proposals, checks.activity.silent())
        };
        for proposals in proposals.chunks(PROPOSALS_MAX) {
            context.send_proposals(proposals.to_vec(), silent.clone()).await;
        }
    }
}

/// Finds the followers that have to leave the ISR.
#[derive(Default)]
pub(crate) struct LagChecks {
    activity: FetchActivity,
    /// Partitions where a follower may exceed the lag limit before the next scan.
    lagging: Vec<Arc<Partition>>,
    /// The brokers that were eligible for an ISR at the last scan.
    eligible: Vec<BrokerId>,
}

impl LagChecks {
    /// Checks all watched partitions if `is_scan`, else the lagging ones. Yields now and then,
    /// because other tasks run on this thread too.
    pub async fn run(&mut self, context: &ReplicationContext, is_scan: bool) -> Vec<IsrRequest> {
        let (image, now) = (context.image.load_full(), context.clock.elapsed());
        let mut partitions = mem::take(&mut self.lagging);
        if is_scan {
            self.update_eligible(context, &image).await;
            partitions = context.replicas.isr_watch().take();
            self.activity.on_metadata(&image, context.me, now);
        }
        self.activity.update(now, |id, within| context.cluster.lease.has_fetched(id, within));
        let mut requests = Vec::new();
        for (checked, partition) in (1..).zip(partitions) {
            requests.extend(self.check(context, &image, &partition, now));
            if is_scan {
                partition.on_isr_checked(&self.eligible);
            }
            if checked % CHECKS_PER_YIELD == 0 {
                yield_now().await;
            }
        }
        requests
    }

    /// Watches all partitions again if a broker has become eligible. It may be able to join the ISR
    /// of idle partitions, about which it sends no requests.
    async fn update_eligible(&mut self, context: &ReplicationContext, image: &MetadataImage) {
        let alive = image.cluster().alive().map(|broker| broker.broker_id);
        let eligible = alive.filter(|id| context.eligible(image, *id).is_some()).collect();
        let before = mem::replace(&mut self.eligible, eligible);
        if self.eligible.iter().all(|id| before.contains(id)) {
            return;
        }
        let topics = Vec::from_iter(context.replicas.topics().iter().cloned());
        let mut registered = 0;
        for topic in topics {
            for partition in topic.led_partitions() {
                context.replicas.isr_watch().register(partition);
                registered += 1;
                if registered % CHECKS_PER_YIELD == 0 {
                    yield_now().await;
                }
            }
        }
    }

    fn check(
        &mut self,
        context: &ReplicationContext,
        image: &MetadataImage,
        partition: &Arc<Partition>,
        now: Duration,
    ) -> Option<IsrRequest> {
        let (id, status) = (partition.id(), partition.isr_status(now)?);
        let state =
            || image.topics().partition(id).filter(|state| state.leader == Some(context.me));
        if status.lag + context.lag_max / SCANS_PER_LIMIT >= context.lag_max {
            self.lagging.push(Arc::clone(partition));
            if state().is_some_and(|state| self.activity.may_become_isolated(state)) {
                return None;
            }
        }
        let request = context.propose(image, partition, now);
        if request.is_some() || !status.is_under_min_isr {
            return request;
        }
        // The ISR stays as it is. The request only reports the silent followers.
        let state = state().filter(|state| self.activity.has_silent_candidate(state))?;
        let member = |id: &BrokerId| Some((*id, image.cluster().broker(*id)?.broker_epoch));
        Some(IsrRequest {
            id,
            leader_epoch: state.leader_epoch,
            partition_epoch: state.partition_epoch,
            isr: state.isr.iter().map(member).collect::<Option<_>>()?,
        })
    }
}

impl ReplicationContext {
    pub(crate) fn proposals_for(&self, ids: BTreeSet<TopicIdPartition>) -> Vec<IsrRequest> {
        let (image, now) = (self.image.load(), self.clock.elapsed());
        let partitions = ids.into_iter().filter_map(|id| self.led_partition(id));
        partitions.filter_map(|partition| self.propose(&image, &partition, now)).collect()
    }

    fn propose(
        &self,
        image: &MetadataImage,
        partition: &Partition,
        now: Duration,
    ) -> Option<IsrRequest> {
        let spared = self.spared_follower(image, partition.id());
        let eligible = |id| self.eligible(image, id).filter(|_| Some(id) != spared);
        partition.propose_isr_change(now, self.lag_max, &eligible)
    }

    /// Returns the broker with a slow disk, unless this partition needs it in the ISR.
    fn spared_follower(&self, image: &MetadataImage, id: TopicIdPartition) -> Option<BrokerId> {
        let slow = self.replicas.isr_watch().slow_broker.id().filter(|id| *id != self.me)?;
        let configured = self.replicas.topics().with_id(id.topic_id)?.settings.min_insync_replicas;
        let topic = image.topics().get_by_id(id.topic_id)?;
        let min_insync = image.configs().min_insync(topic.name(), configured);
        topic.partition(id.partition)?.can_spare(slow, min_insync).then_some(slow)
    }

    /// Sends ISR changes to the controller, and passes each result to its partition.
    pub(crate) async fn send_proposals(&self, proposals: Vec<IsrRequest>, silent: Vec<BrokerId>) {
        let before = self.image.load_full();
        let ids: Vec<_> = proposals.iter().map(|proposal| proposal.id).collect();
        for proposal in &proposals {
            let isr: Vec<_> = proposal.isr.iter().map(|(id, _)| id.0).collect();
            debug!(partition = self.partition_name(proposal.id), ?isr, "proposing an ISR change");
        }
        let Some(broker_epoch) = self.broker_epoch() else {
            return self.on_isr_request_failed(&ids);
        };
        let deadline = Instant::now()
            + if silent.is_empty() { REQUEST_TIMEOUT } else { SILENCE_REPORT_TIMEOUT };
        let request = Request::AlterIsr { broker_id: self.me, broker_epoch, proposals, silent };
        let response = self.cluster.peers.send_to_controller(request, deadline).await;
        match response {
            Ok(Response::IsrAltered { results, index }) => {
                // Wait for the image, so that changes committed with the ISR take effect no later
                // than the ISR.
                let mut published = self.cluster.published.subscribe();
                let caught_up = published.wait_for(|published| *published >= index);
                if timeout(REQUEST_TIMEOUT, caught_up).await.is_err() {
                    return self.on_isr_request_failed(&ids);
                }
                results.iter().for_each(|entry| self.on_isr_response(entry));
                self.report_isr_changes(&before, &results);
            }
            other => {
                debug!(?other, "an AlterPartition request failed");
                self.on_isr_request_failed(&ids);
            }
        }
    }

    /// Counts the changes. Logs one line for each node that joined or left ISRs, and names its
    /// first partition.
    fn report_isr_changes(&self, before: &MetadataImage, results: &[IsrResponse]) {
        let metrics = &self.metrics.replication;
        let mut changes = BTreeMap::new();
        for IsrResponse { id, result } in results {
            let Ok(new) = result else {
                metrics.isr_update_failures.inc();
                continue;
            };
            let Some(old) = before.topics().partition(*id) else { continue };
            let joined = new.isr.iter().filter(|node| !old.isr.contains(node));
            let left = old.isr.iter().filter(|node| !new.isr.contains(node));
            // As in Kafka, each replica that joins is an expansion. Several leave in one shrink.
            metrics.isr_expansions.inc_by(joined.clone().count() as u64);
            if left.clone().next().is_some() {
                metrics.isr_shrinks.inc();
            }
            for change in
                joined.map(|node| (*node, "joined")).chain(left.map(|node| (*node, "left")))
            {
                changes.entry(change).or_insert((*id, 0)).1 += 1;
            }
        }
        for ((node_id, change), (first, partitions)) in changes {
            let first_partition = self.partition_name(first);
            info!(%node_id, partitions, first_partition, "a replica {change} the ISR");
        }
    }

    fn on_isr_response(&self, response: &IsrResponse) {
        let Some(partition) = self.led_partition(response.id) else { return };
        debug!(
            partition = partition.log().name(), result = ?response.result,
            "received an AlterPartition result"
        );
        partition.on_isr_response(response);
    }

    fn on_isr_request_failed(&self, ids: &[TopicIdPartition]) {
        let led = ids.iter().filter_map(|id| self.led_partition(*id));
        led.for_each(|partition| partition.on_isr_request_failed());
    }

    /// Returns the epoch of a broker that may be in an ISR: it is unfenced, not shutting down, and
    /// fetching. A caught-up broker that doesn't fetch would keep joining and leaving the ISR.
    fn eligible(&self, image: &MetadataImage, id: BrokerId) -> Option<BrokerEpoch> {
        let broker = image.cluster().broker(id)?;
        let is_active = !broker.fenced && !broker.in_controlled_shutdown;
        let is_fetching = self.cluster.lease.has_replicated(id, self.lag_max.max(2 * MAX_WAIT));
        (is_active && is_fetching).then_some(broker.broker_epoch)
    }

    fn led_partition(&self, id: TopicIdPartition) -> Option<Arc<Partition>> {
        let topics = self.replicas.topics();
        topics.with_id(id.topic_id)?.partition(id.partition).ok().cloned()
    }
}
