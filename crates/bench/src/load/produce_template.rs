//! Pre-encoded Produce requests, in which only a few bytes are patched before each send.

use anyhow::{Context, Result};
use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::TopicName;
use tidelog_client::{encode_request, partition_of_key};
use tidelog_protocol::{batch_builder::BatchBuilder, batch_validation::crc};
use tidelog_types::{BATCH_HEADER_LEN, ProducerEpoch, ProducerId, batch_header::field};

use super::{
    record_generator::{KeyGenerator, TextGenerator},
    response_parser::CORRELATION_ID_START,
};
use crate::{
    args::{KeyDistribution, LoadArgs},
    request_builders::{self, PRODUCE_VERSION},
    run::now_ms,
};

/// The minimum average number of keyed batches per partition, so that the batches reflect the key
/// distribution.
const KEYED_BATCHES_MIN: usize = 16;
/// The approximate size limit of all keyed batches. Every partition that a key maps to still gets a
/// batch.
const KEYED_BYTES_MAX: usize = 64 << 20;

/// A pre-encoded Produce request with one batch for one partition.
#[derive(Debug, Clone)]
pub(crate) struct ProduceTemplate {
    pub partition: i32,
    /// The number of records in the batch.
    pub records: u64,
    /// The total size of the records' keys and values.
    pub bytes: u64,
    /// The request frame up to and including the batch header.
    head: Bytes,
    /// The batch's encoded records, which end the frame.
    body: Bytes,
}

/// The batch header fields that an idempotent producer sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IdempotenceFields {
    pub producer_id: ProducerId,
    pub producer_epoch: ProducerEpoch,
    pub base_sequence: i32,
}

/// Builds the request templates in the order in which a producer would fill their batches. Batches
/// without keys go to the partitions round-robin; a key always maps to the same partition, as in
/// Kafka's clients.
pub(crate) fn templates(
    args: &LoadArgs,
    topic: &TopicName,
    partitions: &[i32],
) -> Result<Vec<ProduceTemplate>> {
    let mut text = TextGenerator::new(1);
    if args.key_distribution == KeyDistribution::None {
        let mut batch = OpenBatch::new(args);
        while !batch.is_full(args) {
            batch.push(None, &text.value(args.message_size));
        }
        let (batch, bytes) = batch.finish();
        let template =
            |partition: &i32| ProduceTemplate::new(args, topic, *partition, batch.clone(), bytes);
        return partitions.iter().map(template).collect();
    }
    let mut keys = KeyGenerator::new(args, 2);
    let mut filling: Vec<OpenBatch> = partitions.iter().map(|_| OpenBatch::new(args)).collect();
    let mut templates = Vec::new();
    let wanted = keyed_batches(args, partitions.len());
    let mut without_batch = KeyGenerator::partitions(args.key_range, partitions.len());
    while templates.len() < wanted || !without_batch.is_empty() {
        let key = keys.next();
        let index = partition_of_key(&key, partitions.len());
        if templates.len() >= wanted && !without_batch.contains(&index) {
            continue;
        }
        filling[index].push(Some(&key), &text.value(args.message_size));
        if filling[index].is_full(args) {
            let full = std::mem::replace(&mut filling[index], OpenBatch::new(args));
            let (batch, bytes) = full.finish();
            without_batch.remove(&index);
            templates.push(ProduceTemplate::new(args, topic, partitions[index], batch, bytes)?);
        }
    }
    Ok(templates)
}

/// Returns how many keyed batches are needed to use each key once on average, within the memory
/// limit.
fn keyed_batches(args: &LoadArgs, partitions: usize) -> usize {
    let batch_bytes = args.batch_records * (args.message_size + KeyGenerator::BYTES);
    let wanted = (args.key_range as usize).div_ceil(args.batch_records);
    let wanted = wanted.max(KEYED_BATCHES_MIN * partitions);
    wanted.min(KEYED_BYTES_MAX / batch_bytes.max(1)).max(1)
}

impl ProduceTemplate {
    fn new(
        args: &LoadArgs,
        topic: &TopicName,
        partition: i32,
        batch: Bytes,
        bytes: u64,
    ) -> Result<ProduceTemplate> {
        // Without keys, the templates of all partitions share these bytes.
        let body = batch.slice(BATCH_HEADER_LEN..);
        let request = request_builders::produce(
            topic.clone(),
            partition,
            batch,
            args.acks.wire(),
            args.timeout_ms,
        );
        let frame = encode_request(&request, PRODUCE_VERSION, 0, "tidelog-bench")?;
        let head = frame.len().checked_sub(body.len()).context("records end the frame")?;
        Ok(ProduceTemplate {
            partition,
            records: args.batch_records as u64,
            bytes,
            head: Bytes::copy_from_slice(&frame[..head]),
            body,
        })
    }

    /// Patches in the correlation id, timestamps, producer fields and CRC, and returns the request
    /// frame in two pieces.
    pub fn stamp(
        &self,
        correlation_id: i32,
        now_ms: i64,
        idempotence: Option<IdempotenceFields>,
    ) -> [Bytes; 2] {
        let mut head = BytesMut::from(&self.head[..]);
        head[CORRELATION_ID_START..][..4].copy_from_slice(&correlation_id.to_be_bytes());
        let header: &mut [u8; BATCH_HEADER_LEN] =
            head.last_chunk_mut().expect("the head ends with the batch's header");
        let mut put = |position: usize, bytes: &[u8]| {
            header[position..][..bytes.len()].copy_from_slice(bytes);
        };
        put(field::BASE_TIMESTAMP, &now_ms.to_be_bytes());
        put(field::MAX_TIMESTAMP, &now_ms.to_be_bytes());
        if let Some(idempotence) = idempotence {
            put(field::PRODUCER_ID, &idempotence.producer_id.0.to_be_bytes());
            put(field::PRODUCER_EPOCH, &idempotence.producer_epoch.0.to_be_bytes());
            put(field::BASE_SEQUENCE, &idempotence.base_sequence.to_be_bytes());
        }
        let crc = crc(header, &self.body);
        header[field::CRC..][..4].copy_from_slice(&crc.to_be_bytes());
        [head.freeze(), self.body.clone()]
    }
}

/// A batch that is being filled.
struct OpenBatch {
    batch: BatchBuilder,
    created_ms: i64,
    records: usize,
    bytes: usize,
}

impl OpenBatch {
    fn new(args: &LoadArgs) -> OpenBatch {
        let created_ms = now_ms();
        let batch = BatchBuilder::new(created_ms).compressed(args.compression.codec());
        OpenBatch { batch, created_ms, records: 0, bytes: 0 }
    }

    fn push(&mut self, key: Option<&[u8]>, value: &[u8]) {
        self.batch.push(self.created_ms, key, Some(value));
        self.records += 1;
        self.bytes += key.map_or(0, <[u8]>::len) + value.len();
    }

    fn is_full(&self, args: &LoadArgs) -> bool {
        self.records == args.batch_records
    }

    /// Returns the encoded batch and the total size of its keys and values.
    fn finish(self) -> (Bytes, u64) {
        (self.batch.build(), self.bytes as u64)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeSet;

    use clap::{Parser, ValueEnum};
    use kafka_protocol::{protocol::StrBytes, records::RecordBatchDecoder};
    use tidelog_protocol::compression::decompress;

    use super::*;
    use crate::args::CompressionArg;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        load: LoadArgs,
    }

    fn templates_of(flags: &str, partitions: &[i32]) -> Vec<ProduceTemplate> {
        let flags = ["bench"].into_iter().chain(flags.split_whitespace());
        let topic = StrBytes::from_static_str("t").into();
        templates(&Cli::parse_from(flags).load, &topic, partitions).expect("lawful parameters")
    }

    pub(crate) fn template(partition: i32, records: u64) -> ProduceTemplate {
        let flags = format!("--batch-records {records} --message-size 1");
        templates_of(&flags, &[partition]).remove(0)
    }

    #[test]
    fn a_stamped_batch_decodes_with_an_independent_decoder() {
        let signature = IdempotenceFields {
            producer_id: ProducerId(9),
            producer_epoch: ProducerEpoch(2),
            base_sequence: 40,
        };
        for codec in CompressionArg::value_variants() {
            let compression = codec.to_possible_value().expect("none is hidden");
            let compression = compression.get_name();
            let flags = format!("--message-size 70 --batch-records 3 --compression {compression}");
            let template = templates_of(&flags, &[5]).remove(0);
            assert_eq!((template.partition, template.records, template.bytes), (5, 3, 210));
            let frame = template.stamp(77, 1_700_000_000_000, Some(signature)).concat();
            assert_eq!(frame[CORRELATION_ID_START..][..4], 77_i32.to_be_bytes());
            assert_eq!(frame[..4], (frame.len() as u32 - 4).to_be_bytes());
            let batch_start = frame.len() - template.body.len() - BATCH_HEADER_LEN;
            let mut batch = Bytes::from(frame).split_off(batch_start);
            let open = |bytes: &mut Bytes, _| Ok(decompress(codec.codec(), bytes, 1 << 20)?);
            let decoded =
                RecordBatchDecoder::decode_with_custom_compression(&mut batch, Some(open));
            let records = decoded.expect("a good batch").records;
            let facts: Vec<_> = records
                .iter()
                .map(|r| (r.offset, r.timestamp, r.sequence, r.value.as_ref().map(Bytes::len)))
                .collect();
            let expected = |offset| (offset, 1_700_000_000_000, 40 + offset as i32, Some(70));
            assert_eq!(facts, (0..3).map(expected).collect::<Vec<_>>(), "{compression}");
            assert_eq!((records[0].producer_id, records[0].producer_epoch), (9, 2));
        }
    }

    #[test]
    fn keyless_templates_go_round_robin_and_share_their_records() {
        let templates = templates_of("", &[0, 1, 2]);
        let partitions: Vec<i32> = templates.iter().map(|template| template.partition).collect();
        assert_eq!(partitions, [0, 1, 2]);
        assert_eq!(templates[0].body.as_ptr(), templates[2].body.as_ptr());
    }

    #[test]
    fn frequent_keys_make_busy_partitions() {
        let busiest = |distribution: &str| {
            let flags = format!("--key-distribution {distribution} --batch-records 10");
            let templates = templates_of(&flags, &[0, 1, 2, 3]);
            let of = |partition| templates.iter().filter(|t| t.partition == partition).count();
            let shares: Vec<usize> = (0..4).map(of).collect();
            assert!(!shares.contains(&0));
            *shares.iter().max().expect("four") as f64 / templates.len() as f64
        };
        assert!(busiest("uniform") < 0.3, "{}", busiest("uniform"));
        assert!(busiest("zipf") > 0.3, "{}", busiest("zipf"));
    }

    #[test]
    fn every_partition_that_a_key_maps_to_gets_a_batch() {
        let partitions: Vec<i32> = (0..200).collect();
        // Rare keys fill their partitions' batches long after the other batches are ready, and a
        // small key range cannot reach every partition.
        for (flags, expected) in [
            ("--key-distribution uniform", 200),
            ("--key-distribution zipf --key-range 1000 --batch-records 10", 198),
            ("--key-distribution zipf --key-range 3", 3),
        ] {
            let templates = templates_of(flags, &partitions);
            let reached: BTreeSet<i32> = templates.iter().map(|t| t.partition).collect();
            assert_eq!(reached.len(), expected, "{flags}");
        }
    }
}
