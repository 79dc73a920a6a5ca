//! Pre-encoded record batches, in which only the header changes before each send.

use std::sync::Arc;

use bytes::Bytes;
use tidelog_client::partition_of_key;
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::{BATCH_HEADER_LEN, ProducerEpoch, ProducerId, batch_header::field};

use super::{
    batch_crc::RecordsCrc,
    record_generator::{KeyGenerator, TextGenerator},
};
use crate::{
    args::{KeyDistribution, LoadArgs},
    run::now_ms,
};

/// The minimum average number of keyed batches per partition, so that the batches reflect the key
/// distribution.
const KEYED_BATCHES_MIN: usize = 16;
/// The approximate size limit of all keyed batches. Every partition that a key maps to still gets a
/// batch.
const KEYED_BYTES_MAX: usize = 64 << 20;
/// The maximum number of different batches without keys. If a load repeated one batch, the broker's
/// processor would predict every branch of its decompression.
const VARIANTS_MAX: usize = 1024;
/// The approximate size limit of those batches before compression. It bounds the time to prepare
/// them, and keeps them in the processor's cache.
const VARIANT_BYTES_MAX: usize = 4 << 20;
/// The minimum size of an encoded record without its value.
const RECORD_OVERHEAD_BYTES: usize = 7;

/// Interchangeable pre-encoded batches for one partition.
#[derive(Debug, Clone)]
pub(crate) struct BatchTemplate {
    /// The partition's number in the run's topics.
    pub partition: i32,
    /// The number of records in each batch.
    pub records: u64,
    /// The total size of each batch's keys and values.
    pub bytes: u64,
    /// Batches that differ only in their values. Without keys, all partitions share them. With
    /// keys there is one, and a partition has many templates.
    pub variants: Arc<[EncodedBatch]>,
}

/// A batch whose header is completed before each send.
#[derive(Debug)]
pub(crate) struct EncodedBatch {
    header: [u8; BATCH_HEADER_LEN],
    /// The encoded records.
    pub body: Bytes,
    body_crc: RecordsCrc,
}

/// The batch header fields that an idempotent producer sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IdempotenceFields {
    pub producer_id: ProducerId,
    pub producer_epoch: ProducerEpoch,
    pub base_sequence: i32,
}

/// Builds the batches in the order in which a producer would fill them. Batches without keys go to
/// the partitions round-robin; a key always maps to the same partition, as in Kafka's clients.
pub(crate) fn templates(args: &LoadArgs, partitions: &[i32]) -> Vec<BatchTemplate> {
    let mut text = TextGenerator::new(1);
    if args.key_distribution == KeyDistribution::None {
        let variants = keyless_variants(args, &mut text);
        let records = args.batch_records as u64;
        let bytes = records * args.message_size as u64;
        let template = |&partition| BatchTemplate {
            partition,
            records,
            bytes,
            variants: Arc::clone(&variants),
        };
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
            without_batch.remove(&index);
            templates.push(full.finish(partitions[index]));
        }
    }
    templates
}

/// Builds one batch with one record that has no key.
pub(crate) fn single_record(args: &LoadArgs, partition: i32) -> BatchTemplate {
    let mut batch = OpenBatch::new(args);
    batch.push(None, &TextGenerator::new(1).value(args.message_size));
    batch.finish(partition)
}

fn keyless_variants(args: &LoadArgs, text: &mut TextGenerator) -> Arc<[EncodedBatch]> {
    let batch_bytes = args.batch_records * (args.message_size + RECORD_OVERHEAD_BYTES);
    let variant = |_| {
        let mut batch = OpenBatch::new(args);
        while !batch.is_full(args) {
            batch.push(None, &text.value(args.message_size));
        }
        batch.encode()
    };
    (0..VARIANT_BYTES_MAX.div_ceil(batch_bytes).min(VARIANTS_MAX)).map(variant).collect()
}

/// Returns how many keyed batches are needed to use each key once on average, within the memory
/// limit.
fn keyed_batches(args: &LoadArgs, partitions: usize) -> usize {
    let batch_bytes = args.batch_records * (args.message_size + KeyGenerator::BYTES);
    let wanted = (args.key_range as usize).div_ceil(args.batch_records);
    let wanted = wanted.max(KEYED_BATCHES_MIN * partitions);
    wanted.min(KEYED_BYTES_MAX / batch_bytes.max(1)).max(1)
}

impl EncodedBatch {
    /// Returns the batch's header with these timestamps and producer fields, and the matching CRC.
    pub fn stamp(
        &self,
        now_ms: i64,
        idempotence: Option<IdempotenceFields>,
    ) -> [u8; BATCH_HEADER_LEN] {
        let mut header = self.header;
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
        let crc = self.body_crc.with_header(&header);
        header[field::CRC..][..4].copy_from_slice(&crc.to_be_bytes());
        header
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

    fn finish(self, partition: i32) -> BatchTemplate {
        let (records, bytes) = (self.records as u64, self.bytes as u64);
        BatchTemplate { partition, records, bytes, variants: Arc::new([self.encode()]) }
    }

    fn encode(self) -> EncodedBatch {
        let batch = self.batch.build();
        EncodedBatch {
            header: *batch.first_chunk().expect("a batch must have a complete header"),
            body: batch.slice(BATCH_HEADER_LEN..),
            body_crc: RecordsCrc::new(&batch[BATCH_HEADER_LEN..]),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeSet;

    use clap::{Parser, ValueEnum};
    use kafka_protocol::records::RecordBatchDecoder;
    use tidelog_protocol::batch::compression::decompress;

    use super::*;
    use crate::args::CompressionArg;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        load: LoadArgs,
    }

    pub(crate) fn load(flags: &str) -> LoadArgs {
        Cli::parse_from(["bench"].into_iter().chain(flags.split_whitespace())).load
    }

    fn templates_of(flags: &str, partitions: &[i32]) -> Vec<BatchTemplate> {
        templates(&load(flags), partitions)
    }

    pub(crate) fn template(partition: i32, records: u64) -> BatchTemplate {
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
            let variant = template.variants.last().expect("a template has a batch");
            let header = variant.stamp(1_700_000_000_000, Some(signature));
            let mut batch = Bytes::from([&header[..], &variant.body].concat());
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
        assert!(Arc::ptr_eq(&templates[0].variants, &templates[2].variants));
    }

    #[test]
    fn keyless_batches_differ_and_larger_ones_are_fewer() {
        for (flags, expected) in [
            ("--batch-records 5 --compression lz4", 1024),
            ("--batch-records 100", 392),
            ("--batch-records 1 --message-size 5000000", 1),
        ] {
            let variants = templates_of(flags, &[0]).remove(0).variants;
            let bodies: BTreeSet<&[u8]> = variants.iter().map(|batch| &batch.body[..]).collect();
            assert_eq!((variants.len(), bodies.len()), (expected, expected), "{flags}");
        }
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
