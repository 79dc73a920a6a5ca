//! Tests the broker's memory use on decompression bombs and on timestamp lookups that must
//! decompress them.

use std::{
    io::{self, Read as _, Write as _},
    thread,
};

use bytes::{Bytes, BytesMut};
use tidelog_tests::{
    batch::{self, Batch},
    node::{Node, Options},
};

const MIB: u64 = 1024 * 1024;
const UNPACKED_BYTES: u64 = 256 * MIB;
/// The number of concurrent lookups. Decompressing two batches at once would already exceed the
/// memory limit.
const LOOKUPS_AT_ONCE: usize = 4;
const START_MS: i64 = 1_700_000_000_000;

#[test]
fn a_small_batch_that_unpacks_to_256_mib_costs_little_memory() {
    for (name, attributes, packed) in
        [("gzip", 1, gzip()), ("snappy", 2, snappy()), ("lz4", 3, lz4()), ("zstd", 4, zstd())]
    {
        let node = Node::start(Options::default());
        let mut wire = node.wire();
        assert_eq!(wire.create_topic("bomb", &[]).expect("a response"), 0);
        let idle = node.resident_bytes();
        assert!(packed.len() < 10_000_000, "{name}: {} bytes", packed.len());
        let start = &packed[..packed.len().min(900_000)];
        let (code, _) = wire.produce("bomb", with_records(attributes, start)).expect(name);
        let unvalidated = node.metric("tidelog_produce_unvalidated_batches_total").expect(name);
        assert_eq!(unvalidated, f64::from(code == 0), "{name}");
        let lookups: Vec<_> = (0..LOOKUPS_AT_ONCE)
            .map(|_| {
                let mut wire = node.wire();
                // This timestamp lies between the batch's first and last, so the broker must read
                // the records.
                thread::spawn(move || wire.list_offset("bomb", START_MS + 500))
            })
            .collect();
        for lookup in lookups {
            lookup.join().expect("no panic").expect(name);
        }
        let peak = node.peak_resident_bytes();
        eprintln!("{name}: error {code}; idle {} MiB, peak {} MiB", idle / MIB, peak / MIB);
        // The broker decompresses a batch only up to a limit, and only one at a time.
        assert!(peak < idle + 96 * MIB, "{name}: peak {} MiB", peak / MIB);
        wire.api_versions().expect("it serves on");
    }
}

/// Builds a batch with a valid header around arbitrary compressed records.
fn with_records(attributes: i16, records: &[u8]) -> Bytes {
    let mut batch = Batch::new(vec![b"x".to_vec(); 3]).encode();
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

/// Returns the header of a huge record, followed by zeros.
fn unpacked() -> impl io::Read {
    const HUGE_RECORD: &[u8] = &[0x80, 0x80, 0x80, 0x80, 0x08, 0, 0, 0, 0x01];
    HUGE_RECORD.chain(io::repeat(0).take(UNPACKED_BYTES))
}

fn gzip() -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    io::copy(&mut unpacked(), &mut encoder).expect("memory");
    encoder.finish().expect("memory")
}

fn zstd() -> Vec<u8> {
    zstd::stream::encode_all(unpacked(), 3).expect("memory")
}

fn lz4() -> Vec<u8> {
    let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::new());
    io::copy(&mut unpacked(), &mut encoder).expect("memory");
    encoder.flush().expect("memory");
    encoder.finish().expect("memory")
}

/// A block that claims 4 GB and holds nothing.
fn snappy() -> Vec<u8> {
    vec![0xff, 0xff, 0xff, 0xff, 0x0f, 0x00]
}
