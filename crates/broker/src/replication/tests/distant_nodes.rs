//! Tests the fetches and reports that a follower has in flight together.

use std::{
    future::Future,
    pin::{Pin, pin},
    task::{Context, Poll, Waker},
    time::Instant,
};

use tidelog_peers::{Request, RpcError, SimulatedNetwork};
use tidelog_types::replication_messages::{FetchPipeline, ReportNumber};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::{
    scripted_peers::{Fixture, TIMEOUT, synced_follower, wait_until},
    *,
};

/// The requests that a follower keeps in flight to a [`DistantLeader`].
const DEPTH: usize = 3;

/// A request, and the way to respond to it.
type Pending = (Request, oneshot::Sender<Response>);

/// A network that hands each request to the test.
struct DistantLeader(mpsc::Sender<Pending>);

impl SimulatedNetwork for DistantLeader {
    fn send(
        &self,
        _: u64,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Response, RpcError>> + Send>> {
        let (respond, response) = oneshot::channel();
        self.0.try_send((request, respond)).expect("the test takes the requests");
        let broken = |_| RpcError::NoResponse { why: "the connection broke".to_owned() };
        Box::pin(async move { response.await.map_err(broken) })
    }

    fn is_up(&self, _: u64) -> bool {
        true
    }

    fn last_received_at(&self, _: u64) -> Option<Instant> {
        Some(Instant::now())
    }

    fn pipelined_round_trip(&self) -> Option<Duration> {
        Some(Duration::from_micros(600))
    }
}

/// The requests that a follower has sent.
struct Requests(mpsc::Receiver<Pending>);

impl Requests {
    fn of(follower: &Node) -> (Fixture, Requests) {
        let (sender, receiver) = mpsc::channel(100);
        let network = Arc::new(DistantLeader(sender));
        (Fixture::on_network(FOLLOWER, follower, network), Requests(receiver))
    }

    async fn next(&mut self) -> Pending {
        timeout(TIMEOUT, self.0.recv()).await.expect("a request").expect("a follower")
    }

    async fn fetch(&mut self) -> (FetchRecords, oneshot::Sender<Response>) {
        match self.next().await {
            (Request::Fetch(fetch), respond) => (fetch, respond),
            (other, _) => panic!("{other:?}"),
        }
    }

    /// Returns the next report's number and partitions. Skips keepalives.
    async fn report(&mut self) -> (u64, Vec<i32>, oneshot::Sender<Response>) {
        loop {
            let (request, respond) = self.next().await;
            let Request::DurableOffsets { partitions, number, .. } = request else {
                panic!("{request:?}")
            };
            if !partitions.is_empty() {
                let partitions = partitions.iter().map(|offsets| offsets.id.partition);
                return (number.number, partitions.collect(), respond);
            }
        }
    }
}

/// Returns a request that is sent while this many earlier responses are pending.
fn queued(number: u64, pending_responses: u32, pending_bytes_max: u32) -> FetchRecords {
    let pipeline = FetchPipeline { waits_its_turn: true, pending_responses, pending_bytes_max };
    FetchRecords { pipeline, ..next(number, LONG_WAIT_MS) }
}

/// Returns the partitions with records in a response, if that is ready.
fn poll_records(response: Pin<&mut impl Future<Output = Response>>) -> Option<Vec<i32>> {
    match response.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(response) => {
            Some(records(&fetched(response)).into_iter().map(|(partition, _)| partition).collect())
        }
        Poll::Pending => None,
    }
}

/// Returns consecutive responses with one record each, for an empty follower of partition 0.
async fn consecutive_responses(count: u64) -> Vec<Response> {
    let leader = Node::leader(1);
    let followers = leader.followers();
    let mut responses = Vec::new();
    for number in 0..count {
        leader.append(0, 10);
        let request = if number == 0 { first(1, LONG_WAIT_MS) } else { next(number, LONG_WAIT_MS) };
        responses.push(followers.fetch(FOLLOWER, request).await);
    }
    responses
}

#[tokio::test]
async fn queued_fetches_get_the_next_records_in_turn_until_one_with_changes_ends_their_waits() {
    let leader = Node::leader(2);
    let followers = leader.followers();
    fetched(followers.fetch(FOLLOWER, first(2, LONG_WAIT_MS)).await);
    let mut one = pin!(followers.fetch(FOLLOWER, queued(1, 0, 1000)));
    let mut two = pin!(followers.fetch(FOLLOWER, queued(2, 1, 1000)));
    let mut three = pin!(followers.fetch(FOLLOWER, queued(3, 2, 1000)));
    assert_eq!((poll_records(two.as_mut()), poll_records(three.as_mut())), (None, None));
    assert_eq!(poll_records(one.as_mut()), None, "the later requests don't end its wait");
    leader.append(1, 10);
    assert_eq!(poll_records(two.as_mut()), None, "it isn't its turn");
    assert_eq!((poll_records(one), poll_records(two.as_mut())), (Some(vec![1]), None));
    let changes = FetchRecords { removed: vec![id(0)], ..next(4, LONG_WAIT_MS) };
    assert_eq!(poll_records(pin!(followers.fetch(FOLLOWER, changes))), None);
    assert_eq!((poll_records(two), poll_records(three)), (Some(vec![]), Some(vec![])));
}

#[tokio::test]
async fn a_leader_sends_no_records_while_the_pending_responses_exceed_the_followers_limit() {
    let leader = Node::leader(1);
    let followers = leader.followers();
    fetched(followers.fetch(FOLLOWER, first(1, LONG_WAIT_MS)).await);
    let mut sent = Vec::new();
    for (number, pending_responses) in (1..).zip([0, 1, 2, 3, 3]) {
        leader.append(0, 600);
        let response = followers.fetch(FOLLOWER, queued(number, pending_responses, 1000)).await;
        sent.push(records(&fetched(response)).iter().map(|(_, bytes)| bytes / 600).sum::<usize>());
    }
    assert_eq!(sent, [1, 1, 0, 0, 3], "the last request follows the first applied response");
}

#[tokio::test]
async fn a_leader_rejects_a_report_that_a_later_one_has_overtaken() {
    let leader = Node::leader(1);
    let followers = leader.followers();
    (0..2).for_each(|_| leader.append(0, 10));
    fetched(followers.fetch(FOLLOWER, first(1, LONG_WAIT_MS)).await);
    let is_applied = |series, number, offsets: &[i64]| {
        let held = offsets.iter().map(|offset| DurableOffsets {
            id: id(0),
            leader_epoch: LeaderEpoch(3),
            durable_end_offset: Offset(*offset),
            log_start_offset: Offset::ZERO,
            is_damaged: false,
        });
        let (number, held) = (ReportNumber { series, number }, Vec::from_iter(held));
        let response = followers.on_report(FOLLOWER, BROKER_EPOCH, number, &held);
        matches!(response, Response::DurableOffsets(_))
    };
    assert!(is_applied(7, 9, &[]), "a keepalive overtakes nothing");
    assert!(is_applied(7, 5, &[0]), "as after a truncation");
    assert!(!is_applied(7, 4, &[2]));
    let offsets = leader.partition(0).offsets(LeaderEpoch::NONE).expect("it leads");
    assert_eq!(offsets.high_watermark, Offset::ZERO);
    assert!(is_applied(8, 0, &[0]), "the follower has restarted");
}

#[tokio::test]
async fn a_follower_applies_its_responses_in_order_and_replaces_each_afterwards() {
    let node = Node::follower(1);
    let (Fixture { context, _events }, mut requests) = Requests::of(&node);
    let assignment = node.replicas.fetcher_assignments().for_leader(LEADER);
    let fetching = tokio::spawn(fetcher::run_fetcher(context, assignment));
    let mut responses = consecutive_responses(1 + DEPTH as u64).await;
    let (_, respond) = requests.fetch().await;
    respond.send(responses.remove(0)).expect("the follower waits");
    let mut pending = Vec::new();
    for pending_responses in 0..DEPTH as u32 {
        let (request, respond) = requests.fetch().await;
        let pending_bytes_max = if pending_responses == 0 { 0 } else { 256 << 10 };
        let expected = FetchPipeline { waits_its_turn: true, pending_responses, pending_bytes_max };
        assert_eq!(request.pipeline, expected);
        pending.push(respond);
    }
    let log_end = || node.partition(0).log().log_end_offset();
    for (respond, response) in pending.into_iter().zip(responses).rev() {
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert_eq!((log_end(), requests.0.len()), (Offset(1), 0), "the first response is missing");
        respond.send(response).expect("the follower waits");
    }
    wait_until("all are applied", || log_end() == Offset(4) && requests.0.len() == DEPTH).await;
    fetching.abort();
}

#[tokio::test]
async fn a_lost_response_discards_the_later_ones_and_restarts_the_session() {
    let node = Node::follower(1);
    let (Fixture { context, _events }, mut requests) = Requests::of(&node);
    let assignment = node.replicas.fetcher_assignments().for_leader(LEADER);
    let fetching = tokio::spawn(fetcher::run_fetcher(context, assignment));
    let mut responses = consecutive_responses(3).await;
    let (opening, respond) = requests.fetch().await;
    respond.send(responses.remove(0)).expect("the follower waits");
    let [lost, later, _last] =
        [requests.fetch().await.1, requests.fetch().await.1, requests.fetch().await.1];
    later.send(responses.remove(1)).expect("the follower waits");
    drop(lost);
    let (again, _respond) = requests.fetch().await;
    assert_ne!(again.session, opening.session);
    assert_eq!((again.number, again.positions[0].fetch_offset), (0, Offset(1)));
    fetching.abort();
}

#[tokio::test]
async fn a_throttled_follower_keeps_the_records_that_were_in_flight() {
    let node = Node::follower(1);
    let following = LeaderAndEpoch { leader: LEADER, leader_epoch: LeaderEpoch(3) };
    let named = [("follower.replication.throttled.replicas", "*")];
    node.replicas.apply(vec![topic(1, &Role::Follower(following), &named)], &[], &mut |_| None);
    let (Fixture { context, _events }, mut requests) = Requests::of(&node);
    let assignment = node.replicas.fetcher_assignments().for_leader(LEADER);
    let fetching = tokio::spawn(fetcher::run_fetcher(context, assignment));
    let mut responses = consecutive_responses(3).await.into_iter();
    requests.fetch().await.1.send(responses.next().unwrap()).expect("the follower waits");
    let pending = [requests.fetch().await.1, requests.fetch().await.1, requests.fetch().await.1];
    node.replicas.throttles().follower.set(1);
    let mut unanswered = Vec::new();
    for respond in pending {
        match responses.next() {
            Some(response) => respond.send(response).expect("the follower waits"),
            None => unanswered.push(respond),
        }
    }
    let (removal, _respond) = requests.fetch().await;
    assert_eq!((removal.removed, removal.pipeline.waits_its_turn), (vec![id(0)], false));
    wait_until("both are applied", || node.partition(0).log().log_end_offset() == Offset(3)).await;
    fetching.abort();
}

#[tokio::test]
async fn reports_wait_for_no_response_and_a_failed_one_is_repeated() {
    let node = synced_follower(DEPTH as u8 + 1).await;
    let (Fixture { context, _events }, mut requests) = Requests::of(&node);
    let assignment = node.replicas.fetcher_assignments().for_leader(LEADER);
    let reporter =
        tokio::spawn(durable_offsets::run_offset_reporter(context, Arc::clone(&assignment)));
    let (mut numbers, mut pending) = (Vec::new(), Vec::new());
    for partition in 0..DEPTH as i32 {
        assignment.mark_unreported([id(partition)]);
        let (number, partitions, respond) = requests.report().await;
        assert_eq!(partitions, [partition]);
        numbers.push(number);
        pending.push(respond);
    }
    assert!(numbers.is_sorted_by(|earlier, later| earlier < later), "{numbers:?}");
    assignment.mark_unreported([id(3)]);
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    drop(pending.remove(1));
    assert_eq!(requests.report().await.1, [3, 1], "partition 3 has waited for room");
    reporter.abort();
}
