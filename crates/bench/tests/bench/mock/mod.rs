//! A broker in a few lines: logs in memory, acknowledged by a thread as if by a disk.

mod groups;
mod log;
mod records;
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
use tidelog_net::{
    CloseReason, ConnectionInfo, Handled, Limits, Listener, NetConfig, NetMetrics, Reply, Service,
    limits::Places,
};
use tidelog_protocol::{
    ApiKey, RequestHeader,
    header::decode_request_header,
    outgoing::Outgoing,
    request::{self, CodecRequest},
    response,
};
use tidelog_types::{BatchHeader, ErrorCode};

use groups::Groups;
use log::{Log, Queue, lock, run_sync};
use transactions::Transactions;

/// How the broker errs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    None,
    /// Every tenth produce request is refused.
    Refuses,
    /// Every tenth produce request is acknowledged and forgotten.
    Forgets,
    /// Every tenth produce request is acknowledged at the offset of the one before.
    Repeats,
    /// There is no topic until one is created.
    NoTopic,
    /// The tenth batch of each log is not there when it is fetched.
    Skips,
    /// Every tenth batch is stored twice.
    StoresTwice,
    /// Every tenth batch changes places with the one before it.
    Swaps,
    /// Every tenth batch is acknowledged at another offset than its own.
    AcksElsewhere,
    /// The fiftieth request finds the log's last three batches gone, as if after a restart.
    LosesTail,
    /// Every tenth batch is refused, and yet given to whoever reads at the high watermark.
    ServesRefused,
    /// A batch that is sent again is written again.
    KnowsNoRetries,
    /// No record is ever given to consumers.
    ServesNothing,
    /// The tenth batch of each log is given twice.
    ServesTwice,
    /// A fetch takes a while.
    ServesSlowly,
    /// Partition 1 refuses everything.
    RefusesOne,
    /// Every fifth produce request is thrown away with its connection.
    HangsUp,
    /// There is no topic; one that is created takes no record.
    TakesNothing,
    /// There is no topic, and only one can be created.
    OneTopic,
    /// Topics cannot be deleted.
    KeepsTopics,
    /// What comes before the tenth batch is deleted once somebody reads.
    Deletes,
    /// The tenth batch of each log was compacted away.
    Compacts,
    /// A batch is acknowledged before it may be read, as with `acks=1` before it is replicated.
    AcksEarly,
    /// The first requests for offsets meet leaders that do not know yet that they are.
    LearnsLate,
    /// The tenth offset commit of a group finds the five before it gone, as if after a restart.
    LosesCommits,
    /// There are no consumer groups.
    NoGroups,
    /// There are no transactions.
    NoTransactions,
    /// Readers of what is committed are given everything.
    ServesUncommitted,
    /// Transactions are committed that were to be aborted.
    CommitsAborted,
    /// Every fifth end of a transaction is written down, and the connection ends instead of an
    /// answer.
    LosesEnds,
    /// Of a committed transaction, partition 1 is aborted.
    CommitsInPart,
}

/// What clients may ask, and its newest version.
const SERVED: [(ApiKey, i16); 12] = [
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
    (ApiKey::OffsetFetch, 5),
];

const OF_GROUPS: [ApiKey; 2] = [ApiKey::OffsetCommit, ApiKey::OffsetFetch];

/// What the broker is like.
#[derive(Debug, Clone, Copy)]
pub struct MockConfig {
    pub partitions: usize,
    /// How long the thread takes for what has gathered.
    pub sync_time: Duration,
    /// Whether batches are kept, to be fetched.
    pub keep: bool,
    pub fault: Fault,
}

/// The logs and what waits for the thread.
pub struct Mock {
    config: MockConfig,
    /// Where clients are told to find it.
    advertised: Mutex<SocketAddr>,
    /// The same for transactions.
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
    /// Who is to be woken, and the appended ends to be published first.
    queue: Arc<Mutex<Queue>>,
    thread: OnceLock<thread::Thread>,
}

impl Mock {
    /// Starts a broker on a free port, its sockets on a runtime of `workers` threads.
    pub fn start(config: MockConfig, workers: usize) -> (Arc<Mock>, SocketAddr) {
        Mock::start_on(config, workers, SocketAddr::from(([127, 0, 0, 1], 0)))
    }

    /// Starts a broker on an address.
    pub fn start_on(
        config: MockConfig,
        workers: usize,
        address: SocketAddr,
    ) -> (Arc<Mock>, SocketAddr) {
        let metrics = NetMetrics::register(&prometheus::Registry::new()).expect("a new registry");
        let limits = Limits::new(NetConfig::default(), metrics, Places::default());
        let listener = Listener::bind("MOCK", address, &limits).expect("a free port");
        let address = listener.local_addr();
        let mock = Arc::new(Mock {
            config,
            advertised: Mutex::new(address),
            advertised_transactions: Mutex::new(address),
            producer_ids: AtomicI64::new(1),
            has_topic: AtomicBool::new(!matches!(
                config.fault,
                Fault::NoTopic | Fault::TakesNothing | Fault::OneTopic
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

    /// Tells clients from now on that the broker is there.
    pub fn advertise(&self, address: SocketAddr) {
        *lock(&self.advertised) = address;
    }

    /// Where clients are told to find the coordinator of transactions.
    pub fn coordinator(&self) -> SocketAddr {
        *lock(&self.advertised_transactions)
    }

    /// Tells them from now on that it is there.
    pub fn advertise_coordinator(&self, address: SocketAddr) {
        *lock(&self.advertised_transactions) = address;
    }

    /// Multiplies the time that a fetch takes under [`Fault::ServesSlowly`].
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

    /// Transactions that a late request of the one before could have ended.
    pub fn spent_epochs_used(&self) -> usize {
        self.spent_epochs_used.load(Ordering::SeqCst)
    }

    /// How often somebody has asked for a topic to be made.
    pub fn creations(&self) -> usize {
        self.creations.load(Ordering::SeqCst)
    }

    /// As if somebody had deleted the topic.
    pub fn forget_topic(&self) {
        self.has_topic.store(false, Ordering::SeqCst);
    }

    /// Whether the only topic is there: at first unless there is none, later as clients left it.
    pub fn has_topic(&self) -> bool {
        self.has_topic.load(Ordering::SeqCst)
    }
}

impl Service for Mock {
    type Notes = ();

    fn handle(&self, _: &Arc<ConnectionInfo>, _: &Arc<()>, frame: Bytes, _: Instant) -> Handled {
        let (header, body) = decode_request_header(frame).expect("a good header");
        let answer = match header.api_key {
            ApiKey::Produce => return self.produce(&header, body),
            ApiKey::Fetch => Ok(self.fetch(&header, body)),
            _ => self.answer(&header, body),
        };
        answer.map_or_else(Handled::Close, |answer| Handled::Reply(Reply::Ready(answer)))
    }
}

impl Mock {
    /// Answers everything but what records come and go with, or says why the connection ends.
    fn answer(&self, header: &RequestHeader, body: Bytes) -> Result<Outgoing, CloseReason> {
        Ok(match header.api_key {
            ApiKey::ListOffsets => encode(header, &self.list_offsets(&decode(header, body))),
            ApiKey::Metadata => encode(header, &self.metadata(&decode(header, body))),
            ApiKey::CreateTopics => encode(header, &self.create_topics(&decode(header, body))),
            ApiKey::DeleteTopics => encode(header, &self.delete_topics()),
            ApiKey::DescribeConfigs => encode(header, &self.describe_configs()),
            ApiKey::ApiVersions => encode(header, &self.api_versions()),
            ApiKey::InitProducerId => {
                let asked: InitProducerIdRequest = decode(header, body);
                // As by Apache Kafka: an empty transactional id is one that nobody may have.
                encode(
                    header,
                    &match asked.transactional_id {
                        None => self.new_producer(),
                        Some(_) => InitProducerIdResponse::default()
                            .with_error_code(ErrorCode::InvalidRequest.code()),
                    },
                )
            }
            ApiKey::FindCoordinator => {
                let asked: FindCoordinatorRequest = decode(header, body);
                let addresses = [&self.advertised, &self.advertised_transactions];
                encode(header, &groups::coordinator(*lock(addresses[asked.key_type as usize])))
            }
            ApiKey::OffsetCommit => {
                let committed = self.groups.commit(self.config.fault, &decode(header, body));
                encode(header, &committed.ok_or(CloseReason::Shutdown)?)
            }
            ApiKey::OffsetFetch => encode(header, &self.groups.fetch(&decode(header, body))),
            _ => return Err(CloseReason::Unsupported),
        })
    }

    fn new_producer(&self) -> InitProducerIdResponse {
        let producer_id = self.producer_ids.fetch_add(1, Ordering::Relaxed);
        InitProducerIdResponse::default().with_producer_id(producer_id.into())
    }

    fn api_versions(&self) -> ApiVersionsResponse {
        let has_groups = self.config.fault != Fault::NoGroups;
        let served = SERVED.iter().filter(|(api, _)| has_groups || !OF_GROUPS.contains(api));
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
