//! Writes the records that a share group gives up to its dead-letter topic (KIP-1191).
//!
//! A record is stored as archiving, then written, then finished. After a crash in between, it is
//! written again. While the topic is unusable, the records wait and count as in flight.

use std::{collections::BTreeMap, convert::Infallible, future::pending};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_metadata::{MetadataImage, record::ConfigResource};
use tidelog_peers::Request;
use tidelog_protocol::batch::{builder::BatchBuilder, record_iterator::Records};
use tidelog_replica::StableRange;
use tidelog_types::{
    Entry, ErrorCode, Offset, Principal, TopicIdPartition,
    acl::AclOperation,
    group_config::{DEAD_LETTER_OWNER, DEAD_LETTER_PREFIX, DeadLetterOwner, GroupConfig},
};
use tokio::time::sleep;
use tracing::warn;

use super::{ShareGroups, group_limits, led_partition::LedPartition};
use crate::{
    common::{
        RETRY_BACKOFF, decompression_limits::decompressed_size_limit,
        spawn_blocking::spawn_blocking,
    },
    config::group_config::group_config,
    partition::{error_codes, replica_manager::Topic},
};

/// The most dead letters in one batch.
const BATCH_RECORDS_MAX: usize = 500;
/// The size after which a batch takes no further record.
const BATCH_BYTES: usize = 256 << 10;
/// The limit on a batch in a cluster, so that it fits into a request to another broker.
const CLUSTER_BATCH_BYTES_MAX: usize = 15 << 20;
/// Larger batches are sent one at a time, which bounds their memory.
const CONCURRENT_BATCH_BYTES_MAX: usize = 1 << 20;
/// An upper bound on the size of a dead letter's headers, without the group id and the topic.
const HEADER_BYTES_MAX: usize = 360;
/// The number of failures in a row that is reported. A failover causes fewer.
const FAILURES_PER_WARNING: u32 = 20;

/// What a dead letter has of its original record.
#[derive(Default)]
struct RecordCopy {
    key: Option<Bytes>,
    value: Option<Bytes>,
    /// The parts that could not be copied, for the header `__dlq.errors.omitted`.
    omitted: Option<&'static str>,
}

/// Why dead letters were not written.
#[derive(Debug, thiserror::Error)]
enum DeadLetterError {
    #[error("topic {0} is missing, or lacks errors.deadletterqueue.group.enable=true")]
    UnusableTopic(String),
    #[error(
        "{:?}, the principal that configured the group's dead-letter topic, lacks {} on topic {}",
        .0.as_str(), .1.name(), .2
    )]
    Denied(Principal, AclOperation, String),
    #[error("{}", .0.text())]
    Failed(ErrorCode),
}

/// The source of dead letters, which keeps the pending records of the batch that it read last.
struct OriginalRecords<'a> {
    led: &'a LedPartition,
    pending: &'a [(Offset, i16)],
    decompressed_bytes_max: usize,
    copies_records: bool,
    records: BTreeMap<Offset, RecordCopy>,
    read_end: Offset,
}

/// Returns whether the broker may write dead letters to a topic.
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
                *lock(&led.dead_letter_error) = None;
                (backoff, failures) = (RETRY_BACKOFF, 0);
            }
            Err(error) => {
                failures += 1;
                if failures >= FAILURES_PER_WARNING || !matches!(error, DeadLetterError::Failed(_))
                {
                    *lock(&led.dead_letter_error) = Some(error.to_string());
                }
                if failures % FAILURES_PER_WARNING == 0 {
                    let (group, partition) = (led.group_id.as_str(), led.partition.log().name());
                    warn!(group, partition, %error, "cannot write to the dead-letter topic");
                }
                sleep(backoff.delay()).await;
            }
        }
    }
}

/// Writes the dead letters of the first of these records, and returns their number. An
/// offset without a record gets no dead letter.
async fn write_batch(
    shares: &ShareGroups,
    led: &LedPartition,
    pending: &[(Offset, i16)],
) -> Result<usize, DeadLetterError> {
    let (image, id) = (shares.node.image.load_full(), led.partition.id());
    let config = group_config(&shares.defaults, &image, &led.group_id);
    let Some(name) = config.dead_letter_topic.0.clone() else { return Ok(pending.len()) };
    let topics = shares.node.replicas.topics().clone();
    let source = topics.with_id(id.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
    let target = topics.named(&name).ok().filter(|topic| takes_dead_letters(topic));
    let target = target.ok_or(DeadLetterError::UnusableTopic(name))?;
    authorize(shares, &image, &led.group_id, &config, [source, target])?;
    let limit = shares.node.cluster.as_ref().map_or(usize::MAX, |_| CLUSTER_BATCH_BYTES_MAX);
    let bytes_max = limit.min(target.settings.max_message_bytes as usize);
    let turn = shares.decompression.acquire().await;
    let mut originals = OriginalRecords::new(led, pending, source, &config);
    let now_ms = shares.node.clock.wall_ms();
    let (mut batch, mut count, mut letters) = (BatchBuilder::new(now_ms), 0, 0);
    for &(offset, deliveries) in pending {
        if let Some(mut copy) = originals.take(offset).await? {
            let location = || format!("{}-{}-{offset}", source.name, id.partition);
            let spare_key = target.settings.is_compacted().then(location);
            let names = led.group_id.len() + source.name.len();
            let used = batch.bytes()
                + HEADER_BYTES_MAX
                + names
                + spare_key.as_ref().map_or(0, String::len);
            if letters > 0 && used + copy.bytes() > bytes_max.min(BATCH_BYTES) {
                break;
            }
            copy.shrink_to(bytes_max.saturating_sub(used));
            // A compacted topic needs a key, and would take a missing value for a deletion.
            if let Some(key) = spare_key {
                copy.key.get_or_insert(key.into());
                copy.value.get_or_insert_default();
            }
            let is_exhausted = deliveries >= group_limits(&config).deliveries_max;
            copy.push(
                &mut batch,
                now_ms,
                &headers(led, &source.name, offset, deliveries, is_exhausted),
            );
            letters += 1;
        }
        count += 1;
    }
    drop(originals);
    let _turn = (batch.bytes() > CONCURRENT_BATCH_BYTES_MAX).then_some(turn);
    if letters > 0 {
        let index = id.partition % target.partition_count();
        let partition = TopicIdPartition { topic_id: target.id, partition: index };
        shares
            .send(partition, Request::AppendDeadLetters { partition, batch: batch.build() })
            .await?;
        shares.metrics().dead_letters.inc_by(letters);
    }
    Ok(count)
}

/// Checks that the user that set up the dead letters could write them itself. Stored settings may
/// name no such user, as if they were made without an authorizer.
fn authorize(
    shares: &ShareGroups,
    image: &MetadataImage,
    group_id: &str,
    config: &GroupConfig,
    [source, target]: [&Topic; 2],
) -> Result<(), DeadLetterError> {
    let overrides = image.configs().get(&ConfigResource::Group(group_id.to_owned()));
    let owner = overrides.and_then(|it| it.get(DEAD_LETTER_OWNER));
    let Some((owner, is_allowed)) = owner.zip(shares.authorizer.as_ref()) else {
        return Ok(());
    };
    let owner = DeadLetterOwner::parse(owner).ok_or(ErrorCode::InvalidConfig)?;
    let reading =
        if config.dead_letter_copies_record { AclOperation::Read } else { AclOperation::Describe };
    for (operation, topic) in [(reading, source), (AclOperation::Write, target)] {
        if !is_allowed(&owner.principal, owner.address, operation, &topic.name) {
            return Err(DeadLetterError::Denied(
                owner.principal,
                operation,
                topic.name.to_string(),
            ));
        }
    }
    Ok(())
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

impl RecordCopy {
    const OMITTED: RecordCopy = RecordCopy { key: None, value: None, omitted: Some("key,value") };

    fn bytes(&self) -> usize {
        BatchBuilder::record_bytes_max(self.key.as_deref(), self.value.as_deref())
    }

    /// Omits the value if the copy is too large, and the key if it still is.
    fn shrink_to(&mut self, bytes_max: usize) {
        if self.bytes() > bytes_max && self.value.take().is_some() {
            self.omitted = Some("value");
        }
        if self.bytes() > bytes_max && self.key.is_some() {
            *self = RecordCopy::OMITTED;
        }
    }

    fn push(&self, batch: &mut BatchBuilder, now_ms: i64, headers: &[(&str, String)]) {
        let headers = headers.iter().map(|(name, text)| (*name, text.as_str()));
        let headers = headers.chain(self.omitted.map(|parts| ("__dlq.errors.omitted", parts)));
        let headers: Vec<_> = headers.map(|(name, text)| (name, Some(text.as_bytes()))).collect();
        batch.push_with_headers(now_ms, self.key.as_deref(), self.value.as_deref(), &headers);
    }
}

impl<'a> OriginalRecords<'a> {
    fn new(
        led: &'a LedPartition,
        pending: &'a [(Offset, i16)],
        source: &Topic,
        config: &GroupConfig,
    ) -> OriginalRecords<'a> {
        OriginalRecords {
            led,
            pending,
            decompressed_bytes_max: decompressed_size_limit(source.settings.max_message_bytes),
            copies_records: config.dead_letter_copies_record,
            records: BTreeMap::new(),
            read_end: Offset(0),
        }
    }

    /// Returns the copy of a record, or `None` if the log no longer has it. Offsets must ascend.
    async fn take(&mut self, offset: Offset) -> Result<Option<RecordCopy>, ErrorCode> {
        let view = self.led.offsets()?;
        if offset >= view.high_watermark {
            return Err(ErrorCode::OffsetNotAvailable); // this leader is new
        }
        if offset >= self.read_end.max(view.log_start_offset) {
            let mut range =
                StableRange { end_offset: view.high_watermark, ..StableRange::default() };
            let read = self.led.partition.read_batches(offset, &mut range, 1, &mut 1).await;
            let batch = read.map_err(|error| error_codes::read(&error))?.into_iter().next();
            let Some(batch) = batch else { return Ok(None) };
            self.read_end = batch.batch_header().next_offset();
            let (pending, bytes_max) = (self.pending.to_vec(), self.decompressed_bytes_max);
            let decoding = spawn_blocking(move || pending_records(&batch, &pending, bytes_max));
            self.records = decoding.await.or(Err(ErrorCode::UnknownServerError))?;
        }
        let copy = self.records.remove(&offset);
        Ok(copy.map(|copy| if self.copies_records { copy } else { RecordCopy::default() }))
    }
}

/// Copies the pending records of a batch. If it is malformed or expands beyond the limit, any of
/// its offsets may have a record.
fn pending_records(
    batch: &Entry,
    pending: &[(Offset, i16)],
    bytes_max: usize,
) -> BTreeMap<Offset, RecordCopy> {
    let (header, mut copies) = (batch.batch_header(), BTreeMap::new());
    let mut unread = header.base_offset..header.next_offset();
    let decoded = Records::open(batch, bytes_max).and_then(|records| {
        for record in records.keyed() {
            let record = record?;
            let (offset, key, value) = (record.info.offset, record.key, record.value);
            if pending.binary_search_by_key(&offset, |it| it.0).is_ok() {
                copies.insert(offset, RecordCopy { key, value, omitted: None });
            }
            unread.start = offset.plus(1);
        }
        Ok(())
    });
    if decoded.is_err() {
        let unread = pending.iter().filter(|(offset, _)| unread.contains(offset));
        copies.extend(unread.map(|(offset, _)| (*offset, RecordCopy::OMITTED)));
    }
    copies
}

impl From<ErrorCode> for DeadLetterError {
    fn from(code: ErrorCode) -> DeadLetterError {
        DeadLetterError::Failed(code)
    }
}
