//! Sends the batches of a faulty producer. The same table runs against Apache Kafka.

use std::io::Write as _;

use bytes::Bytes;
use kafka_protocol::ResponseError::{self, InvalidRecord, InvalidTimestamp, UnknownServerError};
use lz4_flex::frame::{FrameEncoder, FrameInfo};
use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    apache_kafka::ApacheKafka,
    batch::{self, Batch, HEADER_BYTES},
    external_programs::wait_until,
    node::{NODE_TIMEOUT, Node, Options},
    wire::{Wire, produce_request},
};

const CODECS: [&str; 5] = ["uncompressed", "gzip", "snappy", "lz4", "zstd"];
const DAY_MS: i64 = 86_400_000;
/// A record with a null key and the value `v`: its length, attributes, timestamp delta, offset
/// delta, key, value and header count.
const RECORD: [u8; 8] = [14, 0, 0, 0, 1, 2, b'v', 0];

/// A batch, the error that it gets, and the records that the response names.
type Case = (&'static str, Vec<u8>, Option<ResponseError>, &'static [i32]);

#[test]
fn faulty_batches_are_rejected_or_corrected() {
    let node = Node::start(Options::default());
    send_faulty_batches(&mut node.wire(), None);
}

#[test]
#[ignore = "needs Apache Kafka"]
fn faulty_batches_are_rejected_or_corrected_on_apache_kafka() {
    let kafka = ApacheKafka::start("", &[]);
    let mut wire = Wire::connect(kafka.port()).expect("a connection");
    send_faulty_batches(&mut wire, Some(InvalidRecord));
}

#[test]
fn the_validation_of_compressed_batches_can_be_turned_off_while_the_node_runs() {
    let node = Node::start(Options::default());
    let mut wire = node.wire();
    assert_eq!(wire.create_topic("t", &[]).expect("a response"), 0);
    let malformed = with_records(2, &RECORD);
    let mut codes = || [0, 4].map(|codec| send(&mut wire, "t", compressed(&malformed, codec)).0);
    let configure = |value| {
        let key = "producer.compressed.validation.enable";
        assert_eq!(alter(&mut node.wire(), ConfigResource::EveryNode, key, value), 0);
    };
    let rejected = InvalidRecord.code();
    assert_eq!(codes(), [rejected, rejected]);
    configure(Some("false"));
    assert_eq!(codes(), [rejected, 0]);
    configure(None);
    assert_eq!(codes(), [rejected, rejected]);
}

/// `negative_length` is the error for a compressed record with such a length. Kafka 4.4 rejects
/// that record, and Tidelog corrects it like any other wrong length.
fn send_faulty_batches(wire: &mut Wire, negative_length: Option<ResponseError>) {
    let mut wrong = Vec::new();
    let mut expect = |wire: &mut Wire, topic: &str, (name, batch, error, named): Case| {
        let response = send(wire, topic, batch);
        if response != (error.map_or(0, |error| error.code()), named.to_vec()) {
            wrong.push(format!("{topic}, {name}: {response:?}"));
        }
    };
    for (codec, topic) in (0..).zip(CODECS) {
        create_topic(wire, topic, &[("message.timestamp.before.max.ms", "3600000")]);
        let cases = malformed_records().into_iter().chain(odd_records(codec, negative_length));
        for (name, batch, error, named) in cases {
            expect(wire, topic, (name, compressed(&batch, codec), error, named));
        }
        for case in damaged_compression(codec) {
            expect(wire, topic, case);
        }
        let compacted = format!("{topic}-compacted");
        create_topic(wire, &compacted, &[("cleanup.policy", "compact")]);
        for (name, batch, error, named) in keyless_records() {
            expect(wire, &compacted, (name, compressed(&batch, codec), error, named));
        }
        assert_max_timestamp_is_corrected(wire, topic, codec);
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn malformed_records() -> Vec<Case> {
    let cases: [(&str, i32, &[u8]); 11] = [
        ("fewer records than counted", 2, &RECORD),
        ("more records than counted", 1, &[RECORD, RECORD].concat()),
        ("a byte after the last record", 1, &[&RECORD[..], &[0]].concat()),
        ("a truncated record", 1, &RECORD[..6]),
        ("a record longer than its fields", 1, &[16, 0, 0, 0, 1, 2, b'v', 0, 0]),
        ("a key beyond the record", 1, &[14, 0, 0, 0, 40, 2, b'v', 0]),
        ("a value beyond the record", 1, &[14, 0, 0, 0, 1, 40, b'v', 0]),
        ("a missing header", 1, &[14, 0, 0, 0, 1, 2, b'v', 2]),
        ("a negative header count", 1, &[14, 0, 0, 0, 1, 2, b'v', 1]),
        ("a header without a name", 1, &[18, 0, 0, 0, 1, 2, b'v', 2, 1, 1]),
        ("an endless varint", 1, &[22, 0, 0, 255, 255, 255, 255, 255, 1, 1, 1, 0]),
    ];
    let case = |(name, count, records)| -> Case {
        (name, with_records(count, records), Some(InvalidRecord), &[])
    };
    cases.map(case).into()
}

fn odd_records(codec: u8, negative_length: Option<ResponseError>) -> Vec<Case> {
    let length = |first| with_records(1, &[&[first], &RECORD[1..]].concat());
    let (wrong_length, wrong_deltas) = match codec {
        0 => (Some(InvalidRecord), None),
        _ => (None, Some(UnknownServerError)),
    };
    let three = Batch::new(vec![b"v".to_vec(); 3]);
    let now = three.timestamp_ms;
    let hidden = |odd| with_max_timestamp(three.encode_with(&[now, odd, now]).to_vec(), now);
    let excess_bits = [22, 0, 0, 128, 128, 128, 128, 112, 1, 2, b'v', 0];
    let not_utf8 = [20, 0, 0, 0, 1, 2, b'v', 2, 2, 255, 1];
    vec![
        ("a valid record", with_records(1, &RECORD), None, &[]),
        ("a record shorter than its fields", length(12), wrong_length, &[]),
        ("a negative record length", length(13), wrong_length.or(negative_length), &[]),
        ("equal offset deltas", with_records(2, &[RECORD, RECORD].concat()), wrong_deltas, &[]),
        ("a key of length -3", with_records(1, &[14, 0, 0, 0, 5, 2, b'v', 0]), None, &[]),
        ("a varint with 35 bits", with_records(1, &excess_bits), None, &[]),
        ("record attributes", with_records(1, &[14, 7, 0, 0, 1, 2, b'v', 0]), None, &[]),
        ("a header name that isn't UTF-8", with_records(1, &not_utf8), None, &[]),
        ("a record without a timestamp", hidden(-1), None, &[]),
        ("a late record that the header hides", hidden(now + DAY_MS), Some(InvalidTimestamp), &[1]),
        ("an old record between others", hidden(now - DAY_MS), Some(InvalidTimestamp), &[1]),
    ]
}

fn keyless_records() -> Vec<Case> {
    let batch = Batch { keys: vec![b"k".to_vec()], ..Batch::new(vec![b"v".to_vec(); 3]) };
    let (now, late) = (batch.timestamp_ms, batch.timestamp_ms + DAY_MS);
    let at = |timestamps: [i64; 3]| batch.encode_with(&timestamps).to_vec();
    vec![
        ("records without a key", at([now, now, now]), Some(InvalidRecord), &[1, 2]),
        ("a late record without a key", at([now, late, now]), Some(InvalidRecord), &[1, 2]),
        ("a late record with a key", at([late, now, now]), Some(InvalidTimestamp), &[0, 1, 2]),
    ]
}

fn damaged_compression(codec: u8) -> Vec<Case> {
    let values = (0..200).map(|number: u32| number.to_string().into_bytes()).collect();
    let plain = Batch::new(values).encode();
    let whole = compressed(&plain, codec);
    let truncated = sealed(whole[..HEADER_BYTES + (whole.len() - HEADER_BYTES) / 2].to_vec());
    let padded = sealed([&whole[..], &[0; 16]].concat());
    let (after_truncation, after_padding) = match CODECS[usize::from(codec)] {
        "uncompressed" => (InvalidRecord, Some(InvalidRecord)),
        "gzip" | "lz4" => (UnknownServerError, None),
        _ => (UnknownServerError, Some(UnknownServerError)),
    };
    let mut cases: Vec<Case> = vec![
        ("half of the data", truncated, Some(after_truncation), &[]),
        ("zeros after the data", padded, after_padding, &[]),
    ];
    let (header, records) = (&whole[..HEADER_BYTES], &plain[HEADER_BYTES..]);
    if CODECS[usize::from(codec)] == "lz4" {
        let unended = sealed(whole[..whole.len() - 4].to_vec());
        cases.push(("no end mark", unended, Some(UnknownServerError), &[]));
        let with_checksum = FrameInfo::new().content_checksum(true);
        let mut encoder = FrameEncoder::with_frame_info(with_checksum, header.to_vec());
        encoder.write_all(records).expect("memory");
        let mut batch = encoder.finish().expect("memory");
        *batch.last_mut().expect("a checksum") ^= 1;
        cases.push(("a wrong content checksum", sealed(batch), None, &[]));
    }
    if CODECS[usize::from(codec)] == "snappy" {
        let streams = [xerial_stream(&records[..100]), xerial_stream(&records[100..])].concat();
        cases.push(("two streams", sealed([header, &streams].concat()), None, &[]));
    }
    cases
}

/// Compresses `bytes` with the framing of snappy-java.
fn xerial_stream(bytes: &[u8]) -> Vec<u8> {
    let block = snap::raw::Encoder::new().compress_vec(bytes).expect("memory");
    let length = u32::try_from(block.len()).expect("a small block").to_be_bytes();
    [&b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01"[..], &length, &block].concat()
}

fn assert_max_timestamp_is_corrected(wire: &mut Wire, topic: &str, codec: u8) {
    let batch = Batch::new(vec![b"v".to_vec(); 3]);
    let now = batch.timestamp_ms;
    let sent = with_max_timestamp(batch.encode_with(&[now, now + 9, now + 1]).to_vec(), now + 1);
    let (code, offset) = wire.produce(topic, compressed(&sent, codec).into()).expect("a response");
    assert_eq!(code, 0, "{topic}");
    let stored = wire.fetch(topic, offset, 1 << 20).expect("a response").records;
    assert_eq!(stored[35..43], (now + 9).to_be_bytes(), "{topic}");
}

/// Creates a topic, and waits until it has a leader.
fn create_topic(wire: &mut Wire, topic: &str, settings: &[(&str, &str)]) {
    assert_eq!(wire.create_topic(topic, settings).expect("a response"), 0);
    wait_until("the topic has a leader", NODE_TIMEOUT, || {
        wire.list_offset(topic, -1).expect("a response").0 == 0
    });
}

/// Returns the response's error code, and the indexes of the records that it names.
fn send(wire: &mut Wire, topic: &str, batch: Vec<u8>) -> (i16, Vec<i32>) {
    let request = produce_request(topic, Bytes::from(batch), -1);
    let response = wire.call(&request, 9).expect("a response");
    let partition = &response.responses[0].partition_responses[0];
    (partition.error_code, partition.record_errors.iter().map(|it| it.batch_index).collect())
}

fn with_records(count: i32, records: &[u8]) -> Vec<u8> {
    let valid = Batch::new(vec![Vec::new(); count as usize]).encode();
    sealed([&valid[..HEADER_BYTES], records].concat())
}

fn with_max_timestamp(mut batch: Vec<u8>, timestamp_ms: i64) -> Vec<u8> {
    batch[35..43].copy_from_slice(&timestamp_ms.to_be_bytes());
    sealed(batch)
}

fn compressed(batch: &[u8], codec: u8) -> Vec<u8> {
    let (header, records) = batch.split_at(HEADER_BYTES);
    let packed = match CODECS[usize::from(codec)] {
        "gzip" => {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), Default::default());
            encoder.write_all(records).expect("memory");
            encoder.finish().expect("memory")
        }
        "snappy" => snap::raw::Encoder::new().compress_vec(records).expect("memory"),
        "lz4" => {
            let mut encoder = FrameEncoder::new(Vec::new());
            encoder.write_all(records).expect("memory");
            encoder.finish().expect("memory")
        }
        "zstd" => zstd::bulk::compress(records, 3).expect("memory"),
        _ => records.to_vec(),
    };
    let mut batch = [header, &packed].concat();
    batch[22] = codec;
    sealed(batch)
}

/// Corrects a batch's length and checksum.
fn sealed(mut batch: Vec<u8>) -> Vec<u8> {
    let length = i32::try_from(batch.len() - 12).expect("a small batch");
    batch[8..12].copy_from_slice(&length.to_be_bytes());
    batch::update_crc(&mut batch);
    batch
}
