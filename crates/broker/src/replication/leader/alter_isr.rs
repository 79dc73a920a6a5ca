//! Asks the metadata leader for other in-sync replicas, in batches, one request at a time.

use std::{
    collections::BTreeSet,
    mem,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use tidelog_metadata::MetadataImage;
use tidelog_peers::{Answer, Request};
use tidelog_types::{
    BrokerEpoch, BrokerId, TopicIdPartition,
    replication::{IsrAnswer, IsrRequest},
};
use tokio::{
    sync::Notify,
    task::yield_now,
    time::{sleep, timeout, timeout_at},
};
use tracing::{debug, info};

use super::fetch_activity::FetchActivity;
use crate::{
    partition::Partition,
    replication::{Surroundings, follower::fetcher::WAIT},
};

/// Most partitions in one request.
const WISHES_MAX: usize = 10_000;
/// Partitions of one broker get in sync together: so long the first one waits for others.
const GATHERING: Duration = Duration::from_millis(5);
/// Partitions that are looked at before others get their turn.
const LOOKS_A_TURN: usize = 1000;
/// How long the metadata leader may take. Until somebody knows, the larger set counts.
const PATIENCE: Duration = Duration::from_secs(10);
/// The same for a request that reports silent followers. A late report could move leadership away
/// from a leader whose followers are back.
const SILENCE_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often all partitions are checked within `replica.lag.time.max.ms`.
const SCANS_PER_LIMIT: u32 = 2;
/// How often lagging partitions are checked within that time.
const RECHECKS_PER_LIMIT: u32 = 15;
/// A check that is later than this follows a stall of this broker. It waits as long again, so that
/// the followers' queued requests are handled first.
const STALL_GRACE: Duration = Duration::from_millis(50);

/// Partitions where somebody can get in sync.
#[derive(Default)]
pub(crate) struct Candidates {
    ids: Mutex<BTreeSet<TopicIdPartition>>,
    bell: Notify,
}

impl Candidates {
    /// Has the controller asked at once.
    pub fn add(&self, id: TopicIdPartition) {
        self.ids.lock().unwrap_or_else(PoisonError::into_inner).insert(id);
        self.bell.notify_one();
    }

    fn take(&self) -> BTreeSet<TopicIdPartition> {
        mem::take(&mut *self.ids.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Runs until the node stops.
pub(crate) async fn keep_in_sync(around: Arc<Surroundings>, candidates: Arc<Candidates>) {
    let mut checks = LagChecks::default();
    let mut scan_at = Instant::now() + around.lag_max / SCANS_PER_LIMIT;
    let mut check_at = scan_at;
    loop {
        // Else a bell that never rests would keep it from looking at the others.
        let is_rung = Instant::now() < check_at
            && timeout_at(check_at.into(), candidates.bell.notified()).await.is_ok();
        let (wishes, silent) = if is_rung {
            sleep(GATHERING).await;
            (around.wishes_of(candidates.take()), Vec::new())
        } else {
            if check_at.elapsed() > STALL_GRACE {
                sleep(STALL_GRACE).await;
            }
            let (now, is_scan) = (Instant::now(), Instant::now() >= scan_at);
            if is_scan {
                scan_at = now + around.lag_max / SCANS_PER_LIMIT;
            }
            let wishes = checks.run(&around, is_scan).await;
            check_at = match checks.lagging.is_empty() {
                true => scan_at,
                false => scan_at.min(now + around.lag_max / RECHECKS_PER_LIMIT),
            };
            (wishes, checks.activity.silent())
        };
        for wishes in wishes.chunks(WISHES_MAX) {
            around.ask_for(wishes.to_vec(), silent.clone()).await;
        }
    }
}

/// Finds the followers that have to leave the ISR.
#[derive(Default)]
struct LagChecks {
    activity: FetchActivity,
    /// Partitions where a follower may exceed the lag limit before the next scan.
    lagging: Vec<Arc<Partition>>,
}

impl LagChecks {
    /// Checks all partitions if `is_scan`, else the lagging ones. Yields now and then, because
    /// other tasks run on this thread too.
    async fn run(&mut self, around: &Surroundings, is_scan: bool) -> Vec<IsrRequest> {
        let (image, now) = (around.image.load_full(), around.clock.elapsed());
        let mut partitions = mem::take(&mut self.lagging);
        if is_scan {
            let topics = around.replicas.topics();
            partitions = topics.iter().flat_map(|topic| topic.hosted_here()).cloned().collect();
            self.activity.on_metadata(&image, around.me, now);
        }
        self.activity.update(now, |id, within| around.cluster.touch.has_asked(id, within));
        let mut requests = Vec::new();
        for (checked, partition) in (1..).zip(partitions) {
            requests.extend(self.check(around, &image, &partition, now));
            if checked % LOOKS_A_TURN == 0 {
                yield_now().await;
            }
        }
        requests
    }

    fn check(
        &mut self,
        around: &Surroundings,
        image: &MetadataImage,
        partition: &Arc<Partition>,
        now: Duration,
    ) -> Option<IsrRequest> {
        let (id, status) = (partition.id(), partition.isr_status(now)?);
        let state = || image.topics().partition(id).filter(|state| state.leader == Some(around.me));
        if status.lag + around.lag_max / SCANS_PER_LIMIT >= around.lag_max {
            self.lagging.push(Arc::clone(partition));
            if state().is_some_and(|state| self.activity.may_become_isolated(state)) {
                return None;
            }
        }
        let request = partition.isr_wish(now, around.lag_max, &|id| around.eligible(image, id));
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

impl Surroundings {
    pub(crate) fn wishes_of(&self, ids: BTreeSet<TopicIdPartition>) -> Vec<IsrRequest> {
        let (image, now) = (self.image.load(), self.clock.elapsed());
        let eligible = |id| self.eligible(&image, id);
        let wish = |id: TopicIdPartition| self.led(id)?.isr_wish(now, self.lag_max, &eligible);
        ids.into_iter().filter_map(wish).collect()
    }

    /// Asks, and tells each partition what became of it.
    pub(crate) async fn ask_for(&self, wishes: Vec<IsrRequest>, silent: Vec<BrokerId>) {
        let epochs: Vec<_> = wishes.iter().map(|wish| wish.partition_epoch).collect();
        let ids: Vec<_> = wishes.iter().map(|wish| wish.id).collect();
        for wish in &wishes {
            let isr: Vec<_> = wish.isr.iter().map(|(id, _)| id.0).collect();
            debug!(partition = %wish.id, ?isr, "asks for other in-sync replicas");
        }
        let Some(broker_epoch) = self.broker_epoch() else {
            return self.are_unanswered(&ids);
        };
        let deadline =
            Instant::now() + if silent.is_empty() { PATIENCE } else { SILENCE_REPORT_TIMEOUT };
        let request = Request::AlterIsr { broker_id: self.me, broker_epoch, wishes, silent };
        let asked = self.cluster.peers.ask_leader(request, deadline).await;
        match asked {
            Ok(Answer::IsrAltered { answers, index }) => {
                // What else changed with the ISR counts no later than the ISR itself.
                let mut published = self.cluster.published.subscribe();
                let follows = published.wait_for(|published| *published >= index);
                if timeout(PATIENCE, follows).await.is_err() {
                    return self.are_unanswered(&ids);
                }
                answers.iter().for_each(|answer| self.tell(answer));
                let is_changed = |(answer, before): &(&IsrAnswer, _)| {
                    answer.result.as_ref().is_ok_and(|state| state.partition_epoch > *before)
                };
                let partitions = answers.iter().zip(epochs).filter(is_changed).count();
                if partitions > 0 {
                    info!(partitions, "in-sync replicas changed");
                }
            }
            other => {
                debug!(?other, "no other in-sync replicas");
                self.are_unanswered(&ids);
            }
        }
    }

    fn tell(&self, answer: &IsrAnswer) {
        let Some(partition) = self.led(answer.id) else { return };
        debug!(partition = partition.log().name(), result = ?answer.result, "in-sync replicas");
        partition.on_isr_answer(answer);
    }

    fn are_unanswered(&self, ids: &[TopicIdPartition]) {
        let led = ids.iter().filter_map(|id| self.led(*id));
        led.for_each(|partition| partition.on_isr_unanswered());
    }

    /// The registration of a broker that may be in sync: one that is alive, stays, and follows.
    /// Whoever has everything and asks for nothing would join, fall behind and join again.
    fn eligible(&self, image: &MetadataImage, id: BrokerId) -> Option<BrokerEpoch> {
        let broker = image.cluster().broker(id)?;
        let stays = !broker.fenced && !broker.in_controlled_shutdown;
        let follows = self.cluster.touch.has_replicated(id, self.lag_max.max(2 * WAIT));
        (stays && follows).then_some(broker.broker_epoch)
    }

    fn led(&self, id: TopicIdPartition) -> Option<Arc<Partition>> {
        let topics = self.replicas.topics();
        topics.with_id(id.topic_id)?.partition(id.partition).ok().cloned()
    }
}
