//! Sends share state and dead letters to this broker or to another one, and serves such requests.

use std::{
    future::poll_fn,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_coordinator::{GroupRequest, GroupResponse, GroupShard, partition_for};
use tidelog_peers::{Request, Response};
use tidelog_protocol::{ApiKey, batch::validation};
use tidelog_types::{
    Acks, BrokerId, ErrorCode, TopicIdPartition,
    share_messages::{ShareSnapshot, ShareStateOperation, ShareStateRequest},
};
use tidelog_wal::ReserveTicket;
use tokio::{
    sync::Semaphore,
    task::JoinSet,
    time::{sleep, timeout},
};
use tracing::warn;

use super::{ShareGroups, dead_letters::takes_dead_letters, led_partition::LedPartition};
use crate::{
    coordinator::runtime::shard_trait::Shard as _,
    partition::{
        error_codes,
        purgatory::{ProduceWait, ProduceWaiter},
    },
};

/// How long a broker waits for its shard or partition, and a sender for the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a load or write is retried. It outlasts a failover, but not a client's request timeout.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a reset waits for the brokers to drop their states.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_BACKOFF: Duration = Duration::from_millis(50);
/// The requests in flight to one broker: half of the slots that transactions leave on a connection.
const IN_FLIGHT_MAX: usize = 64;

impl ShareGroups {
    /// Loads or writes a partition's state. Both can be repeated, so this retries until the
    /// coordinator has decided.
    pub(super) async fn call_coordinator(
        &self,
        led: &LedPartition,
        operation: ShareStateOperation,
    ) -> Result<Option<ShareSnapshot>, ErrorCode> {
        let shard = self.shard_of(&led.group_id)?;
        let (group_id, partition) = (led.group_id.clone(), led.partition.id());
        let request = Request::ShareState(ShareStateRequest { group_id, partition, operation });
        let mut error = ErrorCode::RequestTimedOut;
        let attempts = async {
            loop {
                match self.send(shard, request.clone()).await {
                    Ok(Response::ShareState(result)) => return result,
                    other => error = other.err().unwrap_or(ErrorCode::InvalidRequest),
                }
                led.offsets()?;
                sleep(RETRY_BACKOFF).await;
            }
        };
        let outcome = timeout(COORDINATOR_TIMEOUT, attempts).await;
        outcome.unwrap_or_else(|_| {
            warn!(
                group = led.group_id,
                offsets_partition = shard.partition,
                ?error,
                "a share group gets no records, because its coordinator cannot store the group's \
                 state; check __consumer_offsets with `tidelog status`"
            );
            Err(error)
        })
    }

    /// Makes all brokers drop the states that a reset or deletion of the group has outdated. A
    /// member may leave its group and keep its sessions, which keep those states loaded.
    pub(crate) async fn announce_reset(&self, group_id: &str) {
        let Ok(partition) = self.shard_of(group_id) else { return };
        let operation = ShareStateOperation::AnnounceReset;
        let request = ShareStateRequest { group_id: group_id.to_owned(), partition, operation };
        let (image, mut sent) = (self.node.image.load_full(), JoinSet::new());
        if let Some(cluster) = &self.node.cluster {
            let running = image.cluster().brokers().filter(|it| !it.fenced);
            for id in running.map(|it| it.broker_id).filter(|id| *id != self.node.me) {
                let (cluster, request) =
                    (Arc::clone(cluster), Request::ShareState(request.clone()));
                let deadline = Instant::now() + ANNOUNCEMENT_TIMEOUT;
                sent.spawn(async move { cluster.peers.send(id, request, deadline).await });
            }
        }
        let _ = timeout(ANNOUNCEMENT_TIMEOUT, self.check_for_reset(group_id)).await;
        while sent.join_next().await.is_some() {}
    }

    /// Sends a request to a partition's leader. After an error, it may still have been executed.
    pub(super) async fn send(
        &self,
        id: TopicIdPartition,
        request: Request,
    ) -> Result<Response, ErrorCode> {
        let leader = self.leader_of(id).ok_or(ErrorCode::LeaderNotAvailable)?;
        let Some(cluster) = self.node.cluster.as_ref().filter(|_| leader != self.node.me) else {
            return self.serve_broker(request).await;
        };
        let new_limit = || Arc::new(Semaphore::new(IN_FLIGHT_MAX));
        let limit = Arc::clone(lock(&self.request_limits).entry(leader).or_insert_with(new_limit));
        let response = async {
            let _permit = limit.acquire().await;
            cluster.peers.send(leader, request, Instant::now() + REQUEST_TIMEOUT).await
        };
        let mut published = cluster.published.subscribe();
        let leader_change = async {
            while self.leader_of(id) == Some(leader) {
                published.changed().await.expect("the metadata channel must stay open");
            }
        };
        tokio::select! {
            biased;
            response = response => match response {
                Ok(Response::Rejected { code, .. }) => Err(code),
                response => response.or(Err(ErrorCode::RequestTimedOut)),
            },
            () = leader_change => Err(ErrorCode::NotLeaderOrFollower),
        }
    }

    /// Serves a request for share state or with dead letters.
    pub(crate) async fn serve_broker(&self, request: Request) -> Result<Response, ErrorCode> {
        let response = async {
            match request {
                Request::ShareState(it) if it.operation == ShareStateOperation::AnnounceReset => {
                    self.check_for_reset(&it.group_id).await;
                    Ok(Response::ShareState(Ok(None)))
                }
                Request::ShareState(request) => self.call_shard(request).await,
                Request::AppendDeadLetters { partition, batch } => {
                    self.append_dead_letters(partition, batch).await
                }
                _ => Err(ErrorCode::InvalidRequest),
            }
        };
        timeout(REQUEST_TIMEOUT, response).await.unwrap_or(Err(ErrorCode::RequestTimedOut))
    }

    /// Waits until each of the group's states on this broker is confirmed or dropped.
    async fn check_for_reset(&self, group_id: &str) {
        let of_group = |led: &&Arc<LedPartition>| led.group_id == group_id;
        let check = |led: &Arc<LedPartition>| (Arc::clone(led), led.check_for_reset());
        let checks: Vec<_> = lock(&self.partitions).values().filter(of_group).map(check).collect();
        for (led, version) in checks {
            let _ = led.await_stored(version).await;
        }
    }

    /// A deposed coordinator can't commit, so it confirms nothing. Its refusal only causes a load.
    async fn call_shard(&self, request: ShareStateRequest) -> Result<Response, ErrorCode> {
        let partition = self.shard_of(&request.group_id)?.partition;
        match self.groups.call(partition, GroupRequest::ShareState(request)).await? {
            GroupResponse::ShareState(result) => Ok(Response::ShareState(result)),
            other => unreachable!("unexpected response to a share state request: {other:?}"),
        }
    }

    /// Appends a batch, and waits until it is on all in-sync replicas.
    async fn append_dead_letters(
        &self,
        id: TopicIdPartition,
        batch: Bytes,
    ) -> Result<Response, ErrorCode> {
        let topic = self.node.replicas.topics().with_id(id.topic_id).cloned();
        let topic = topic.filter(|it| takes_dead_letters(it)).ok_or(ErrorCode::UnknownTopicId)?;
        let partition = topic.partition(id.partition).map_err(|error| error.error_code())?;
        let rules = topic.batch_rules(ApiKey::Produce.api().max, self.node.clock.wall_ms());
        let entry = validation::validate(batch, &rules).map_err(|error| error.code())?;
        let (bytes, mut ticket) = (entry.memory_bytes(), ReserveTicket::default());
        let reserved = poll_fn(|task| self.node.wal.poll_reserve(&mut ticket, bytes, task.waker()));
        let mut reservation = reserved.await.map_err(|error| error_codes::storage(&error))?;
        let wait = ProduceWait::new(1);
        let waiter = Some(ProduceWaiter { wait: Arc::clone(&wait), slot: 0 });
        partition
            .append(entry, Acks::All, waiter, &mut reservation)
            .map_err(|it| it.error_code())?;
        drop(reservation);
        poll_fn(|task| wait.poll(task)).await;
        match wait.outcome(0) {
            ErrorCode::None => Ok(Response::DeadLettersAppended),
            code => Err(code),
        }
    }

    fn shard_of(&self, group_id: &str) -> Result<TopicIdPartition, ErrorCode> {
        let image = self.node.image.load();
        let topic = image.topics().get(GroupShard::TOPIC).ok_or(ErrorCode::NotCoordinator)?;
        let partition = partition_for(group_id, topic.partition_count());
        Ok(TopicIdPartition { topic_id: topic.topic_id(), partition })
    }

    fn leader_of(&self, id: TopicIdPartition) -> Option<BrokerId> {
        self.node.image.load().topics().partition(id)?.leader
    }
}
