//! Reads the first record at groups' positions: for its age, and to learn whether there is any.
//!
//! A consumer commits the offset after its last record. If a transaction marker follows that
//! record, the offset stays below the end of the partition although nothing is left to read.
//!
//! One fetch serves many partitions, and the nearby offsets of many groups. A partition gets a
//! request of its own only if its batch doesn't fit into a shared one.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use kafka_protocol::messages::{BrokerId, FetchRequest, fetch_response::PartitionData};
use tidelog_client::{
    Client, Cluster, is_authorization_code,
    request_builders::{FETCH_VERSION, fetch, topic_name},
};
use tidelog_protocol::extensions::group_lag::FirstUnread;

use crate::{
    consume::partition_buffer::PartitionBuffer,
    offset_lookup::{Isolation, Partition},
};

/// The most bytes of one response, and of one decompressed batch.
pub(super) const BYTES_MAX: usize = 32 << 20;
/// The bytes that are fetched for one offset. A broker exceeds them only for the first batch of a
/// response.
const OFFSET_BYTES: usize = 16 << 10;
/// The most offsets between the first and the last that are read together, and their bytes.
const RUN_OFFSETS_MAX: i64 = 1_000;
const RUN_BYTES_MAX: usize = 256 << 10;
/// The most fetches that may find nothing for an offset. One may return only transaction markers.
const MISSES_MAX: usize = 4;
/// How long a fetch of one partition waits for the broker to load it from its remote store.
const REMOTE_WAIT_MS: i32 = 500;

/// How much is read at once, and for how long fetches are repeated.
struct Pace {
    partitions_per_request: usize,
    requests: usize,
    time_max: Duration,
}

const COMMAND_PACE: Pace =
    Pace { partitions_per_request: 256, requests: 16, time_max: Duration::from_secs(10) };
/// Heartbeats may wait behind the console's fetches.
const CONSOLE_PACE: Pace =
    Pace { partitions_per_request: 32, requests: 2, time_max: Duration::from_secs(1) };

/// The offsets to read in one partition.
#[derive(Debug, Default)]
pub(super) struct WantedOffsets {
    pub offsets: BTreeSet<i64>,
    pub end: i64,
}

/// What the fetches have found.
#[derive(Debug, Default)]
pub(super) struct FirstRecords {
    pub found: BTreeMap<Partition, BTreeMap<i64, FirstUnread>>,
    /// The topics that the user may not read.
    pub refused_topics: BTreeSet<String>,
}

/// Nearby offsets of one partition, which are read from the first on.
struct Run<'a> {
    partition: &'a Partition,
    leader: BrokerId,
    /// Its index among the runs of its partition. A request may name a partition only once.
    index: usize,
    /// The offsets without a result yet, ascending.
    offsets: VecDeque<i64>,
    fetch_offset: i64,
    end: i64,
    last_stable_offset: i64,
    /// The number of fetches since the last result.
    misses: usize,
}

impl FirstRecords {
    pub fn at(&self, partition: &Partition, offset: i64) -> FirstUnread {
        let found = self.found.get(partition).and_then(|offsets| offsets.get(&offset));
        found.copied().unwrap_or(FirstUnread::Unknown)
    }

    /// Fetches once for every offset. Repeats the fetches that had no result until the repetitions
    /// have read `repeated_bytes_max`, or the time is up.
    pub async fn read(
        cluster: &mut Cluster,
        wanted: &BTreeMap<&Partition, WantedOffsets>,
        repeated_bytes_max: usize,
    ) -> FirstRecords {
        let pace = if cluster.is_relayed() { CONSOLE_PACE } else { COMMAND_PACE };
        let deadline = Instant::now() + pace.time_max;
        let mut runs = runs(cluster, wanted);
        // Connect only once, because an unreachable leader costs a timeout.
        let mut clients = BTreeMap::new();
        for leader in BTreeSet::from_iter(runs.iter().map(|run| run.leader)) {
            clients.extend(cluster.broker(leader).await.ok().map(|client| (leader, client)));
        }
        let mut records = FirstRecords::default();
        let (mut is_repetition, mut repeated_bytes) = (false, 0);
        while !runs.is_empty() {
            let mut requests = share_requests(std::mem::take(&mut runs), &pace);
            for window in requests.chunks_mut(pace.requests) {
                let is_over = repeated_bytes >= repeated_bytes_max || Instant::now() >= deadline;
                if is_repetition && is_over {
                    return records;
                }
                let bytes = records.fetch(&mut clients, window).await;
                repeated_bytes += if is_repetition { bytes } else { 0 };
            }
            runs.extend(requests.into_iter().flatten().filter(|run| {
                !run.offsets.is_empty()
                    && run.misses < MISSES_MAX
                    && clients.contains_key(&run.leader)
            }));
            is_repetition = true;
        }
        records
    }

    /// Sends the requests concurrently, and returns the bytes of their records. Removes the client
    /// of a leader that doesn't respond.
    async fn fetch(
        &mut self,
        clients: &mut BTreeMap<BrokerId, Client>,
        requests: &mut [Vec<Run<'_>>],
    ) -> usize {
        let calls = requests.iter().map(|runs| {
            let (client, request) = (clients.get(&runs[0].leader), request_of(runs));
            async move { client?.call(&request, FETCH_VERSION).await.ok() }
        });
        let responses = join_all(calls).await;
        let mut bytes = 0;
        for (runs, response) in requests.iter_mut().zip(responses) {
            let Some(response) = response else {
                clients.remove(&runs[0].leader);
                continue;
            };
            let mut fetched = BTreeMap::new();
            for topic in &response.responses {
                let name = topic.topic.as_str();
                fetched.extend(topic.partitions.iter().map(|it| ((name, it.partition_index), it)));
            }
            for run in runs {
                run.misses += 1;
                let (topic, index) = run.partition;
                let Some(fetched) = fetched.get(&(topic.as_str(), *index)) else { continue };
                bytes += fetched.records.as_ref().map_or(0, |records| records.len());
                if is_authorization_code(fetched.error_code) {
                    self.refused_topics.insert(topic.clone());
                    run.offsets.clear();
                } else if fetched.error_code == 0 {
                    run.apply(fetched, self.found.entry(run.partition.clone()).or_default());
                }
            }
        }
        bytes
    }
}

impl Run<'_> {
    fn apply(&mut self, fetched: &PartitionData, found: &mut BTreeMap<i64, FirstUnread>) {
        self.last_stable_offset = fetched.last_stable_offset;
        let aborted = fetched.aborted_transactions.iter().flatten();
        let aborted = Vec::from_iter(aborted.map(|of| (of.producer_id.0, of.first_offset)));
        let mut buffer =
            PartitionBuffer::new(self.partition.1, self.fetch_offset, Some(self.end), self.end);
        buffer.decompressed_bytes_max = BYTES_MAX;
        let records = fetched.records.clone().unwrap_or_default();
        if buffer.apply_fetch(records, &aborted, self.end).is_err() {
            return self.offsets.clear();
        }
        while let Some(&offset) = self.offsets.front() {
            let first = match buffer.peek().map(|record| record.map(|record| record.info)) {
                Err(_) => return self.offsets.clear(),
                Ok(Some(record)) if record.offset.0 < offset => {
                    buffer.pop();
                    continue;
                }
                Ok(Some(record)) => FirstUnread::Timestamp(record.timestamp_ms),
                Ok(None) if buffer.is_done() => FirstUnread::Absent,
                Ok(None) => {
                    self.fetch_offset = buffer.position.max(offset);
                    return;
                }
            };
            found.insert(offset, first);
            self.offsets.pop_front();
            self.misses = 0;
        }
    }
}

fn runs<'a>(cluster: &Cluster, wanted: &BTreeMap<&'a Partition, WantedOffsets>) -> Vec<Run<'a>> {
    let mut runs: Vec<Run<'a>> = Vec::new();
    for (&partition, WantedOffsets { offsets, end }) in wanted {
        let Some(leader) = cluster.leader(&partition.0, partition.1) else { continue };
        let first_run = runs.len();
        for &offset in offsets {
            match runs[first_run..].last_mut() {
                Some(run) if offset - run.fetch_offset <= RUN_OFFSETS_MAX => {
                    run.offsets.push_back(offset);
                }
                _ => runs.push(Run {
                    partition,
                    leader,
                    index: runs.len() - first_run,
                    offsets: [offset].into(),
                    fetch_offset: offset,
                    end: *end,
                    last_stable_offset: i64::MAX,
                    misses: 0,
                }),
            }
        }
    }
    runs
}

/// Returns the runs of each request.
fn share_requests<'a>(runs: Vec<Run<'a>>, pace: &Pace) -> Vec<Vec<Run<'a>>> {
    let mut requests: Vec<Vec<Run<'a>>> = Vec::new();
    let mut open: BTreeMap<(BrokerId, usize), Vec<Run<'a>>> = BTreeMap::new();
    for run in runs {
        if run.misses > 0 {
            requests.push(vec![run]);
            continue;
        }
        let request = open.entry((run.leader, run.index)).or_default();
        request.push(run);
        if request.len() == pace.partitions_per_request {
            requests.push(std::mem::take(request));
        }
    }
    requests.extend(open.into_values().filter(|request| !request.is_empty()));
    requests
}

fn request_of(runs: &[Run<'_>]) -> FetchRequest {
    let topics = runs.chunk_by(|a, b| a.partition.0 == b.partition.0).flat_map(|of_topic| {
        let offsets = of_topic.iter().map(|run| run.offsets.len()).max().unwrap_or(1);
        let bytes = (offsets * OFFSET_BYTES).min(RUN_BYTES_MAX) as i32;
        let positions = of_topic.iter().map(|run| (run.partition.1, run.fetch_offset));
        fetch(topic_name(&of_topic[0].partition.0), positions, bytes).topics
    });
    // Only a `read_committed` response lists the aborted transactions, but it ends at an open one.
    let isolation = match runs {
        [run] if run.fetch_offset >= run.last_stable_offset => Isolation::ReadUncommitted,
        _ => Isolation::ReadCommitted,
    };
    FetchRequest::default()
        .with_max_wait_ms(if runs[0].misses == 1 { REMOTE_WAIT_MS } else { 0 })
        .with_min_bytes(1)
        .with_max_bytes(BYTES_MAX as i32)
        .with_isolation_level(isolation as i8)
        .with_topics(topics.collect())
}
