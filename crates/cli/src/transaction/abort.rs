//! `tidelog transaction abort`: fences a producer, or ends a transaction that no coordinator knows.

use kafka_protocol::messages::{
    WriteTxnMarkersRequest,
    write_txn_markers_request::{WritableTxnMarker, WritableTxnMarkerTopic},
};
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    connection_errors::no_leader,
    offset_lookup::select_partitions,
    text::{count, printable},
    transaction::{
        abort_command,
        open_in_partitions::{self, OpenTransaction, OpenTransactions, describe_producers},
        queries, show_partitions,
    },
};
use tidelog_client::{
    Cluster,
    request_builders::{INIT_PRODUCER_ID_VERSION, init_producer_id, topic_name},
};

use super::AbortArgs;
use crate::{cluster_connection::connect, output, prompt::confirm};

const WRITE_TXN_MARKERS_VERSION: i16 = 1;
const UNCHANGED: &str = "nothing is aborted";

pub(super) async fn run(args: &AbortArgs) -> Result<(), Failure> {
    match (&args.id, &args.topic, args.partition) {
        (Some(id), ..) => fence(args, id).await,
        (None, Some(topic), Some(partition)) => abort_hanging(args, topic, partition).await,
        _ => unreachable!("clap requires an id, or a topic and a partition"),
    }
}

/// Bumps the id's producer epoch, which makes the coordinator abort its transaction.
async fn fence(args: &AbortArgs, id: &str) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let (transaction, name) = (queries::describe(&mut cluster, id).await?, printable(id));
    if !transaction.is_ongoing() {
        let why = match transaction.start_ms {
            Some(_) => format!("the transaction of {name} is already ending"),
            None => format!("{name} has no open transaction"),
        };
        let state = transaction.state;
        return Err(Failure::new(Exit::Failed, format!("{UNCHANGED}: {why} ({state})")));
    }
    if !args.yes {
        let partitions = show_partitions(&transaction.partitions);
        confirm(&format!("Fence {name} and abort its transaction in {partitions}?"), UNCHANGED)?;
        cluster = connect(&args.brokers).await?;
    }
    let timeout_ms = i32::try_from(transaction.timeout.as_millis()).unwrap_or(i32::MAX);
    let request = init_producer_id(Some(id), timeout_ms);
    let version = INIT_PRODUCER_ID_VERSION;
    queries::call_coordinator(&mut cluster, id, &request, version, |of| of.error_code).await?;
    output::text(&format!(
        "fenced the producer of {name}; the coordinator aborts its transaction\n"
    ))
}

/// Aborts a partition's hanging transactions. Apache Kafka writes any marker that it is sent, so
/// this command checks first that no coordinator will commit them.
async fn abort_hanging(args: &AbortArgs, topic: &str, partition: i32) -> Result<(), Failure> {
    let (mut cluster, topics) = (connect(&args.brokers).await?, [topic.to_owned()]);
    cluster.find_topics(&topics).await?;
    let partitions = select_partitions(&cluster, topic, &[partition])?;
    let open = open_in_partitions::find(&mut cluster, &partitions).await?;
    let name = show_partitions(&partitions);
    if open.hanging.is_empty() {
        return Err(nothing_hangs(&open, &name));
    }
    if !args.yes {
        let transactions = count(open.hanging.len() as u64, "transaction");
        confirm(&format!("Abort {transactions} in {name} that no coordinator knows?"), UNCHANGED)?;
        cluster = connect(&args.brokers).await?;
    }
    cluster.find_topics(&topics).await?;
    for transaction in &open.hanging {
        write_abort_marker(&mut cluster, transaction).await?;
        let OpenTransaction { producer_id, first_offset, .. } = transaction;
        output::text(&format!(
            "aborted the transaction of producer {producer_id} in {name} from offset \
             {first_offset}\n"
        ))?;
    }
    Ok(())
}

/// Explains why a partition has no transaction to abort.
fn nothing_hangs(open: &OpenTransactions, partition: &str) -> Failure {
    if !open.copied.is_empty() {
        let text = format!("{UNCHANGED}: {partition} is mirrored from another cluster");
        return Failure::new(Exit::Failed, text).tip(advice![
            "end the transaction at the source, or run ",
            suggest("mirror promote --force")
        ]);
    }
    match (open.gaps.first(), open.known.first()) {
        (Some(gap), _) => Failure::new(
            Exit::Unavailable,
            format!("{UNCHANGED}, because a coordinator may still commit the transaction: {gap}"),
        ),
        (None, Some(known)) => Failure::new(
            Exit::Failed,
            format!("{UNCHANGED}: every open transaction in {partition} has a coordinator"),
        )
        .tip(advice![abort_command(&known.id), " aborts the oldest"]),
        (None, None) => {
            Failure::new(Exit::Failed, format!("{UNCHANGED}: {partition} has no open transaction"))
        }
    }
}

/// Sends an abort marker to the partition's leader, and waits until the transaction has ended.
async fn write_abort_marker(cluster: &mut Cluster, open: &OpenTransaction) -> Result<(), Failure> {
    let (topic, partition) = &open.partition;
    let partitions = std::slice::from_ref(&open.partition);
    // The user may have taken long to confirm, and the marker would end a newer transaction too.
    if !describe_producers(cluster, partitions).await?.contains(open) {
        return Ok(());
    }
    let marker_topic = WritableTxnMarkerTopic::default()
        .with_name(topic_name(topic))
        .with_partition_indexes(vec![*partition]);
    let marker = WritableTxnMarker::default()
        .with_producer_id(open.producer_id.into())
        .with_producer_epoch(open.producer_epoch)
        .with_coordinator_epoch(open.coordinator_epoch.max(0))
        .with_transaction_result(false)
        .with_topics(vec![marker_topic]);
    let request = WriteTxnMarkersRequest::default().with_markers(vec![marker]);
    let leader =
        cluster.leader(topic, *partition).ok_or_else(|| no_leader(topic, &[*partition]))?;
    let response = cluster.broker(leader).await?.call(&request, WRITE_TXN_MARKERS_VERSION).await;
    let response = response.map_err(|error| cluster.request_failure(leader, &error))?;
    let what = format!("cannot abort the transaction of producer {}", open.producer_id);
    let topics = response.markers.iter().flat_map(|marker| &marker.topics);
    if let Some(failed) = topics.flat_map(|topic| &topic.partitions).find(|of| of.error_code != 0) {
        return Err(Failure::from_code(failed.error_code, what, None));
    }
    let retries = cluster.retry.start();
    while describe_producers(cluster, partitions).await?.contains(open) {
        let failure = Failure::new(Exit::Unavailable, format!("{what}: it is still open"));
        retries.backoff(failure.tip("the server log of the partition's leader says why")).await?;
    }
    Ok(())
}
