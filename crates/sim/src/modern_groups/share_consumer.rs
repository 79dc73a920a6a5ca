//! A share consumer that fetches from any node that believes it leads, and the record of what such
//! consumers were delivered and have had confirmed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use rand::{Rng as _, rngs::StdRng, seq::IteratorRandom as _};
use tidelog_broker::{ShareFetchLimits, ShareRequest};
use tidelog_coordinator::modern_request::GroupKind;
use tidelog_protocol::share_groups::{SharePartitionResponse, ShareResponse};
use tidelog_types::{
    Offset, TopicIdPartition,
    share_messages::{AcknowledgeType, Acknowledgement},
};
use tokio::sync::mpsc::{self, error::TryRecvError};
use tracing::debug;

use super::member::Member;
use crate::{
    consumer::leader_partition,
    node::Node,
    situation_coverage::{Situation, reach},
    unclean_elections::{RecordId, record_ids},
    violation::{Check, ensure},
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// What the share group has received.
#[derive(Default)]
pub struct Deliveries {
    /// Each delivered offset, and when its acceptance or rejection was confirmed.
    offsets: BTreeMap<(TopicIdPartition, Offset), Option<Duration>>,
    pub records: BTreeSet<RecordId>,
    /// Whether unclean elections may lose records and acknowledgements.
    pub may_be_lost: bool,
}

/// A consumer that reads one partition at a time.
#[derive(Default)]
pub struct ShareConsumer {
    connection: Option<Connection>,
    next_request_at: Duration,
}

/// A connection, and the session on it. Dropping it releases the session's records.
struct Connection {
    requests: mpsc::Sender<ShareRequest>,
    responses: mpsc::Receiver<ShareResponse>,
    member_id: String,
    partition: TopicIdPartition,
    epoch: i32,
    /// The acknowledgements of the request in flight, or else of the next one.
    acknowledgements: Vec<Acknowledgement>,
    sent_at: Option<Duration>,
}

impl Deliveries {
    pub fn new(may_be_lost: bool) -> Deliveries {
        Deliveries { may_be_lost, ..Deliveries::default() }
    }

    fn add_records(&mut self, id: TopicIdPartition, response: &SharePartitionResponse) {
        let records = response.batches.iter().flat_map(|batch| record_ids(id, batch));
        for record @ (_, offset, _) in records {
            if response.acquired.iter().any(|it| it.offsets.contains(&offset))
                && self.records.insert(record)
                && self.offsets.get(&(id, offset)).is_some_and(Option::is_some)
            {
                reach(Situation::FinishedOffsetReused);
            }
        }
    }

    /// Returns an offset that was not delivered although an earlier and a later one were.
    pub fn first_skipped(&self) -> Option<(TopicIdPartition, Offset)> {
        let mut pairs = self.offsets.keys().zip(self.offsets.keys().skip(1));
        let (before, _) = pairs.find(|(a, b)| a.0 == b.0 && a.1.plus(1) != b.1)?;
        Some((before.0, before.1.plus(1)))
    }
}

impl ShareConsumer {
    /// Closes the connection, and sends nothing before this time.
    pub fn stall(&mut self, until: Duration) {
        (self.connection, self.next_request_at) = (None, until);
    }

    pub fn step(
        &mut self,
        member: &Member,
        nodes: &[Node],
        deliveries: &mut Deliveries,
        random: &mut StdRng,
        now: Duration,
    ) {
        if now < self.next_request_at {
            return;
        }
        let connection =
            self.connection.take().or_else(|| Connection::open(member, nodes, random, now));
        self.connection = connection.and_then(|it| it.step(deliveries, random, now));
        if self.connection.as_ref().is_none_or(|connection| connection.sent_at.is_none()) {
            // The longer pause lets locks expire.
            let pause_max_ms = if random.random_bool(0.03) { 700 } else { 120 };
            self.next_request_at =
                now + Duration::from_millis(random.random_range(0..pause_max_ms));
        }
    }
}

impl Connection {
    fn open(
        member: &Member,
        nodes: &[Node],
        random: &mut StdRng,
        now: Duration,
    ) -> Option<Connection> {
        let partition = *member.owned.iter().choose(random)?;
        let leaders = nodes.iter().filter(|node| {
            node.clock.install(now);
            leader_partition(node, partition).is_some()
        });
        let running = leaders.choose(random)?.running.as_ref()?;
        let ((requests, mut received), (sender, responses)) = (mpsc::channel(1), mpsc::channel(1));
        let shares = Arc::clone(running.broker.shares());
        running.runtime.spawn(async move {
            let mut owned = None;
            while let Some(request) = received.recv().await {
                let session = owned.insert(shares.session(&request).ok()?);
                sender.send(session.serve(request, &|_| Ok(())).await).await.ok()?;
            }
            Some(())
        });
        let (member_id, acknowledgements) = (member.id.clone(), Vec::new());
        Some(Connection {
            requests,
            responses,
            member_id,
            partition,
            epoch: 0,
            acknowledgements,
            sent_at: None,
        })
    }

    /// Sends a request or handles its response. Returns `None` if the connection ends.
    fn step(
        mut self,
        deliveries: &mut Deliveries,
        random: &mut StdRng,
        now: Duration,
    ) -> Option<Connection> {
        let Some(sent_at) = self.sent_at else {
            self.requests.try_send(self.request(random)).ok()?;
            return Some(Connection { epoch: self.epoch + 1, sent_at: Some(now), ..self });
        };
        let response = match self.responses.try_recv() {
            Err(TryRecvError::Empty) if now < sent_at + REQUEST_TIMEOUT => return Some(self),
            response => response.ok()?.partitions.remove(&self.partition).unwrap_or_default(),
        };
        deliveries.add_records(self.partition, &response);
        let SharePartitionResponse { fetch_error, acknowledge_error, acquired, .. } = response;
        debug!(id = %self.partition, ?fetch_error, ?acknowledge_error, ?acquired, "a share fetch");
        for Acknowledgement { offsets, kind } in self.acknowledgements.drain(..) {
            if acknowledge_error.is_none() && kind != AcknowledgeType::Release {
                deliveries.offsets.insert((self.partition, offsets.start), Some(now));
                reach(Situation::AcknowledgementConfirmed);
            }
        }
        for offset in
            acquired.iter().flat_map(|it| it.offsets.start.0..it.offsets.end.0).map(Offset)
        {
            let confirmed_at = *deliveries.offsets.entry((self.partition, offset)).or_default();
            ensure!(
                Check::FinalAcknowledgement,
                deliveries.may_be_lost
                    || confirmed_at.is_none_or(|confirmed_at| confirmed_at >= sent_at),
                "offset {offset} of {:?} is delivered after its confirmation at {confirmed_at:?}",
                self.partition
            );
            let kind = match random.random_range(0..20) {
                0 => AcknowledgeType::Reject,
                1 => AcknowledgeType::Release,
                _ => AcknowledgeType::Accept,
            };
            self.acknowledgements.push(Acknowledgement { offsets: offset..offset.plus(1), kind });
        }
        let stays = fetch_error.is_none() && random.random_bool(0.85);
        stays.then_some(Connection { sent_at: None, ..self })
    }

    fn request(&self, random: &mut StdRng) -> ShareRequest {
        ShareRequest {
            group_id: GroupKind::Share.name().to_owned(),
            member_id: self.member_id.clone(),
            user: None,
            session_epoch: self.epoch,
            partitions: vec![(self.partition, Some(self.acknowledgements.clone()))],
            forgotten: Vec::new(),
            fetch: Some(ShareFetchLimits {
                records_max: random.random_range(1..80),
                has_record_limit: random.random(),
                bytes_max: 1 << 20,
                bytes_min: 1,
                wait: Duration::from_millis(50),
                memory: None,
            }),
        }
    }
}
