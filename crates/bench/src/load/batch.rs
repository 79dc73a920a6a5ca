//! Produce requests made beforehand, of which only a few bytes change when they are sent.

use anyhow::{Context, Result};
use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::TopicName;
use tidelog_client::{encode_request, partition_of_key};
use tidelog_protocol::{batch_builder::BatchBuilder, record_batch::crc};
use tidelog_types::{BATCH_HEADER_LEN, ProducerEpoch, ProducerId, batch_header::field};

use super::{
    codec::CORRELATION_ID_START,
    content::{Keys, Text},
};
use crate::{
    args::{KeyDistribution, LoadArgs},
    requests::{self, PRODUCE_VERSION},
    run::now_ms,
};

/// Batches with keys that are made at least for each partition, on average, so that partitions get
/// their shares.
const KEYED_BATCHES_MIN: usize = 16;
/// Bytes of all batches with keys, about; but each partition that a key goes to gets a batch.
const KEYED_BYTES_MAX: usize = 64 << 20;

/// A request with one batch for one partition.
#[derive(Debug, Clone)]
pub(crate) struct Template {
    pub partition: i32,
    /// Records of the batch.
    pub records: u64,
    /// Bytes of their keys and values.
    pub bytes: u64,
    /// The frame up to the batch's records, its header included.
    head: Bytes,
    /// What follows.
    body: Bytes,
}

/// How an idempotent producer signs a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Signature {
    pub producer_id: ProducerId,
    pub producer_epoch: ProducerEpoch,
    pub base_sequence: i32,
}

/// Requests in the order in which a producer has them ready. Without keys they go to the partitions
/// in turn; a key always goes to the same one, as Kafka's clients see to it.
pub(crate) fn templates(
    args: &LoadArgs,
    topic: &TopicName,
    partitions: &[i32],
) -> Result<Vec<Template>> {
    let mut text = Text::new(1);
    if args.key_distribution == KeyDistribution::None {
        let mut batch = Filling::new(args);
        while !batch.is_full(args) {
            batch.push(None, &text.value(args.message_size));
        }
        let (batch, bytes) = batch.finish();
        let template =
            |partition: &i32| Template::new(args, topic, *partition, batch.clone(), bytes);
        return partitions.iter().map(template).collect();
    }
    let mut keys = Keys::new(args, 2);
    let mut filling: Vec<Filling> = partitions.iter().map(|_| Filling::new(args)).collect();
    let mut templates = Vec::new();
    let wanted = keyed_batches(args, partitions.len());
    let mut idle = Keys::partitions(args.key_range, partitions.len());
    while templates.len() < wanted || !idle.is_empty() {
        let key = keys.next();
        let place = partition_of_key(&key, partitions.len());
        if templates.len() >= wanted && !idle.contains(&place) {
            continue;
        }
        filling[place].push(Some(&key), &text.value(args.message_size));
        if filling[place].is_full(args) {
            let full = std::mem::replace(&mut filling[place], Filling::new(args));
            let (batch, bytes) = full.finish();
            idle.remove(&place);
            templates.push(Template::new(args, topic, partitions[place], batch, bytes)?);
        }
    }
    Ok(templates)
}

/// As many as draw each key once on average, if memory allows.
fn keyed_batches(args: &LoadArgs, partitions: usize) -> usize {
    let batch_bytes = args.batch_records * (args.message_size + Keys::BYTES);
    let wanted = (args.key_range as usize).div_ceil(args.batch_records);
    let wanted = wanted.max(KEYED_BATCHES_MIN * partitions);
    wanted.min(KEYED_BYTES_MAX / batch_bytes.max(1)).max(1)
}

impl Template {
    fn new(
        args: &LoadArgs,
        topic: &TopicName,
        partition: i32,
        batch: Bytes,
        bytes: u64,
    ) -> Result<Template> {
        // Without keys all partitions' templates share these.
        let body = batch.slice(BATCH_HEADER_LEN..);
        let request =
            requests::produce(topic.clone(), partition, batch, args.acks.wire(), args.timeout_ms);
        let frame = encode_request(&request, PRODUCE_VERSION, 0, "tidelog-bench")?;
        let head = frame.len().checked_sub(body.len()).context("records end the frame")?;
        Ok(Template {
            partition,
            records: args.batch_records as u64,
            bytes,
            head: Bytes::copy_from_slice(&frame[..head]),
            body,
        })
    }

    /// The request in two pieces, as of now.
    pub fn stamp(
        &self,
        correlation_id: i32,
        now_ms: i64,
        signature: Option<Signature>,
    ) -> [Bytes; 2] {
        let mut head = BytesMut::from(&self.head[..]);
        head[CORRELATION_ID_START..][..4].copy_from_slice(&correlation_id.to_be_bytes());
        let header: &mut [u8; BATCH_HEADER_LEN] =
            head.last_chunk_mut().expect("the head ends with the batch's header");
        let mut put = |place: usize, bytes: &[u8]| {
            header[place..][..bytes.len()].copy_from_slice(bytes);
        };
        put(field::BASE_TIMESTAMP, &now_ms.to_be_bytes());
        put(field::MAX_TIMESTAMP, &now_ms.to_be_bytes());
        if let Some(signature) = signature {
            put(field::PRODUCER_ID, &signature.producer_id.0.to_be_bytes());
            put(field::PRODUCER_EPOCH, &signature.producer_epoch.0.to_be_bytes());
            put(field::BASE_SEQUENCE, &signature.base_sequence.to_be_bytes());
        }
        let crc = crc(header, &self.body);
        header[field::CRC..][..4].copy_from_slice(&crc.to_be_bytes());
        [head.freeze(), self.body.clone()]
    }
}

/// A batch that is being filled.
struct Filling {
    batch: BatchBuilder,
    created_ms: i64,
    records: usize,
    bytes: usize,
}

impl Filling {
    fn new(args: &LoadArgs) -> Filling {
        let created_ms = now_ms();
        let batch = BatchBuilder::new(created_ms).compressed(args.compression.codec());
        Filling { batch, created_ms, records: 0, bytes: 0 }
    }

    fn push(&mut self, key: Option<&[u8]>, value: &[u8]) {
        self.batch.push(self.created_ms, key, Some(value));
        self.records += 1;
        self.bytes += key.map_or(0, <[u8]>::len) + value.len();
    }

    fn is_full(&self, args: &LoadArgs) -> bool {
        self.records == args.batch_records
    }

    /// The batch, and the bytes of its keys and values.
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

    fn templates_of(flags: &str, partitions: &[i32]) -> Vec<Template> {
        let flags = ["bench"].into_iter().chain(flags.split_whitespace());
        let topic = StrBytes::from_static_str("t").into();
        templates(&Cli::parse_from(flags).load, &topic, partitions).expect("lawful parameters")
    }

    pub(crate) fn template(partition: i32, records: u64) -> Template {
        let flags = format!("--batch-records {records} --message-size 1");
        templates_of(&flags, &[partition]).remove(0)
    }

    #[test]
    fn a_stamped_batch_is_what_other_decoders_expect() {
        let signature = Signature {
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
    fn without_keys_the_partitions_take_turns_and_share_their_records() {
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
    fn no_partition_that_a_key_goes_to_is_idle() {
        let partitions: Vec<i32> = (0..200).collect();
        // Some keys are drawn so seldom that the others' batches are ready long before theirs, and
        // a few keys cannot go everywhere.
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
