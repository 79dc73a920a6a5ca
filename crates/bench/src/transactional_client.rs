//! The requests of a transactional producer, in transaction version 1 or 2, for the load and for
//! `verify`.
//!
//! Every request is safe to repeat, and is retried as a stock client retries it.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kafka_protocol::{
    messages::{
        AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, ApiKey,
        EndTxnRequest, OffsetFetchResponse, ProduceRequest, TxnOffsetCommitRequest,
        TxnOffsetCommitResponse,
        add_partitions_to_txn_request::AddPartitionsToTxnTopic,
        produce_request::{PartitionProduceData, TopicProduceData},
        txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
    },
    protocol::Request,
};
use tidelog_client::{AttemptError, Client, RetryingClient, check_code, find_leaders};
use tidelog_types::{
    ErrorCode, ProducerEpoch, ProducerId,
    transaction_messages::{ProducerIdAndEpoch, TransactionResult, TransactionVersion},
};
use tokio::{task::JoinSet, time::sleep};

use crate::{
    args::{AcksArg, TransactionVersionArg},
    load::topic_admin::features,
    request_builders::{
        self, CoordinatorType, INIT_PRODUCER_ID_VERSION, PRODUCE_VERSION, group_id, topic_name,
        transactional_id,
    },
};

/// The partition of the topic for which transactions commit offsets.
pub(crate) const OFFSET_PARTITION: i32 = 0;
/// The version of AddPartitionsToTxn, AddOffsetsToTxn, TxnOffsetCommit and EndTxn in transaction
/// version 1.
const TV1_VERSION: i16 = 1;
/// The version of TxnOffsetCommit and EndTxn that selects transaction version 2.
const TV2_VERSION: i16 = 5;
/// The first Produce version that adds its partitions to the transaction.
const TV2_PRODUCE_VERSION: i16 = 12;
/// The first OffsetFetch version with `require_stable`.
const STABLE_OFFSET_FETCH_VERSION: i16 = 7;

/// Returns the transaction versions that the broker supports, oldest first, or only the requested
/// one.
///
/// # Errors
/// When the broker has no transactions, or lacks the requested version.
pub(crate) async fn versions(
    brokers: &RetryingClient,
    requested: Option<TransactionVersionArg>,
) -> Result<Vec<TransactionVersion>> {
    let apis = [ApiKey::AddPartitionsToTxn, ApiKey::EndTxn].map(|api| (api, TV1_VERSION));
    ensure!(
        brokers.serves(&apis).await?,
        "this broker doesn't support transactions (no AddPartitionsToTxn or EndTxn)"
    );
    // An upgraded Tidelog cluster raises `transaction.version` at the first such lookup.
    let id = &brokers.config.client_id;
    brokers.coordinator(CoordinatorType::TransactionalId, id).await?;
    let levels = brokers
        .with_retries("the ApiVersions request failed", async |client| Ok(features(client).await?));
    let level = levels.await?.get("transaction.version").copied().unwrap_or(0);
    let mut versions = vec![TransactionVersion::V1];
    versions.extend((level >= 2).then_some(TransactionVersion::V2));
    versions.retain(|version| requested.is_none_or(|requested| *version == requested.into()));
    ensure!(
        !versions.is_empty(),
        "--transaction-version 2: the broker's transaction.version is {level}; leave the flag out"
    );
    Ok(versions)
}

/// What distinguishes one transactional client from another.
pub(crate) struct TransactionalConfig {
    /// The transactional id. It is also the name of the group whose offset the client commits.
    pub id: String,
    pub topic: String,
    pub version: TransactionVersion,
    /// The backoff while the broker is still completing the previous transaction.
    pub concurrent_backoff: Duration,
    /// Called with every other error that is retried.
    pub on_retry: Box<dyn Fn(&anyhow::Error)>,
}

/// The connections of one transactional id. Each transaction writes to every partition of a topic.
pub(crate) struct TransactionalClient {
    brokers: RetryingClient,
    config: TransactionalConfig,
    transaction_coordinator: Option<Client>,
    group_coordinator: Option<Client>,
    /// Each leader's connection and partitions. Empty until they are looked up.
    leaders: Vec<(Client, Vec<i32>)>,
    /// Whether a request was sent twice since InitProducerId.
    has_repeated: bool,
}

/// The state of one producer, from InitProducerId until it fails or is fenced.
#[derive(Debug)]
pub(crate) struct Session {
    producer: ProducerIdAndEpoch,
    /// The base sequence of the next batch, which is the same in every partition.
    next_sequence: i32,
    /// Whether AddPartitionsToTxn has succeeded in the open transaction.
    has_added_partitions: bool,
}

impl TransactionalClient {
    pub fn new(brokers: RetryingClient, config: TransactionalConfig) -> TransactionalClient {
        TransactionalClient {
            brokers,
            config,
            transaction_coordinator: None,
            group_coordinator: None,
            leaders: Vec::new(),
            has_repeated: false,
        }
    }

    pub fn id(&self) -> &str {
        &self.config.id
    }

    /// Starts a producer on new connections. InitProducerId fences the previous producer and ends
    /// the transaction that it left open.
    pub async fn init(&mut self) -> Result<Session> {
        self.disconnect();
        // As in stock clients, a transaction outlasts a request that times out.
        let timeout_ms = self.brokers.config.timeout_ms().saturating_mul(2);
        let request = request_builders::init_producer_id(Some(self.id()), timeout_ms);
        let kind = CoordinatorType::TransactionalId;
        let response =
            self.call(kind, &request, INIT_PRODUCER_ID_VERSION, |r| r.error_code).await?;
        self.connect_to_leaders().await?;
        self.has_repeated = false;
        let (id, epoch) = (ProducerId(response.producer_id.0), response.producer_epoch);
        Ok(Session::new(ProducerIdAndEpoch { id, epoch: ProducerEpoch(epoch) }))
    }

    /// Returns whether a delayed copy of a request could become part of the next transaction, or
    /// end it (KAFKA-17754). [`TransactionalClient::init`] rules that out.
    pub fn risks_late_requests(&self) -> bool {
        self.has_repeated && self.config.version == TransactionVersion::V1
    }

    /// Writes a batch of `count` records to every partition, with one request for each leader.
    /// `build` takes the partition, the producer and the base sequence. Returns the base offsets by
    /// partition.
    pub async fn produce(
        &mut self,
        session: &mut Session,
        count: u32,
        build: impl Fn(i32, ProducerIdAndEpoch, i32) -> Bytes,
    ) -> Result<BTreeMap<i32, i64>> {
        if self.config.version == TransactionVersion::V1 && !session.has_added_partitions {
            self.add_partitions(session.producer).await?;
            session.has_added_partitions = true;
        }
        let build = |partition| build(partition, session.producer, session.next_sequence);
        let (start, mut offsets) = (Instant::now(), BTreeMap::new());
        loop {
            self.connect_to_leaders().await?;
            match self.produce_missing(&build, &mut offsets).await {
                Ok(()) => break,
                Err(error) => self.back_off(error, start).await?,
            }
        }
        // Sequence numbers wrap from `i32::MAX` to 0.
        session.next_sequence = session.next_sequence.wrapping_add_unsigned(count) & i32::MAX;
        Ok(offsets)
    }

    /// Makes the group's offset part of the open transaction.
    pub async fn commit_offset(&mut self, session: &Session, offset: i64) -> Result<()> {
        let ProducerIdAndEpoch { id, epoch } = session.producer;
        if self.config.version == TransactionVersion::V1 {
            let request = AddOffsetsToTxnRequest::default()
                .with_transactional_id(transactional_id(self.id()))
                .with_producer_id(id.0.into())
                .with_producer_epoch(epoch.0)
                .with_group_id(group_id(self.id()));
            let kind = CoordinatorType::TransactionalId;
            self.call(kind, &request, TV1_VERSION, |response| response.error_code).await?;
        }
        let partition = TxnOffsetCommitRequestPartition::default()
            .with_partition_index(OFFSET_PARTITION)
            .with_committed_offset(offset);
        let topic = TxnOffsetCommitRequestTopic::default()
            .with_name(topic_name(&self.config.topic))
            .with_partitions(vec![partition]);
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(transactional_id(self.id()))
            .with_producer_id(id.0.into())
            .with_producer_epoch(epoch.0)
            .with_group_id(group_id(self.id()))
            .with_topics(vec![topic]);
        let code = |response: &TxnOffsetCommitResponse| {
            let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            first_error(partitions.map(|partition| partition.error_code))
        };
        self.call(CoordinatorType::Group, &request, self.api_version(), code).await.map(drop)
    }

    /// Commits or aborts the open transaction.
    pub async fn end(&mut self, session: &mut Session, result: TransactionResult) -> Result<()> {
        let request = EndTxnRequest::default()
            .with_transactional_id(transactional_id(self.id()))
            .with_producer_id(session.producer.id.0.into())
            .with_producer_epoch(session.producer.epoch.0)
            .with_committed(result == TransactionResult::Commit);
        let kind = CoordinatorType::TransactionalId;
        let response = self.call(kind, &request, self.api_version(), |r| r.error_code).await?;
        match self.config.version {
            TransactionVersion::V1 => session.has_added_partitions = false,
            TransactionVersion::V2 => {
                let (id, epoch) = (ProducerId(response.producer_id.0), response.producer_epoch);
                *session = Session::new(ProducerIdAndEpoch { id, epoch: ProducerEpoch(epoch) });
            }
        }
        Ok(())
    }

    /// Fetches the group's offset, once no transaction has a pending one.
    pub async fn stable_offset(&mut self) -> Result<Option<i64>> {
        let topic = topic_name(&self.config.topic);
        let request = request_builders::offset_fetch(self.id(), topic, OFFSET_PARTITION)
            .with_require_stable(true);
        let code = |response: &OffsetFetchResponse| {
            let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            first_error(partitions.map(|of| of.error_code).chain([response.error_code]))
        };
        let version = STABLE_OFFSET_FETCH_VERSION;
        let response = self.call(CoordinatorType::Group, &request, version, code).await?;
        let partition = response.topics.first().and_then(|topic| topic.partitions.first());
        let offset =
            partition.context("the OffsetFetch response has no partition")?.committed_offset;
        Ok((offset >= 0).then_some(offset))
    }

    /// Returns the connection to a partition's leader.
    pub async fn leader(&mut self, partition: i32) -> Result<Client> {
        self.connect_to_leaders().await?;
        let leader = self.leaders.iter().find(|(_, partitions)| partitions.contains(&partition));
        Ok(leader.with_context(|| format!("there is no partition {partition}"))?.0.clone())
    }

    fn api_version(&self) -> i16 {
        match self.config.version {
            TransactionVersion::V1 => TV1_VERSION,
            TransactionVersion::V2 => TV2_VERSION,
        }
    }

    async fn add_partitions(&mut self, producer: ProducerIdAndEpoch) -> Result<()> {
        self.connect_to_leaders().await?;
        let partitions = self.leaders.iter().flat_map(|(_, partitions)| partitions);
        let topic = AddPartitionsToTxnTopic::default()
            .with_name(topic_name(&self.config.topic))
            .with_partitions(partitions.copied().collect());
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(transactional_id(self.id()))
            .with_v3_and_below_producer_id(producer.id.0.into())
            .with_v3_and_below_producer_epoch(producer.epoch.0)
            .with_v3_and_below_topics(vec![topic]);
        let code = |response: &AddPartitionsToTxnResponse| {
            let topics = response.results_by_topic_v3_and_below.iter();
            let partitions = topics.flat_map(|topic| &topic.results_by_partition);
            let codes = partitions.map(|partition| partition.partition_error_code);
            // The partition that caused the failure has another code than the rest.
            let not_attempted = ErrorCode::OperationNotAttempted.code();
            let causes = codes.clone().filter(|code| *code != not_attempted);
            first_error(causes.chain(codes))
        };
        self.call(CoordinatorType::TransactionalId, &request, TV1_VERSION, code).await.map(drop)
    }

    /// Sends one attempt's batches for the partitions that are not in `offsets`, to all leaders at
    /// once, and adds those that are acknowledged.
    async fn produce_missing(
        &self,
        build: impl Fn(i32) -> Bytes,
        offsets: &mut BTreeMap<i32, i64>,
    ) -> Result<(), AttemptError> {
        let version = match self.config.version {
            TransactionVersion::V1 => PRODUCE_VERSION,
            TransactionVersion::V2 => TV2_PRODUCE_VERSION,
        };
        let mut calls = JoinSet::new();
        for (leader, partitions) in &self.leaders {
            let missing = partitions.iter().filter(|partition| !offsets.contains_key(partition));
            let batches: Vec<_> = missing
                .map(|&partition| {
                    let batch = PartitionProduceData::default().with_index(partition);
                    batch.with_records(Some(build(partition)))
                })
                .collect();
            if !batches.is_empty() {
                let (leader, request) = (leader.clone(), self.produce_request(batches));
                calls.spawn(async move {
                    let response = leader.call(&request, version).await;
                    response.inspect(|response| leader.throttle(response.throttle_time_ms))
                });
            }
        }
        let mut outcome = Ok(());
        for response in calls.join_all().await {
            for partition in response?.responses.iter().flat_map(|of| &of.partition_responses) {
                match check_code(partition.error_code) {
                    Ok(()) => drop(offsets.insert(partition.index, partition.base_offset)),
                    Err(error) => outcome = Err(error),
                }
            }
        }
        outcome?;
        let mut partitions = self.leaders.iter().flat_map(|(_, partitions)| partitions);
        match partitions.all(|partition| offsets.contains_key(partition)) {
            true => Ok(()),
            false => {
                Err(AttemptError::Incomplete("the Produce response omits requested partitions"))
            }
        }
    }

    fn produce_request(&self, batches: Vec<PartitionProduceData>) -> ProduceRequest {
        let topic = TopicProduceData::default()
            .with_name(topic_name(&self.config.topic))
            .with_partition_data(batches);
        ProduceRequest::default()
            .with_transactional_id(Some(transactional_id(self.id())))
            .with_acks(AcksArg::All.wire())
            .with_timeout_ms(self.brokers.config.timeout_ms())
            .with_topic_data(vec![topic])
    }

    /// Sends a request to a coordinator until `code` finds no error in the response.
    async fn call<R: Request>(
        &mut self,
        kind: CoordinatorType,
        request: &R,
        version: i16,
        code: impl Fn(&R::Response) -> i16,
    ) -> Result<R::Response> {
        let start = Instant::now();
        loop {
            let connection = match kind {
                CoordinatorType::TransactionalId => &mut self.transaction_coordinator,
                CoordinatorType::Group => &mut self.group_coordinator,
            };
            let coordinator = match connection {
                Some(coordinator) => coordinator,
                None => connection.insert(self.brokers.coordinator(kind, &self.config.id).await?),
            };
            let response = coordinator.call(request, version).await.map_err(AttemptError::from);
            match response.and_then(|response| check_code(code(&response)).map(|()| response)) {
                Ok(response) => return Ok(response),
                Err(error) => self.back_off(error, start).await?,
            }
        }
    }

    /// Prepares the next attempt of a request that was first sent at `start`. Fails if there must
    /// be none.
    async fn back_off(&mut self, error: AttemptError, start: Instant) -> Result<()> {
        if !error.is_retriable() || start.elapsed() > self.brokers.retry.timeout {
            return Err(error.into());
        }
        if let AttemptError::Code(code) = error
            && let Some(ErrorCode::ConcurrentTransactions | ErrorCode::UnstableOffsetCommit) =
                ErrorCode::from_wire(code)
        {
            sleep(self.config.concurrent_backoff).await;
            return Ok(());
        }
        (self.config.on_retry)(&error.into());
        self.disconnect();
        self.has_repeated = true;
        sleep(self.brokers.retry.backoff).await;
        Ok(())
    }

    async fn connect_to_leaders(&mut self) -> Result<()> {
        if !self.leaders.is_empty() {
            return Ok(());
        }
        let (brokers, topic) = (&self.brokers, &self.config.topic);
        let what = format!("topic {topic} has partitions without a leader");
        let leaders = brokers.with_retries(&what, async |client| {
            let mut partitions: BTreeMap<_, Vec<i32>> = BTreeMap::new();
            for leader in find_leaders(client, topic, None).await? {
                partitions.entry(leader.address).or_default().push(leader.partition);
            }
            let mut leaders = Vec::new();
            for (address, partitions) in partitions {
                leaders.push((Client::connect(&address, &brokers.config).await?, partitions));
            }
            Ok(leaders)
        });
        self.leaders = leaders.await?;
        Ok(())
    }

    fn disconnect(&mut self) {
        (self.transaction_coordinator, self.group_coordinator) = (None, None);
        self.leaders.clear();
    }
}

impl Session {
    fn new(producer: ProducerIdAndEpoch) -> Session {
        Session { producer, next_sequence: 0, has_added_partitions: false }
    }
}

/// Returns the first code that is an error, or 0.
fn first_error(mut codes: impl Iterator<Item = i16>) -> i16 {
    codes.find(|code| *code != 0).unwrap_or(0)
}
