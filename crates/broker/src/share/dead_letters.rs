//! Writes the records that a share group gives up to its dead-letter topic (KIP-1191).
//!
//! A record is stored as archiving, then written, then finished. After a crash in between, it is
//! written again. While the topic is unusable, the records wait and count as in flight.

use std::{collections::BTreeMap, convert::Infallible, future::pending};

use bytes::Bytes;
use tidelog_peers::Request;
use tidelog_protocol::{batch_builder::BatchBuilder, record_iterator::Records};
use tidelog_replica::StableRange;
use tidelog_types::{Entry, ErrorCode, Offset, TopicIdPartition, group_config::DEAD_LETTER_PREFIX};
use tokio::time::sleep;
use tracing::warn;

use super::{ShareGroups, led_partition::LedPartition};
use crate::{
    common::{
        RETRY_BACKOFF, decompression_limits::decompressed_size_limit,
        spawn_blocking::spawn_blocking,
    },
    partition::{error_codes, replica_manager::Topic},
};

/// The most dead letters in one batch.
const BATCH_RECORDS_MAX: usize = 500;
/// The size after which a batch takes no further record.
const BATCH_BYTES: usize = 256 << 10;
/// The limit on a batch with one large record, so that it fits into a request to another broker.
const BATCH_BYTES_MAX: usize = 1_048_588;
/// An upper bound on the size of a dead letter's headers, without the group id and the topic.
const HEADER_BYTES_MAX: usize = 320;
/// The number of failures in a row that is logged. A failover causes fewer.
const FAILURES_PER_WARNING: u32 = 20;

/// A record's key and value.
type KeyAndValue = (Option<Bytes>, Option<Bytes>);

/// Why dead letters were not written.
#[derive(Debug, thiserror::Error)]
enum DeadLetterError {
    #[error("topic {0} is missing, or lacks errors.deadletterqueue.group.enable=true")]
    UnusableTopic(String),
    #[error("{}", .0.text())]
    Failed(ErrorCode),
}

/// The source of dead letters, which keeps the pending records of the batch that it read last.
struct OriginalRecords<'a> {
    led: &'a LedPartition,
    pending: &'a [(Offset, i16)],
    decompressed_bytes_max: usize,
    records: BTreeMap<Offset, KeyAndValue>,
    read_end: Offset,
}

/// Returns whether the broker may write dead letters to a topic, which it does with its own rights.
pub(super) fn takes_dead_letters(topic: &Topic) -> bool {
    topic.name.starts_with(DEAD_LETTER_PREFIX) && topic.settings.errors_deadletterqueue_group_enable
}

/// Writes a partition's dead letters, until the future is dropped.
pub(super) async fn run(shares: &ShareGroups, led: &LedPartition) -> Infallible {
    let (mut stored, mut backoff, mut failures) = (led.stored.subscribe(), RETRY_BACKOFF, 0);
    loop {
        let archiving = led.read(|it| it.archiving().take(BATCH_RECORDS_MAX).collect::<Vec<_>>());
        let Some((records, version)) = archiving.filter(|(records, _)| !records.is_empty()) else {
            stored.changed().await.expect("the share state channel must stay open");
            continue;
        };
        if led.await_stored(version).await.is_err() {
            return pending().await;
        }
        match Box::pin(write_batch(shares, led, &records)).await {
            Ok(count) => {
                led.change(|it| {
                    records[..count].iter().for_each(|(offset, _)| it.archive(*offset))
                });
                led.wake_fetches();
                (backoff, failures) = (RETRY_BACKOFF, 0);
            }
            Err(error) => {
                failures += 1;
                if failures % FAILURES_PER_WARNING == 0 {
                    let (group, partition) = (led.group_id.as_str(), led.partition.log().name());
                    warn!(group, partition, %error, "cannot write to the dead-letter topic");
                }
                sleep(backoff.delay()).await;
            }
        }
    }
}

/// Writes the dead letters of the first of these records, and returns their number.
async fn write_batch(
    shares: &ShareGroups,
    led: &LedPartition,
    pending: &[(Offset, i16)],
) -> Result<usize, DeadLetterError> {
    let (config, id) = (shares.config(&led.group_id), led.partition.id());
    let Some(name) = config.dead_letter_topic.0.clone() else { return Ok(pending.len()) };
    let topics = shares.parts.replicas.topics().clone();
    let source = topics.with_id(id.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
    let target = topics.named(&name).ok().filter(|topic| takes_dead_letters(topic));
    let target = target.ok_or(DeadLetterError::UnusableTopic(name))?;
    let bytes_max = BATCH_BYTES_MAX.min(target.settings.max_message_bytes as usize);
    let decompressed_bytes_max = decompressed_size_limit(source.settings.max_message_bytes);
    let (records, read_end) = (BTreeMap::new(), Offset(0));
    let turn = shares.decompression.acquire().await;
    let mut originals = OriginalRecords { led, pending, decompressed_bytes_max, records, read_end };
    let now_ms = shares.parts.clock.wall_ms();
    let (mut batch, mut count) = (BatchBuilder::new(now_ms), 0);
    for &(offset, deliveries) in pending {
        let (mut key, mut value) = match config.dead_letter_copies_record {
            true => originals.take(offset).await?,
            false => (None, None),
        };
        let header_bytes = HEADER_BYTES_MAX + led.group_id.len() + source.name.len();
        let record_bytes = BatchBuilder::record_bytes_max(key.as_deref(), value.as_deref());
        let bytes = batch.bytes() + header_bytes + record_bytes;
        if count > 0 && bytes > bytes_max.min(BATCH_BYTES) {
            break;
        }
        if bytes > bytes_max {
            (key, value) = (None, None); // the headers still locate the record
        }
        let is_exhausted = deliveries >= shares.limits(&config).deliveries_max;
        let headers = headers(led, &source.name, offset, deliveries, is_exhausted);
        let headers = headers.each_ref().map(|(name, text)| (*name, Some(text.as_bytes())));
        batch.push_with_headers(now_ms, key.as_deref(), value.as_deref(), &headers);
        count += 1;
    }
    drop((originals, turn));
    let index = id.partition % target.partition_count();
    let partition = TopicIdPartition { topic_id: target.id, partition: index };
    shares.send(partition, Request::AppendDeadLetters { partition, batch: batch.build() }).await?;
    shares.metrics().dead_letters.inc_by(count as u64);
    Ok(count)
}

/// Returns Kafka's headers of a dead letter.
fn headers(
    led: &LedPartition,
    topic: &str,
    offset: Offset,
    deliveries: i16,
    is_exhausted: bool,
) -> [(&'static str, String); 6] {
    let cause = match is_exhausted {
        true => "The record reached the delivery count limit.",
        false => "A consumer rejected the record.",
    };
    [
        ("__dlq.errors.topic", topic.to_owned()),
        ("__dlq.errors.partition", led.partition.id().partition.to_string()),
        ("__dlq.errors.offset", offset.to_string()),
        ("__dlq.errors.group", led.group_id.clone()),
        ("__dlq.errors.delivery.count", deliveries.to_string()),
        ("__dlq.errors.message", cause.to_owned()),
    ]
}

impl OriginalRecords<'_> {
    /// Returns a record's key and value. Both are `None` if the record has been deleted, or its
    /// batch can't be decompressed within the limit. Offsets must ascend.
    async fn take(&mut self, offset: Offset) -> Result<KeyAndValue, ErrorCode> {
        let view = self.led.offsets()?;
        if offset >= view.high_watermark {
            return Err(ErrorCode::OffsetNotAvailable); // this leader is new
        }
        if offset >= self.read_end.max(view.log_start_offset) {
            let mut range =
                StableRange { end_offset: view.high_watermark, ..StableRange::default() };
            let read = self.led.partition.read_batches(offset, &mut range, 1, &mut 1).await;
            let batch = read.map_err(|error| error_codes::read(&error))?.into_iter().next();
            let Some(batch) = batch else { return Ok((None, None)) };
            self.read_end = batch.batch_header().next_offset();
            let (pending, bytes_max) = (self.pending.to_vec(), self.decompressed_bytes_max);
            let decoding = spawn_blocking(move || pending_records(&batch, &pending, bytes_max));
            self.records = decoding.await.or(Err(ErrorCode::UnknownServerError))?;
        }
        Ok(self.records.remove(&offset).unwrap_or_default())
    }
}

fn pending_records(
    batch: &Entry,
    pending: &[(Offset, i16)],
    bytes_max: usize,
) -> BTreeMap<Offset, KeyAndValue> {
    let records = Records::open(batch, bytes_max).into_iter().flat_map(Records::keyed);
    let records = records.map_while(Result::ok).map(|it| (it.info.offset, (it.key, it.value)));
    records.filter(|(offset, _)| pending.binary_search_by_key(offset, |it| it.0).is_ok()).collect()
}

impl From<ErrorCode> for DeadLetterError {
    fn from(code: ErrorCode) -> DeadLetterError {
        DeadLetterError::Failed(code)
    }
}
