//! A minimal mock broker with in-memory logs, fault injection, and a thread that simulates syncs.

mod groups;
mod log;
mod produce_fetch_handlers;
mod topics;
mod transactions;

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        ApiVersionsResponse, FindCoordinatorRequest, InitProducerIdRequest, InitProducerIdResponse,
        api_versions_response::ApiVersion,
    },
    protocol::Encodable,
};
use tidelog_base::lock;
use tidelog_net::{
    CloseReason, ConnectionInfo, Handled, Limits, Listener, NetConfig, NetMetrics, Reply, Service,
    limits::DescriptorLimits,
};
use tidelog_protocol::{
    ApiKey, RequestHeader,
    encoded_response::Outgoing,
    header::decode_request_header,
    request::{self, CodecRequest},
    response,
};
use tidelog_types::{BatchHeader, ErrorCode};

use groups::Groups;
use log::{Log, Queue, run_sync};
use transactions::Transactions;

/// The fault that the mock broker injects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    None,
    /// Every tenth produce request is rejected.
    Rejects,
    /// Every tenth produce request is acknowledged but not stored.
    DropsAcked,
    /// Every tenth produce request is acknowledged with the previous batch's offset.
    Repeats,
    /// There is no topic until one is created.
    NoTopic,
    /// Fetches omit the tenth batch of each log.
    Skips,
    /// Every tenth batch is stored twice.
    StoresTwice,
    /// Every tenth batch is swapped with the one before it.
    Swaps,
    /// Every tenth batch is acknowledged with a wrong offset.
    AcksWrongOffset,
    /// At the fiftieth produce request, the log loses its last three batches, as if after a
    /// restart.
    LosesTail,
    /// Every tenth batch is rejected, but is still served to a consumer that fetches at the high
    /// watermark.
    ServesRejected,
    /// A retried batch is not deduplicated.
    NoDeduplication,
    /// Fetches never return records.
    ServesNothing,
    /// Fetches return every tenth batch twice.
    ServesTwice,
    /// Every fetch is delayed.
    ServesSlowly,
    /// InitProducerId takes 100 ms.
    InitializesSlowly,
    /// Partition 1 rejects every batch.
    RejectsOnePartition,
    /// Every fifth produce request is dropped and its connection closed.
    Disconnects,
    /// No topic exists at first, and a created topic accepts no records.
    AcceptsNothing,
    /// There is no topic, and only one can be created.
    OneTopic,
    /// Topics cannot be deleted.
    KeepsTopics,
    /// The first fetch deletes everything before the tenth batch.
    Deletes,
    /// The tenth batch of each log was compacted away.
    Compacts,
    /// A batch is acknowledged before it is readable, as with `acks=1` before replication.
    AcksEarly,
    /// The first ListOffsets requests fail because the broker doesn't know yet that it is the
    /// leader.
    LateLeader,
    /// At its tenth offset commit, a group loses its last five commits, as if after a restart.
    LosesCommits,
    /// There are no consumer groups.
    NoGroups,
    /// There are no transactions.
    NoTransactions,
    /// `read_committed` consumers also receive uncommitted records.
    ServesUncommitted,
    /// A request to abort a transaction commits it instead.
    CommitsAborted,
    /// Every fifth EndTxn request is applied, but the connection closes before the response.
    LosesEndTxnResponses,
    /// A committed transaction is aborted in partition 1.
    CommitsInPart,
    /// A committed transaction's offset is dropped.
    DropsTransactionalOffsets,
    /// An aborted transaction's offset is committed.
    CommitsAbortedOffsets,
    /// EndTxn succeeds for a fenced producer.
    NoFencing,
}

/// The supported APIs, each with its newest version.
const SERVED: [(ApiKey, i16); 13] = [
    (ApiKey::Produce, 8),
    (ApiKey::Fetch, 11),
    (ApiKey::ListOffsets, 1),
    (ApiKey::Metadata, 4),
    (ApiKey::ApiVersions, 0),
    (ApiKey::CreateTopics, 4),
    (ApiKey::DeleteTopics, 3),
    (ApiKey::InitProducerId, 1),
    (ApiKey::DescribeConfigs, 1),
    (ApiKey::FindCoordinator, 1),
    (ApiKey::OffsetCommit, 6),
    (ApiKey::OffsetFetch, 7),
    (ApiKey::TxnOffsetCommit, 1),
];

const GROUP_APIS: [ApiKey; 2] = [ApiKey::OffsetCommit, ApiKey::OffsetFetch];

/// The configuration of the mock broker.
#[derive(Debug, Clone, Copy)]
pub struct MockConfig {
    pub partitions: usize,
    /// The duration of one simulated sync.
    pub sync_time: Duration,
    pub fault: Fault,
}

/// The mock broker's state: its logs, groups, transactions and sync queue.
pub struct Mock {
    config: MockConfig,
    /// The broker address advertised to clients.
    advertised: Mutex<SocketAddr>,
    /// The transaction coordinator address advertised to clients.
    advertised_transactions: Mutex<SocketAddr>,
    producer_ids: AtomicI64,
    has_topic: AtomicBool,
    creations: AtomicUsize,
    offset_requests: AtomicUsize,
    logs: Vec<Arc<Log>>,
    groups: Groups,
    transactions: Transactions,
    spent_epochs_used: AtomicUsize,
    ends: AtomicUsize,
    time_scale: AtomicU32,
    /// The logs that are waiting for the sync thread.
    queue: Arc<Mutex<Queue>>,
    thread: OnceLock<thread::Thread>,
}

impl Mock {
    /// Starts a broker on a free port, its sockets on a runtime of `workers` threads.
    pub fn start(config: MockConfig, workers: usize) -> (Arc<Mock>, SocketAddr) {
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let metrics = NetMetrics::register(&prometheus::Registry::new()).expect("a new registry");
        let limits = Limits::new(NetConfig::default(), metrics, DescriptorLimits::default());
        let listener = Listener::bind("MOCK", address, &limits).expect("a free port");
        let address = listener.local_addr();
        let mock = Arc::new(Mock {
            config,
            advertised: Mutex::new(address),
            advertised_transactions: Mutex::new(address),
            producer_ids: AtomicI64::new(1),
            has_topic: AtomicBool::new(!matches!(
                config.fault,
                Fault::NoTopic | Fault::AcceptsNothing | Fault::OneTopic
            )),
            creations: AtomicUsize::new(0),
            offset_requests: AtomicUsize::new(0),
            logs: (0..config.partitions).map(|_| Arc::default()).collect(),
            groups: Groups::default(),
            transactions: Transactions::default(),
            spent_epochs_used: AtomicUsize::new(0),
            ends: AtomicUsize::new(0),
            time_scale: AtomicU32::new(1),
            queue: Arc::default(),
            thread: OnceLock::new(),
        });
        let queue = Arc::clone(&mock.queue);
        let syncing = thread::Builder::new()
            .name("sync".to_owned())
            .spawn(move || run_sync(&queue, config.sync_time))
            .expect("a thread");
        mock.thread.set(syncing.thread().clone()).expect("set once");
        transactions::start(&mock);
        let service = Arc::clone(&mock);
        thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(workers)
                .enable_all()
                .build()
                .expect("a runtime");
            runtime.block_on(listener.serve(service, std::future::pending())).expect("a socket");
        });
        (mock, address)
    }

    /// Changes the broker address advertised to clients.
    pub fn advertise(&self, address: SocketAddr) {
        *lock(&self.advertised) = address;
    }

    /// Returns the advertised address of the transaction coordinator.
    pub fn coordinator(&self) -> SocketAddr {
        *lock(&self.advertised_transactions)
    }

    /// Changes the advertised address of the transaction coordinator.
    pub fn advertise_coordinator(&self, address: SocketAddr) {
        *lock(&self.advertised_transactions) = address;
    }

    /// Multiplies the delays of [`Fault::ServesSlowly`] and [`Fault::InitializesSlowly`].
    pub fn set_time_scale(&self, scale: u32) {
        self.time_scale.store(scale, Ordering::SeqCst);
    }

    /// Whether every partition has received `count` produce requests, not counting duplicates.
    pub fn has_received(&self, count: u64) -> bool {
        self.logs.iter().all(|log| lock(&log.state).requests >= count)
    }

    /// The headers of all batches that were kept, by partition.
    pub fn headers(&self) -> Vec<Vec<BatchHeader>> {
        let header = |batch: &Bytes| BatchHeader::decode(batch.first_chunk().expect("a header"));
        let of_log = |log: &Arc<Log>| lock(&log.state).batches.iter().map(header).collect();
        self.logs.iter().map(of_log).collect()
    }

    /// Counts the transactions that a delayed EndTxn request of the previous transaction could have
    /// ended.
    pub fn spent_epochs_used(&self) -> usize {
        self.spent_epochs_used.load(Ordering::SeqCst)
    }

    /// Returns the number of CreateTopics requests received.
    pub fn creations(&self) -> usize {
        self.creations.load(Ordering::SeqCst)
    }

    /// Removes the topic, as if another client had deleted it.
    pub fn remove_topic(&self) {
        self.has_topic.store(false, Ordering::SeqCst);
    }

    /// Returns whether the mock's only topic currently exists.
    pub fn has_topic(&self) -> bool {
        self.has_topic.load(Ordering::SeqCst)
    }
}

impl Service for Mock {
    type ConnectionState = ();

    fn handle(&self, _: &Arc<ConnectionInfo>, _: &Arc<()>, frame: Bytes, _: Instant) -> Handled {
        let (header, body) = decode_request_header(frame).expect("a good header");
        let response = match header.api_key {
            ApiKey::Produce => return self.produce(&header, body),
            ApiKey::Fetch => Ok(self.fetch(&header, body)),
            _ => self.respond(&header, body),
        };
        response.map_or_else(Handled::Close, |response| Handled::Reply(Reply::Ready(response)))
    }
}

impl Mock {
    /// Handles every API except Produce and Fetch. An error closes the connection.
    fn respond(&self, header: &RequestHeader, body: Bytes) -> Result<Outgoing, CloseReason> {
        Ok(match header.api_key {
            ApiKey::ListOffsets => encode(header, &self.list_offsets(&decode(header, body))),
            ApiKey::Metadata => encode(header, &self.metadata(&decode(header, body))),
            ApiKey::CreateTopics => encode(header, &self.create_topics(&decode(header, body))),
            ApiKey::DeleteTopics => encode(header, &self.delete_topics()),
            ApiKey::DescribeConfigs => encode(header, &self.describe_configs()),
            ApiKey::ApiVersions => encode(header, &self.api_versions()),
            ApiKey::InitProducerId => {
                let request: InitProducerIdRequest = decode(header, body);
                // Like Apache Kafka, treat an empty transactional id as invalid.
                encode(
                    header,
                    &match request.transactional_id {
                        None => self.new_producer(),
                        Some(_) => InitProducerIdResponse::default()
                            .with_error_code(ErrorCode::InvalidRequest.code()),
                    },
                )
            }
            ApiKey::FindCoordinator => {
                let request: FindCoordinatorRequest = decode(header, body);
                let addresses = [&self.advertised, &self.advertised_transactions];
                encode(header, &groups::coordinator(*lock(addresses[request.key_type as usize])))
            }
            ApiKey::OffsetCommit => {
                let committed = self.groups.commit(self.config.fault, &decode(header, body));
                encode(header, &committed.ok_or(CloseReason::Shutdown)?)
            }
            ApiKey::TxnOffsetCommit => encode(header, &self.commit_offset(&decode(header, body))),
            ApiKey::OffsetFetch => encode(header, &self.groups.fetch(&decode(header, body))),
            _ => return Err(CloseReason::Unsupported),
        })
    }

    fn new_producer(&self) -> InitProducerIdResponse {
        if self.config.fault == Fault::InitializesSlowly {
            thread::sleep(Duration::from_millis(100) * self.time_scale.load(Ordering::SeqCst));
        }
        let producer_id = self.producer_ids.fetch_add(1, Ordering::Relaxed);
        InitProducerIdResponse::default().with_producer_id(producer_id.into())
    }

    fn api_versions(&self) -> ApiVersionsResponse {
        let has_groups = self.config.fault != Fault::NoGroups;
        let served = SERVED.iter().filter(|(api, _)| has_groups || !GROUP_APIS.contains(api));
        let served = served.map(|&(api, newest)| {
            ApiVersion::default().with_api_key(api as i16).with_max_version(newest)
        });
        let served = served.chain(transactions::served(self.config.fault));
        ApiVersionsResponse::default().with_api_keys(served.collect())
    }
}

fn decode<R: CodecRequest>(header: &RequestHeader, body: Bytes) -> R {
    request::decode(header.api_version, body).expect("a good request")
}

fn encode<R: Encodable>(header: &RequestHeader, response: &R) -> Outgoing {
    response::encode(header, response).expect("a response that its version can say")
}
