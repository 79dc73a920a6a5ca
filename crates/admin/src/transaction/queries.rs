//! Queries transaction coordinators for their transactional ids.

use std::time::Duration;

use chrono::Utc;
use futures_util::future::join_all;
use kafka_protocol::{
    messages::{
        BrokerId, DescribeTransactionsRequest, DescribeTransactionsResponse,
        ListTransactionsRequest, TransactionalId, describe_transactions_response::TransactionState,
    },
    protocol::{Request, StrBytes},
};
use serde::{Serialize, Serializer};
use tidelog_client::{
    Client, Cluster, ClusterError, RetryPolicy, is_authorization_code,
    request_builders::{CoordinatorType, transactional_id},
};
use tidelog_types::ErrorCode;

use crate::{
    command_error::{Exit, Failure},
    connection_errors::backoff_or_fail,
    name_suggestions,
    offset_lookup::Partition,
    text::{count, printable},
};

/// The leader of each partition of this topic coordinates the ids stored in that partition.
pub const STATE_TOPIC: &str = "__transaction_state";
/// The version of ListTransactions and DescribeTransactions; Kafka has it since 3.0.
const VERSION: i16 = 0;
/// The state of a transaction whose outcome is not decided yet.
const ONGOING: &str = "Ongoing";
/// The states in which some partitions may still lack the transaction's marker.
const OPEN_STATES: [&str; 4] = [ONGOING, "PrepareCommit", "PrepareAbort", "PrepareEpochFence"];
/// A transactional id that only an ACL for all ids is likely to cover.
const PROBE_ID: &str = "(any transactional id)";
/// The total size of the ids in one DescribeTransactions request, which bounds its frame.
const ID_BYTES_MAX: usize = 64 << 10;

/// A transactional id, as its coordinator describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Transaction {
    pub id: String,
    /// Kafka's name of the state, such as `Ongoing`.
    pub state: String,
    pub producer_id: i64,
    pub producer_epoch: i16,
    #[serde(rename = "timeout_ms", serialize_with = "milliseconds")]
    pub timeout: Duration,
    /// When the open transaction began, in milliseconds since 1970. `None` if there is none.
    pub start_ms: Option<i64>,
    /// The time from `start_ms` to the response, by this machine's clock.
    #[serde(rename = "age_ms", serialize_with = "optional_milliseconds")]
    pub age: Option<Duration>,
    /// The open transaction's partitions, sorted.
    #[serde(serialize_with = "named_partitions")]
    pub partitions: Vec<Partition>,
}

impl Transaction {
    fn new(described: &TransactionState) -> Transaction {
        let duration = |ms: i64| Duration::from_millis(ms.max(0).unsigned_abs());
        let state = described.transaction_state.to_string();
        let start_ms =
            OPEN_STATES.contains(&state.as_str()).then_some(described.transaction_start_time_ms);
        let partitions = described.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|partition| (topic.topic.to_string(), *partition))
        });
        let mut partitions: Vec<Partition> = partitions.collect();
        partitions.sort_unstable();
        Transaction {
            id: described.transactional_id.to_string(),
            state,
            producer_id: described.producer_id.0,
            producer_epoch: described.producer_epoch,
            timeout: duration(described.transaction_timeout_ms.into()),
            start_ms,
            age: start_ms.map(|ms| duration(Utc::now().timestamp_millis().saturating_sub(ms))),
            partitions,
        }
    }

    /// Returns whether the id has a transaction that can still be aborted.
    pub fn is_ongoing(&self) -> bool {
        self.state == ONGOING
    }
}

fn milliseconds<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    (time.as_millis() as u64).serialize(serializer)
}

#[allow(clippy::ref_option, reason = "serde passes a reference to the field")]
fn optional_milliseconds<S: Serializer>(
    time: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    time.map(|time| time.as_millis() as u64).serialize(serializer)
}

/// Writes each partition as an object with its `topic` and its `partition`.
pub(crate) fn named_partitions<S: Serializer>(
    partitions: &[Partition],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct NamedPartition<'a> {
        topic: &'a str,
        partition: i32,
    }
    let named = partitions.iter().map(|(topic, index)| NamedPartition { topic, partition: *index });
    serializer.collect_seq(named)
}

/// Which transactional ids to list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Filter {
    All,
    /// Only those with an open transaction.
    Open,
}

/// The transactional ids of all brokers that responded.
#[derive(Debug, Default)]
pub struct Listing {
    /// The open transactions from oldest to newest, then the idle ids by name.
    pub transactions: Vec<Transaction>,
    /// The reasons why some ids may be missing.
    pub gaps: Vec<String>,
}

/// Lists and describes the transactional ids of all reachable brokers.
pub async fn list(cluster: &mut Cluster, filter: Filter) -> Result<Listing, Failure> {
    let mut listing = Listing::default();
    if !has_coordinators(cluster).await? {
        return Ok(listing);
    }
    let partitions = cluster.partitions(STATE_TOPIC).into_iter();
    let leaderless = partitions.filter(|p| cluster.leader(STATE_TOPIC, *p).is_none()).count();
    if leaderless > 0 {
        let partitions = count(leaderless as u64, "partition");
        listing.gaps.push(format!("{partitions} of {STATE_TOPIC} without a leader"));
    }
    let brokers: Vec<BrokerId> = cluster.metadata.brokers.iter().map(|b| b.node_id).collect();
    let mut calls = Vec::new();
    for broker in brokers {
        let (client, retry) = (cluster.broker(broker).await, cluster.retry);
        calls.push(async move { list_on_broker(client?, retry, broker, filter).await });
    }
    for listed in join_all(calls).await {
        match listed {
            Ok(mut transactions) => listing.transactions.append(&mut transactions),
            Err(Failure::Message { message, .. }) => listing.gaps.push(message),
            Err(other) => return Err(other),
        }
    }
    // A transaction may have ended between the two requests.
    listing.transactions.retain(|listed| filter == Filter::All || listed.start_ms.is_some());
    listing.transactions.sort_by_cached_key(|of| (of.start_ms.unwrap_or(i64::MAX), of.id.clone()));
    Ok(listing)
}

/// Describes a transactional id at its coordinator.
///
/// # Errors
/// Fails with [`Exit::NotFound`] if there is no such id.
pub async fn describe(cluster: &mut Cluster, id: &str) -> Result<Transaction, Failure> {
    if has_coordinators(cluster).await? {
        let request = describe_request(vec![transactional_id(id)]);
        let not_found = ErrorCode::TransactionalIdNotFound.code();
        let code = |response: &DescribeTransactionsResponse| {
            let mut codes = response.transaction_states.iter().map(|of| of.error_code);
            codes.find(|code| *code != not_found).unwrap_or(0)
        };
        let response = call_coordinator(cluster, id, &request, VERSION, code).await?;
        if let Some(found) = response.transaction_states.iter().find(|of| of.error_code == 0) {
            return Ok(Transaction::new(found));
        }
    }
    let known = list(cluster, Filter::All).await?.transactions;
    let known = known.iter().map(|known| known.id.as_str());
    Err(name_suggestions::unknown("transactional id", id, known))
}

/// Returns whether the user may describe an id that no ACL names. If not, a listing may omit ids.
pub(super) async fn may_describe_all(cluster: &Cluster) -> Result<bool, Failure> {
    let request = describe_request(vec![transactional_id(PROBE_ID)]);
    let states = cluster.send(&request, VERSION).await?.transaction_states;
    Ok(!states.iter().any(|state| is_authorization_code(state.error_code)))
}

/// Sends a request to the coordinator of an id until `code` finds no error in the response. The
/// coordinator may move in between.
pub async fn call_coordinator<R: Request>(
    cluster: &mut Cluster,
    id: &str,
    request: &R,
    version: i16,
    code: impl Fn(&R::Response) -> i16,
) -> Result<R::Response, Failure> {
    let (retries, what) = (cluster.retry.start(), format!("transactional id {}", printable(id)));
    loop {
        let client = match cluster.coordinator(CoordinatorType::TransactionalId, id).await {
            Ok(client) => client,
            Err(error @ ClusterError::Unreachable { .. }) => {
                retries.within(cluster.failover_timeout()).backoff(error).await?;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let response = client.call(request, version).await;
        let response = response.map_err(|error| Failure::from(&error).context(&what))?;
        match code(&response) {
            0 => return Ok(response),
            code => backoff_or_fail(retries, code, &what).await?,
        }
    }
}

/// Returns whether the cluster has ever had a transactional id. FindCoordinator would create the
/// coordinators' topic, and a query must not change the cluster.
async fn has_coordinators(cluster: &mut Cluster) -> Result<bool, Failure> {
    if cluster.version::<ListTransactionsRequest>(VERSION..=VERSION).is_none() {
        return Err(Failure::new(Exit::Failed, "this broker cannot list transactions")
            .tip("Apache Kafka supports ListTransactions since version 3.0"));
    }
    cluster.refresh(Some(&[STATE_TOPIC.to_owned()])).await?;
    Ok(!cluster.is_deleted(STATE_TOPIC, 0))
}

async fn list_on_broker(
    client: Client,
    retry: RetryPolicy,
    broker: BrokerId,
    filter: Filter,
) -> Result<Vec<Transaction>, Failure> {
    let retries = retry.start();
    let what = format!("cannot list the transactions of node {}", broker.0);
    let states = match filter {
        Filter::All => Vec::new(),
        Filter::Open => OPEN_STATES.map(StrBytes::from_static_str).to_vec(),
    };
    let request = ListTransactionsRequest::default().with_state_filters(states);
    let listed = loop {
        let response = client.call(&request, VERSION).await;
        let response = response.map_err(|error| Failure::from(&error).context(&what))?;
        match response.error_code {
            0 => break response.transaction_states,
            code => backoff_or_fail(retries, code, &what).await?,
        }
    };
    let longest = listed.iter().map(|of| of.transactional_id.len()).max().unwrap_or(0);
    let mut transactions = Vec::new();
    for chunk in listed.chunks(ID_BYTES_MAX.div_ceil(longest.max(1))) {
        let ids = chunk.iter().map(|of| of.transactional_id.clone()).collect();
        let response = client.call(&describe_request(ids), VERSION).await;
        let response = response.map_err(|error| Failure::from(&error).context(&what))?;
        for described in &response.transaction_states {
            match described.error_code {
                0 => transactions.push(Transaction::new(described)),
                // The id has expired since it was listed.
                code if code == ErrorCode::TransactionalIdNotFound.code() => {}
                code => return Err(Failure::from_code(code, what, None)),
            }
        }
    }
    Ok(transactions)
}

fn describe_request(ids: Vec<TransactionalId>) -> DescribeTransactionsRequest {
    DescribeTransactionsRequest::default().with_transactional_ids(ids)
}
