//! A node's recent activity, sent to the console and `top` as a tagged field of DescribeCluster.
//!
//! The query and the report are JSON with optional fields, so nodes of different releases
//! understand each other. Only a console gets more than the rates of clients and partitions.

use std::{cmp::Ordering, collections::BTreeMap};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub use super::group_lag::Lag;
use super::tags::DescribeClusterTag;

const TAG: i32 = DescribeClusterTag::Activity as i32;

/// The parts of its activity that a node should report.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ActivityQuery {
    /// The node's traffic in this window.
    pub traffic: Option<Window>,
    /// One topic's traffic in a window, in place of the node's.
    pub topic_traffic: Option<(String, Window)>,
    /// The current rates of its topics.
    pub topic_rates: bool,
    /// The current rates of its busiest partitions.
    pub partition_rates: bool,
    /// The current lags of its groups.
    pub lags: bool,
    /// One group's lag in a window.
    pub lag_history: Option<(String, Window)>,
    /// Its connected clients.
    pub clients: bool,
    /// The current rates of its clients.
    pub client_rates: bool,
    /// The recent changes of the cluster's metadata.
    pub events: bool,
}

/// [`Window::STEPS`] equal intervals. Times are seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// The end of the last interval.
    pub end_s: i64,
    /// The length of an interval.
    pub step_s: i64,
}

impl Window {
    /// The number of intervals.
    pub const STEPS: i64 = 180;
    /// The step for 15 minutes, and the time between two samples.
    pub const FINE_STEP_S: i64 = 5;
    /// The step for 6 hours.
    pub const COARSE_STEP_S: i64 = 120;

    /// Returns the newest window for which all nodes have had a second to take their sample.
    #[must_use]
    pub fn before(now_s: i64, step_s: i64) -> Window {
        Window { end_s: (now_s - 1) / step_s * step_s, step_s }
    }

    /// Returns the end of each interval, oldest first.
    pub fn ends(self) -> impl Iterator<Item = i64> {
        (0..Window::STEPS).rev().map(move |steps| self.end_s - steps * self.step_s)
    }
}

/// The requested parts, without what the user may not see.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ActivityReport {
    /// Whether the user has the right that traffic, rates, clients and events need.
    pub may_describe_cluster: bool,
    /// Whether the node knows no controller, so that its metadata may be stale.
    pub lacks_controller: bool,
    /// Whether there are topics that the user may not describe. Set only with the right above.
    pub hides_topics: bool,
    /// The address of the node's console, if the user's browser may reach it.
    pub console_url: Option<String>,
    /// The traffic in each interval in which the node ran, by the interval's end.
    pub traffic: BTreeMap<i64, Traffic>,
    /// The rates of the topics that have traffic.
    pub topic_rates: BTreeMap<String, TopicRate>,
    /// The rates of the busiest partitions. `None` unless they were requested.
    pub partition_rates: Option<Vec<PartitionRate>>,
    /// The lag by group and topic.
    pub lags: BTreeMap<String, BTreeMap<String, Lag>>,
    /// The lag of the requested group, by time.
    pub lag_history: BTreeMap<i64, Lag>,
    /// The clients with the most connections, each with their number.
    pub clients: Vec<(ClientIdentity, u64)>,
    /// The number of further clients.
    pub clients_omitted: usize,
    /// The rates of the clients with the most load. `None` unless they were requested.
    pub client_rates: Option<Vec<ClientRate>>,
    /// The events, newest first.
    pub events: Vec<Event>,
}

/// What a node counted in some time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// Bytes that producers wrote.
    pub produce_bytes: u64,
    /// Records that producers wrote.
    pub produce_records: u64,
    /// Bytes sent to consumers.
    pub fetch_bytes: u64,
    /// Reads of Raft entries from memory.
    pub raft_memory_reads: u64,
    /// Reads of Raft entries from the cache of WAL scans.
    pub raft_cache_reads: u64,
    /// Reads of Raft entries from disk.
    pub raft_disk_reads: u64,
    /// The durations of Produce requests.
    pub produce_times: Buckets,
    /// The durations of WAL syncs.
    pub sync_times: Buckets,
}

/// A histogram's non-empty buckets: the lower and upper bound in microseconds, and the count.
pub type Buckets = Vec<([u32; 2], u64)>;

/// A topic's traffic per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TopicRate {
    /// Bytes that producers write.
    pub produce_bytes: f64,
    /// Records that producers write.
    pub produce_records: f64,
    /// Bytes sent to consumers.
    pub fetch_bytes: f64,
}

/// A partition's traffic per second.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PartitionRate {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The partition's share of the topic's traffic.
    pub rate: TopicRate,
}

impl PartitionRate {
    /// The maximum number of partitions in a report.
    pub const REPORTED_MAX: usize = 100;
}

impl TopicRate {
    /// Orders rates by their bytes, highest first.
    #[must_use]
    pub fn by_load(a: &TopicRate, b: &TopicRate) -> Ordering {
        (b.produce_bytes + b.fetch_bytes).total_cmp(&(a.produce_bytes + a.fetch_bytes))
    }
}

/// The requests per second of one user with one client id.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientRate {
    /// The principal and the client id. `None` stands for all clients beyond a node's limit.
    pub client: Option<(String, String)>,
    /// Bytes of Produce requests.
    pub produce_bytes: f64,
    /// Bytes of fetched records.
    pub fetch_bytes: f64,
    /// Requests of any kind.
    pub requests: f64,
    /// The share of the time for which a quota has paused the client, from 0 to 1.
    pub throttled: f64,
}

impl ClientRate {
    /// Adds the rates of further connections. The throttling is that of the most throttled ones.
    pub fn add(&mut self, other: &ClientRate) {
        self.produce_bytes += other.produce_bytes;
        self.fetch_bytes += other.fetch_bytes;
        self.requests += other.requests;
        self.throttled = self.throttled.max(other.throttled);
    }

    /// Orders clients by their load, highest first: by bytes, and then by requests.
    #[must_use]
    pub fn by_load(a: &ClientRate, b: &ClientRate) -> Ordering {
        let bytes = |it: &ClientRate| it.produce_bytes + it.fetch_bytes;
        bytes(b).total_cmp(&bytes(a)).then(b.requests.total_cmp(&a.requests))
    }
}

/// What the connections of one client have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClientIdentity {
    /// The `client.id` of the first request after the login.
    pub client_id: String,
    /// The user.
    pub principal: String,
    /// The client's IP address.
    pub host: String,
    /// The listener's name.
    pub listener: String,
    /// The client library and its version.
    pub software: Option<String>,
}

/// A change of the cluster's metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// When the reporting node applied it, in milliseconds since 1970.
    pub time_ms: i64,
    /// The topic that changed, if any.
    pub topic: Option<String>,
    /// What changed.
    pub text: String,
}

/// Encodes a query or a report.
#[must_use]
pub fn to_tagged_fields(message: &impl Serialize) -> BTreeMap<i32, Bytes> {
    [(TAG, serde_json::to_vec(message).expect("the activity report must serialize to JSON").into())]
        .into()
}

/// Decodes a query or a report. Returns `None` if the field is absent or malformed.
#[must_use]
pub fn from_tagged_fields<T: DeserializeOwned>(fields: &BTreeMap<i32, Bytes>) -> Option<T> {
    serde_json::from_slice(fields.get(&TAG)?).ok()
}
