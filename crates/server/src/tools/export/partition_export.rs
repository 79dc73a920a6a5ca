//! Exports one partition in two passes. The first finds damage and the outcomes of transactions,
//! and the second prints the records.

use std::{
    cell::OnceCell,
    collections::BTreeMap,
    io::{self, Write},
    ops::Range,
    sync::Arc,
};

use tidelog_admin::{text::count, transaction::queries::STATE_TOPIC};
use tidelog_coordinator::transaction::TransactionRecord;
use tidelog_protocol::batch::record_iterator::{KeyedRecord, Records, RecordsError};
use tidelog_records::json_line;
use tidelog_types::{
    Entry, Offset, TopicIdPartition, remote_log::RemoteLog, transaction_messages::EndTxnMarker,
};

use super::{
    replica_choice::ReplicaLog,
    report::{Cause, Report, note, show_offsets},
    stopped_cluster::StoppedCluster,
    stopped_logs::{LogExtent, Unreadable},
    transactions::{CoordinatorStates, Outcome, PartitionTransactions},
};

/// The limit on the decompressed size of one batch, as in `tidelog consume`.
const DECOMPRESSED_BYTES_MAX: usize = 1 << 30;

/// Exports the partitions of one cluster.
pub struct Exporter<'a> {
    cluster: &'a StoppedCluster,
    read_uncommitted: bool,
    /// Read when the first transaction without a marker is found.
    coordinators: OnceCell<CoordinatorStates>,
}

/// The records to export from one partition.
#[derive(Debug, Clone, Copy)]
pub struct PartitionRequest<'a> {
    pub topic: &'a str,
    pub id: TopicIdPartition,
    pub from: Offset,
    /// The end of the copy that the export continues. All records from `from` on must then exist.
    pub copy_end: Option<Offset>,
    /// The number of first records to skip, because an earlier export has delivered them.
    pub written: u64,
}

/// The result of the first pass over one replica.
struct Scan {
    log: ReplicaLog,
    /// The offset at which printing starts.
    from: Offset,
    transactions: PartitionTransactions,
    /// The reasons why this replica can't supply all records.
    problems: Vec<(Cause, String)>,
}

impl<'a> Exporter<'a> {
    pub fn new(cluster: &'a StoppedCluster, read_uncommitted: bool) -> Exporter<'a> {
        Exporter { cluster, read_uncommitted, coordinators: OnceCell::new() }
    }

    /// Prints a partition's records, and returns their number.
    ///
    /// # Errors
    /// If writing to `out` fails. What can't be read goes to `report`.
    pub fn export(
        &self,
        request: PartitionRequest<'_>,
        out: &mut impl Write,
        report: &mut Report,
    ) -> io::Result<u64> {
        let name = format!("{}-{}", request.topic, request.id.partition);
        let choice = self.cluster.replicas(request.id);
        let holders = || self.cluster.describe_holders(request.id);
        let Some(mut scan) = self.scan_best(&choice.logs, request) else {
            let text = format!("{name} is in none of the directories; {}", holders());
            report.problem(Cause::MissingDirectory, &text);
            return Ok(0);
        };
        if scan.log.extent.is_suspect {
            let dir = self.cluster.nodes[scan.log.node].dir.display();
            let text =
                format!("{name} may lack records that the write-ahead log in {dir} has lost");
            report.problem(Cause::Damage, &text);
        } else if !choice.is_complete && !self.cluster.image.topics().is_empty() {
            let end = scan.log.extent.end;
            let text = format!(
                "{name} ends at offset {end} on a replica that was out of sync; {}",
                holders()
            );
            report.problem(Cause::MissingDirectory, &text);
        }
        for (cause, text) in &scan.problems {
            report.problem(*cause, &format!("{name}: {text}"));
        }
        let is_complete = choice.is_complete && self.cluster.is_metadata_current;
        self.decide_open_transactions(&name, &mut scan, is_complete, report);
        self.print(&name, &scan, request, out, report)
    }

    /// Returns the scan of the first log without a problem, or else that of the best one.
    fn scan_best(&self, logs: &[ReplicaLog], request: PartitionRequest<'_>) -> Option<Scan> {
        let mut scans = logs.iter().map(|log| self.scan(*log, request));
        let best = scans.next()?;
        if best.problems.is_empty() {
            return Some(best);
        }
        Some(scans.find(|scan| scan.problems.is_empty()).unwrap_or(best))
    }

    fn scan(&self, log: ReplicaLog, request: PartitionRequest<'_>) -> Scan {
        let node = &self.cluster.nodes[log.node];
        let remote = self.cluster.image.remote().log(request.id);
        let (from, mut problems) = check_range(request, log.extent, remote);
        let mut transactions = PartitionTransactions::default();
        for batch in node.logs.batches(request.id, from) {
            match batch {
                Ok(_) if self.read_uncommitted => {}
                Ok(batch) => {
                    let result = EndTxnMarker::in_batch(&batch).map(|marker| marker.result);
                    transactions.replay(&batch.batch_header(), result);
                }
                Err(Unreadable { offsets, cause }) => {
                    let (shown, dir) = (show_offsets(&offsets), node.dir.display());
                    problems
                        .push((Cause::Damage, format!("cannot read {shown} in {dir}: {cause}")));
                    for open in transactions.take_open() {
                        transactions.leave_out(&open, offsets.start);
                        let text = format!(
                            "left out the transaction from offset {} on, whose marker may be in \
                             {shown}",
                            open.first_offset
                        );
                        problems.push((Cause::Damage, text));
                    }
                }
            }
        }
        Scan { log, from, transactions, problems }
    }

    fn decide_open_transactions(
        &self,
        name: &str,
        scan: &mut Scan,
        is_log_complete: bool,
        report: &mut Report,
    ) {
        for open in scan.transactions.take_open() {
            let coordinators = self.coordinators.get_or_init(|| self.read_coordinators());
            let left_out = format!(
                "{name}: left out the transaction of {} from offset {} on",
                coordinators.describe(open.producer.id),
                open.first_offset
            );
            match coordinators.outcome(open.producer, is_log_complete) {
                Outcome::Committed => continue,
                Outcome::Aborted => {}
                Outcome::Undecided => note(&format!("{left_out}, which was still open")),
                Outcome::Unknown => {
                    let text = format!(
                        "{left_out}. It may be committed, which only in-sync replicas of this \
                         partition and of {STATE_TOPIC} can tell"
                    );
                    report.problem(Cause::MissingDirectory, &text);
                }
            }
            scan.transactions.leave_out(&open, scan.log.extent.end);
        }
    }

    fn print(
        &self,
        name: &str,
        scan: &Scan,
        request: PartitionRequest<'_>,
        out: &mut impl Write,
        report: &mut Report,
    ) -> io::Result<u64> {
        let source = (request.topic, request.id.partition);
        let mut found = 0;
        for batch in self.cluster.nodes[scan.log.node].logs.batches(request.id, scan.from) {
            let batch = match batch {
                Ok(batch) => batch,
                Err(_) if scan.problems.iter().any(|(cause, _)| *cause == Cause::Damage) => {
                    continue;
                }
                // The disk has failed since the first pass.
                Err(Unreadable { offsets, cause }) => {
                    let text = format!("{name}: cannot read {}: {cause}", show_offsets(&offsets));
                    report.problem(Cause::Damage, &text);
                    continue;
                }
            };
            let header = batch.batch_header();
            if header.is_control() || scan.transactions.is_left_out(&header) {
                continue;
            }
            for record in records_of(&batch) {
                match record {
                    Ok(record) if record.info.offset < scan.from => {}
                    Ok(record) => {
                        found += 1;
                        if found > request.written {
                            out.write_all(json_line(source, &record, None).as_bytes())?;
                            out.write_all(b"\n")?;
                        }
                    }
                    Err(error) => {
                        let shown = show_offsets(&(header.base_offset..header.next_offset()));
                        let text = format!("{name}: cannot decode {shown}: {error}");
                        report.problem(Cause::Damage, &text);
                        break;
                    }
                }
            }
        }
        if found < request.written {
            let text = format!(
                "{name}: the other cluster has gained {}, but the export has only {found}",
                count(request.written, "record")
            );
            report.problem(Cause::TargetAhead, &text);
        }
        Ok(found.saturating_sub(request.written))
    }

    fn read_coordinators(&self) -> CoordinatorStates {
        let is_complete = self.cluster.is_metadata_current;
        let mut states = CoordinatorStates { is_complete, ..CoordinatorStates::default() };
        let Some(topic) = self.cluster.image.topics().get(STATE_TOPIC) else { return states };
        for (partition, _) in topic.partitions() {
            let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
            let Some(records) = newest_states(self.cluster, id) else {
                states.is_complete = false;
                continue;
            };
            for TransactionRecord { transactional_id, value } in records.into_values() {
                let state = value.map(|it| (it.producer.id, (transactional_id, it)));
                states.by_producer.extend(state);
            }
        }
        states
    }
}

/// Returns each transactional id's last record, or `None` if any record is unreadable.
fn newest_states(
    cluster: &StoppedCluster,
    id: TopicIdPartition,
) -> Option<BTreeMap<Arc<str>, TransactionRecord>> {
    replay_log(cluster, id, |newest: &mut BTreeMap<_, _>, KeyedRecord { key, value, .. }| {
        let record = TransactionRecord::decode(&key?, value.as_ref()).ok()?;
        match record.value {
            Some(_) => newest.insert(record.transactional_id.clone(), record),
            None => newest.remove(&record.transactional_id),
        };
        Some(())
    })
}

/// Builds a state from all records of a coordinator's partition. Returns `None` unless a complete
/// replica is readable, and `replay` accepts each of its records.
pub fn replay_log<State: Default>(
    cluster: &StoppedCluster,
    id: TopicIdPartition,
    replay: impl Fn(&mut State, KeyedRecord) -> Option<()>,
) -> Option<State> {
    let choice = cluster.replicas(id);
    if !choice.is_complete {
        return None;
    }
    choice.logs.iter().find_map(|log| {
        let mut state = State::default();
        for batch in cluster.nodes[log.node].logs.batches(id, Offset::ZERO) {
            let batch = batch.ok()?;
            if batch.batch_header().is_control() {
                continue;
            }
            for record in records_of(&batch) {
                replay(&mut state, record.ok()?)?;
            }
        }
        Some(state)
    })
}

fn records_of(batch: &Entry) -> impl Iterator<Item = Result<KeyedRecord, RecordsError>> + use<> {
    let (records, error) = match Records::open(batch, DECOMPRESSED_BYTES_MAX) {
        Ok(records) => (Some(records.keyed()), None),
        Err(error) => (None, Some(Err(error))),
    };
    records.into_iter().flatten().chain(error)
}

/// Compares the requested offsets with a log's. Returns the first offset to print, and what the log
/// can't supply.
fn check_range(
    request: PartitionRequest<'_>,
    local: LogExtent,
    remote: Option<RemoteLog>,
) -> (Offset, Vec<(Cause, String)>) {
    let remote_end = remote.and_then(|remote| remote.records).map(|records| records.end);
    let log_start = match (remote, remote_end) {
        (Some(remote), Some(_)) => remote.start,
        (Some(remote), None) => remote.start.max(local.start),
        (None, _) => local.start,
    };
    let log_end = local.end.max(remote_end.unwrap_or(Offset::ZERO));
    let from = request.from.max(log_start);
    let mut problems = Vec::new();
    let mut lacks = |cause, offsets: Range<Offset>, why: &str| {
        if !offsets.is_empty() {
            problems.push((cause, format!("{} {why}", show_offsets(&offsets))));
        }
    };
    if let Some(copy_end) = request.copy_end {
        lacks(Cause::Deleted, request.from..log_start, "were deleted before they were copied");
        lacks(Cause::TargetAhead, log_end..copy_end, "are only in the other cluster");
    }
    lacks(Cause::Tiered, from..local.start, "are only in the remote store");
    lacks(Cause::Tiered, from.max(local.end)..log_end, "are only in the remote store");
    (from, problems)
}

#[cfg(test)]
mod tests {
    use tidelog_types::{Uuid, remote_log::RemoteRecords};

    use super::*;

    #[test]
    fn every_requested_offset_that_the_local_log_lacks_is_a_problem() {
        use Cause::{Deleted, TargetAhead, Tiered};
        // The local log has the offsets 10 to 19.
        for (from, continues_copy, remote, first, expected) in [
            (0, false, None, 10, &[][..]),
            (25, false, None, 25, &[]),
            (10, true, None, 10, &[]),
            (20, true, None, 20, &[]),
            (7, true, None, 10, &[(Deleted, "7 to 9")]),
            (22, true, None, 22, &[(TargetAhead, "20 to 21")]),
            (0, false, Some(4..15), 4, &[(Tiered, "4 to 9")]),
            (12, true, Some(4..15), 12, &[]),
            (2, true, Some(4..15), 4, &[(Deleted, "2 to 3"), (Tiered, "4 to 9")]),
            (0, false, Some(12..15), 12, &[]),
            (22, true, Some(4..30), 22, &[(Tiered, "22 to 29")]),
        ] {
            let id = TopicIdPartition { topic_id: Uuid([1; 16]), partition: 0 };
            let copy_end = continues_copy.then_some(Offset(from));
            let request =
                PartitionRequest { topic: "a", id, from: Offset(from), copy_end, written: 0 };
            let local = LogExtent { start: Offset(10), end: Offset(20), is_suspect: false };
            let remote = remote.map(|offsets: Range<i64>| RemoteLog {
                start: Offset(offsets.start),
                records: Some(RemoteRecords { end: Offset(offsets.end), ..Default::default() }),
            });
            let (start, problems) = check_range(request, local, remote);
            assert_eq!((start.0, problems.len()), (first, expected.len()), "{from} {remote:?}");
            for ((cause, text), (expected_cause, offsets)) in problems.iter().zip(expected) {
                assert!(cause == expected_cause && text.contains(offsets), "{from}: {text}");
            }
        }
    }
}
