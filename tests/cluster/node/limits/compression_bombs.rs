//! Tests the broker's memory use on decompression bombs and on timestamp lookups that must
//! decompress them.

use std::{io::Write, thread};

use bytes::{Bytes, BytesMut};
use tidelog_tests::{
    batch::{self, Batch},
    external_programs::PROGRAM_TIMEOUT,
    node::{Node, Options},
    wire::{Wire, produce_request},
};

const MIB: u64 = 1024 * 1024;
const UNPACKED_BYTES: u64 = 256 * MIB;
/// The number of concurrent lookups. Decompressing two batches at once would already exceed the
/// memory limit.
const LOOKUPS_AT_ONCE: usize = 4;
const MESSAGE_TOO_LARGE: i16 = 10;
const INVALID_RECORD: i16 = 87;
const START_MS: i64 = 1_700_000_000_000;
/// Otherwise the node would warn that records of that time arrive expired.
const KEEP_OLD: (&str, &str) = ("retention.ms", "-1");

#[test]
fn a_small_batch_that_unpacks_to_256_mib_costs_little_memory() {
    // The first code is that of the valid batch, the second that of one with a wrong record count.
    for (name, attributes, packed, codes) in [
        ("gzip", 1, gzip(), [0, INVALID_RECORD]),
        ("snappy", 2, snappy(), [MESSAGE_TOO_LARGE; 2]),
        ("lz4", 3, lz4(), [0, INVALID_RECORD]),
        ("zstd", 4, zstd(), [0, INVALID_RECORD]),
    ] {
        let node = Node::start(Options::default());
        let mut wire = node.wire();
        let settings = [("max.message.bytes", "2000000"), KEEP_OLD];
        assert_eq!(wire.create_topic("bomb", &settings).expect("a response"), 0);
        let idle = node.resident_bytes();
        let batches = [2, 3].map(|count| with_records(attributes, count, &packed));
        assert_eq!(batches.map(|it| wire.produce("bomb", it).expect(name).0), codes, "{name}");
        let lookups: Vec<_> = (0..LOOKUPS_AT_ONCE)
            .map(|_| {
                let mut wire = wire_with_long_timeout(&node);
                // This timestamp lies between the batch's first and last, so the broker must read
                // the records.
                thread::spawn(move || wire.list_offset("bomb", START_MS + 500))
            })
            .collect();
        for lookup in lookups {
            lookup.join().expect("no panic").expect(name);
        }
        let peak = node.peak_resident_bytes();
        eprintln!("{name}: idle {} MiB, peak {} MiB", idle / MIB, peak / MIB);
        // The broker decompresses a batch only up to a limit, and only one at a time.
        assert!(peak < idle + 96 * MIB, "{name}: peak {} MiB", peak / MIB);
        wire.api_versions().expect("it serves on");
    }
}

#[test]
fn a_small_node_stores_requests_of_many_connections_that_expand_beyond_its_memory() {
    const CONNECTIONS: usize = 8;
    const BATCHES: usize = 80;
    let node = Node::start(Options::default().set("node.memory.bytes", &(256 * MIB).to_string()));
    for codec in ["uncompressed", "producer"] {
        let created = node.wire().create_topic(codec, &[("compression.type", codec), KEEP_OLD]);
        assert_eq!(created.expect("a response"), 0);
    }
    let plain = Batch::new(vec![vec![0; 900_000]]).encode();
    let packed = zstd::stream::encode_all(&plain[batch::HEADER_BYTES..], 3).expect("memory");
    let mut expanding = produce_request("uncompressed", with_records(4, 1, &packed), 1);
    let batches = &mut expanding.topic_data[0].partition_data;
    batches.resize(BATCHES, batches[0].clone());
    let bomb = produce_request("producer", with_records(4, 2, &zstd()), 1);
    let requests = [expanding.with_timeout_ms(i32::MAX), bomb.with_timeout_ms(i32::MAX)];
    thread::scope(|scope| {
        for request in requests.iter().cycle().take(2 * CONNECTIONS) {
            let mut wire = wire_with_long_timeout(&node);
            scope.spawn(move || {
                let response = wire.call(request, 9).expect("a response");
                let results = &response.responses[0].partition_responses;
                assert!(results.iter().all(|result| result.error_code == 0), "{results:?}");
            });
        }
    });
    let end = node.wire().list_offset("uncompressed", -1).expect("a response");
    assert_eq!(end, (0, (CONNECTIONS * BATCHES) as i64));
    let peak = node.peak_resident_bytes();
    assert!(peak < 256 * MIB, "peak {} MiB", peak / MIB);
}

#[test]
fn a_small_node_keeps_no_memory_of_large_batches() {
    let node = Node::start(Options::default().set("node.memory.bytes", &(256 * MIB).to_string()));
    let mut wire = node.wire();
    let settings = [("compression.type", "lz4"), ("max.message.bytes", "2000000"), KEEP_OLD];
    assert_eq!(wire.create_topic("large", &settings).expect("a response"), 0);
    let plain = Batch::new(vec![vec![0; 30_000_000]]).encode();
    let packed = snap::raw::Encoder::new().compress_vec(&plain[batch::HEADER_BYTES..]);
    let large = with_records(2, 1, &packed.expect("memory"));
    let resident = [0, 1, 2].map(|offset| {
        assert_eq!(wire.produce("large", large.clone()).expect("a response"), (0, offset));
        node.resident_bytes() / MIB
    });
    // By default, glibc releases the first block of a size, and keeps the later ones.
    assert!(resident[2] < resident[0] + 20, "{resident:?} MiB");
}

/// The node decompresses one large batch at a time, so a response may wait for all the others.
fn wire_with_long_timeout(node: &Node) -> Wire {
    let mut wire = node.wire();
    wire.stream().set_read_timeout(Some(PROGRAM_TIMEOUT)).expect("a socket");
    wire
}

/// Builds a batch with a valid header around arbitrary compressed records.
fn with_records(attributes: i16, count: usize, records: &[u8]) -> Bytes {
    let mut batch = Batch::new(vec![b"x".to_vec(); count]).encode();
    batch.truncate(batch::HEADER_BYTES);
    batch.extend_from_slice(records);
    let length = i32::try_from(batch.len() - 12).expect("a small batch");
    batch[8..12].copy_from_slice(&length.to_be_bytes());
    batch[21..23].copy_from_slice(&attributes.to_be_bytes());
    batch[27..35].copy_from_slice(&START_MS.to_be_bytes());
    batch[35..43].copy_from_slice(&(START_MS + 1_000).to_be_bytes());
    batch::update_crc(&mut batch);
    BytesMut::freeze(batch)
}

/// Writes a record whose value is [`UNPACKED_BYTES`] zeros, and an empty one a second later.
fn write_records<W: Write>(mut encoder: W) -> W {
    const HUGE_START: &[u8] = &[0x94, 0x80, 0x80, 0x80, 2, 0, 0, 0, 1, 0x80, 0x80, 0x80, 0x80, 2];
    const REST: &[u8] = &[0, 14, 0, 0xd0, 0x0f, 2, 1, 1, 0];
    let zeros = vec![0; MIB as usize];
    encoder.write_all(HUGE_START).expect("memory");
    (0..UNPACKED_BYTES / MIB).for_each(|_| encoder.write_all(&zeros).expect("memory"));
    encoder.write_all(REST).expect("memory");
    encoder
}

fn gzip() -> Vec<u8> {
    let encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::new(2));
    write_records(encoder).finish().expect("memory")
}

fn zstd() -> Vec<u8> {
    let encoder = zstd::Encoder::new(Vec::new(), 3).expect("a valid level");
    write_records(encoder).finish().expect("memory")
}

fn lz4() -> Vec<u8> {
    write_records(lz4_flex::frame::FrameEncoder::new(Vec::new())).finish().expect("memory")
}

/// A block that claims 4 GB and holds nothing.
fn snappy() -> Vec<u8> {
    vec![0xff, 0xff, 0xff, 0xff, 0x0f, 0x00]
}
