//! Zero-copy parsers for Produce, Fetch and Metadata responses; the full codec would use more CPU
//! than the broker.

use anyhow::{Context, Result, bail, ensure};
use tidelog_protocol::batch::validation::crc;
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, batch_header::BATCH_OVERHEAD_LEN};

use crate::measure::thread_stats::Volume;
#[cfg(doc)]
use crate::request_builders::{FETCH_VERSION, METADATA_VERSION, PRODUCE_VERSION};

/// The position of the correlation id in a request frame, after the length, API key and version.
pub(crate) const CORRELATION_ID_START: usize = 8;

/// One partition of a Produce response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProduceResult<'a> {
    pub topic: &'a [u8],
    pub partition: i32,
    pub error_code: i16,
    pub base_offset: i64,
}

/// The top-level fields of a Fetch response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FetchStatus {
    pub error_code: i16,
    pub session_id: i32,
}

/// One partition of a Fetch response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FetchedPartition<'a> {
    pub topic: &'a [u8],
    pub partition: i32,
    pub error_code: i16,
    pub records: &'a [u8],
}

/// A summary of the complete batches in one fetched partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct BatchSummary {
    pub volume: Volume,
    /// The offset after the last record.
    pub next_offset: i64,
}

/// The correlation id of a response frame.
pub(crate) fn correlation_id(frame: &[u8]) -> Result<i32> {
    Reader(frame).int32()
}

/// Returns the `throttle_time_ms` with which a Fetch or Metadata response begins.
pub(crate) fn leading_throttle_time_ms(frame: &[u8]) -> i32 {
    let field = frame.get(4..).and_then(<[u8]>::first_chunk);
    field.map_or(0, |field| i32::from_be_bytes(*field))
}

/// Returns the `throttle_time_ms` with which a Produce response of [`PRODUCE_VERSION`] ends.
pub(crate) fn trailing_throttle_time_ms(frame: &[u8]) -> i32 {
    frame.last_chunk().map_or(0, |field| i32::from_be_bytes(*field))
}

/// Parses a Produce response of [`PRODUCE_VERSION`], and calls `on_partition` for each partition.
pub(crate) fn parse_produce_response<'a>(
    frame: &'a [u8],
    mut on_partition: impl FnMut(ProduceResult<'a>) -> Result<()>,
) -> Result<()> {
    let mut reader = Reader(frame);
    reader.take(4)?; // correlation id
    for _ in 0..reader.int32()? {
        let topic = reader.string()?;
        for _ in 0..reader.int32()? {
            let (partition, error_code) = (reader.int32()?, reader.int16()?);
            let base_offset = reader.int64()?;
            reader.take(8 + 8)?; // log append time, log start offset
            for _ in 0..reader.int32()? {
                reader.take(4)?; // the index of a rejected record
                reader.string()?; // its error message
            }
            reader.string()?; // error message
            on_partition(ProduceResult { topic, partition, error_code, base_offset })?;
        }
    }
    Ok(())
}

/// Parses a Fetch response of [`FETCH_VERSION`], and calls `on_partition` for each partition.
pub(crate) fn parse_fetch_response<'a>(
    frame: &'a [u8],
    mut on_partition: impl FnMut(FetchedPartition<'a>) -> Result<()>,
) -> Result<FetchStatus> {
    let mut reader = Reader(frame);
    reader.take(4 + 4)?; // correlation id, throttle time
    let status = FetchStatus { error_code: reader.int16()?, session_id: reader.int32()? };
    for _ in 0..reader.int32()? {
        let topic = reader.string()?;
        for _ in 0..reader.int32()? {
            let (partition, error_code) = (reader.int32()?, reader.int16()?);
            reader.take(8 + 8 + 8)?; // high watermark, last stable offset, log start offset
            let aborted = usize::try_from(reader.int32()?).unwrap_or(0);
            reader.take(
                aborted
                    .checked_mul(16)
                    .context("the Fetch response has an invalid number of aborted transactions")?,
            )?;
            reader.take(4)?; // preferred replica
            let length = usize::try_from(reader.int32()?).unwrap_or(0);
            let records = reader.take(length)?;
            on_partition(FetchedPartition { topic, partition, error_code, records })?;
        }
    }
    Ok(status)
}

/// Parses a Metadata response of [`METADATA_VERSION`] for a single topic, and returns the topic's
/// error code.
pub(crate) fn parse_metadata_response(frame: &[u8]) -> Result<i16> {
    let mut reader = Reader(frame);
    reader.take(4 + 4)?; // correlation id, throttle time
    for _ in 0..reader.int32()? {
        reader.take(4)?; // node
        reader.string()?; // host
        reader.take(4)?; // port
        reader.string()?; // rack
    }
    reader.string()?; // cluster
    reader.take(4)?; // controller
    ensure!(reader.int32()? == 1, "the response has an unexpected number of topics");
    reader.int16()
}

/// Options for validating fetched batches, beyond the basic format checks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchChecks {
    pub crcs: bool,
    /// Whether offset gaps are allowed, as in a compacted topic.
    pub gaps: bool,
}

/// Iterates over the batches fetched at offset `from` and checks that their offsets are contiguous.
/// Calls `on_batch` with each batch's base offset and size.
pub(crate) fn walk_batches(
    mut bytes: &[u8],
    from: i64,
    checks: BatchChecks,
    mut on_batch: impl FnMut(i64, Volume),
) -> Result<BatchSummary> {
    let mut batches = BatchSummary { next_offset: from, ..BatchSummary::default() };
    while let Some(header) = bytes.first_chunk::<BATCH_HEADER_LEN>() {
        let batch_header = BatchHeader::decode(header);
        let length = usize::try_from(batch_header.length)
            .context("a fetched batch has a negative length")?;
        let Some((batch, rest)) = bytes.split_at_checked(BATCH_OVERHEAD_LEN + length) else {
            break; // Kafka may truncate the last batch
        };
        ensure!(
            batch.len() >= BATCH_HEADER_LEN,
            "a fetched batch has an invalid length of {length} bytes"
        );
        let (base, next) = (batch_header.base_offset.0, batch_header.next_offset().0);
        let (is_first, expected) = (batches.volume.bytes == 0, batches.next_offset);
        // The first batch may begin before the fetch offset.
        let contains_fetch_offset = is_first && base < expected && next > expected;
        if !(base == expected || contains_fetch_offset || checks.gaps && base > expected) {
            bail!("received a batch at offsets {base} to {next}; expected offset {expected}");
        }
        if checks.crcs && crc(header, &batch[BATCH_HEADER_LEN..]) != batch_header.crc {
            bail!("the batch at offset {base} fails its checksum");
        }
        let records = i64::from(batch_header.records_count).min(next - base.max(from));
        let records = u64::try_from(records).unwrap_or(0);
        let volume = Volume { records, bytes: batch.len() as u64 };
        on_batch(base, volume);
        batches.volume += volume;
        batches.next_offset = next;
        bytes = rest;
    }
    Ok(batches)
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    #[inline]
    fn take(&mut self, count: usize) -> Result<&'a [u8]> {
        let Some((taken, rest)) = self.0.split_at_checked(count) else {
            bail!("the response is truncated");
        };
        self.0 = rest;
        Ok(taken)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        Ok(self.take(N)?.try_into()?)
    }

    fn int16(&mut self) -> Result<i16> {
        Ok(i16::from_be_bytes(self.array()?))
    }

    fn int32(&mut self) -> Result<i32> {
        Ok(i32::from_be_bytes(self.array()?))
    }

    fn int64(&mut self) -> Result<i64> {
        Ok(i64::from_be_bytes(self.array()?))
    }

    fn string(&mut self) -> Result<&'a [u8]> {
        let length = usize::try_from(self.int16()?).unwrap_or(0);
        self.take(length)
    }
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};
    use kafka_protocol::{
        messages::{
            FetchResponse, MetadataResponse, ProduceResponse, TopicName, fetch_response,
            metadata_response, produce_response,
        },
        protocol::{Encodable, StrBytes},
    };
    use tidelog_protocol::batch::builder::BatchBuilder;
    use tidelog_types::{LeaderEpoch, Offset, batch_header::patch_offset_and_epoch};

    use super::*;
    use crate::request_builders::{FETCH_VERSION, METADATA_VERSION, PRODUCE_VERSION};

    fn batch(records: usize) -> Bytes {
        let mut batch = BatchBuilder::new(0);
        (0..records).for_each(|_| batch.push(0, None, Some(b"value")));
        batch.build()
    }

    fn name() -> TopicName {
        StrBytes::from_static_str("t").into()
    }

    fn frame(response: &impl Encodable, version: i16) -> Vec<u8> {
        let mut frame = BytesMut::from(&9_i32.to_be_bytes()[..]);
        response.encode(&mut frame, version).expect("a good response");
        frame.to_vec()
    }

    #[test]
    fn a_produce_response_round_trips() {
        let partition = produce_response::PartitionProduceResponse::default()
            .with_index(3)
            .with_error_code(6)
            .with_base_offset(77)
            .with_record_errors(vec![produce_response::BatchIndexAndErrorMessage::default()])
            .with_error_message(Some(StrBytes::from_static_str("why")));
        let topic = produce_response::TopicProduceResponse::default()
            .with_name(name())
            .with_partition_responses(vec![partition; 2]);
        let response =
            ProduceResponse::default().with_responses(vec![topic]).with_throttle_time_ms(250);
        let frame = frame(&response, PRODUCE_VERSION);
        assert_eq!(trailing_throttle_time_ms(&frame), 250);
        assert_eq!(correlation_id(&frame).ok(), Some(9));
        let mut seen = Vec::new();
        let parsed = parse_produce_response(&frame, |result| {
            seen.push(result);
            Ok(())
        });
        let expected = ProduceResult { topic: b"t", partition: 3, error_code: 6, base_offset: 77 };
        assert_eq!((parsed.ok(), seen), (Some(()), vec![expected; 2]));
        for length in 0..frame.len() - 4 {
            let parsed = parse_produce_response(&frame[..length], |_| Ok(()));
            assert!(parsed.is_err(), "truncated to {length} bytes");
        }
    }

    #[test]
    fn a_fetch_response_round_trips() {
        let partition = fetch_response::PartitionData::default()
            .with_partition_index(2)
            .with_high_watermark(40)
            .with_records(Some(batch(1)));
        let topic = fetch_response::FetchableTopicResponse::default()
            .with_topic(name())
            .with_partitions(vec![partition]);
        let response = FetchResponse::default().with_error_code(5).with_responses(vec![topic]);
        let frame = frame(&response.with_throttle_time_ms(250).with_session_id(8), FETCH_VERSION);
        assert_eq!(leading_throttle_time_ms(&frame), 250);
        let mut seen = Vec::new();
        let status = parse_fetch_response(&frame, |partition| {
            seen.push((partition.partition, partition.records.len()));
            Ok(())
        });
        assert_eq!(status.ok(), Some(FetchStatus { error_code: 5, session_id: 8 }));
        assert_eq!(seen, [(2, batch(1).len())]);
    }

    #[test]
    fn a_metadata_response_round_trips() {
        let broker = metadata_response::MetadataResponseBroker::default()
            .with_host(StrBytes::from_static_str("broker-1"))
            .with_rack(Some(StrBytes::from_static_str("r")));
        let topic = metadata_response::MetadataResponseTopic::default()
            .with_error_code(3)
            .with_name(Some(name()));
        let response = MetadataResponse::default()
            .with_brokers(vec![broker.clone(), broker.with_rack(None)])
            .with_topics(vec![topic]);
        assert_eq!(parse_metadata_response(&frame(&response, METADATA_VERSION)).ok(), Some(3));
    }

    #[test]
    fn non_contiguous_batches_are_detected() {
        let at = |base: i64| {
            let mut bytes = batch(10).to_vec();
            let header = bytes.first_chunk_mut().expect("a header");
            patch_offset_and_epoch(header, Offset(base), LeaderEpoch(1));
            bytes
        };
        let good = [at(20), at(30)].concat();
        let mut bases = Vec::new();
        let whole = BatchChecks { crcs: true, gaps: false };
        let walked = walk_batches(&good, 25, whole, |base, _| bases.push(base)).expect("no gap");
        let volume = Volume { records: 15, bytes: good.len() as u64 };
        assert_eq!((walked, bases), (BatchSummary { volume, next_offset: 40 }, vec![20, 30]));
        let walk_batches = |bytes: &[u8], from, crcs| {
            super::walk_batches(bytes, from, BatchChecks { crcs, gaps: false }, |_, _| ())
        };
        // The last batch may be truncated.
        let cut = walk_batches(&good[..good.len() - 1], 20, true).expect("no gap");
        assert_eq!((cut.volume.records, cut.next_offset), (10, 30));
        for (gap, from) in [([at(20), at(31)], 20), ([at(20), at(30)], 19)] {
            assert!(walk_batches(&gap.concat(), from, false).is_err());
        }
        // In a compacted log gaps are allowed; only batches whose offsets go backwards are errors.
        let compacted = BatchChecks { crcs: true, gaps: true };
        let walked = super::walk_batches(&[at(20), at(35)].concat(), 10, compacted, |_, _| ());
        assert_eq!(walked.map(|all| (all.volume.records, all.next_offset)).ok(), Some((20, 45)));
        let back = [at(20), at(25)].concat();
        assert!(super::walk_batches(&back, 20, compacted, |_, _| ()).is_err());
        let mut damaged = at(0);
        *damaged.last_mut().expect("bytes") ^= 1;
        assert!(walk_batches(&damaged, 0, true).is_err());
    }
}
