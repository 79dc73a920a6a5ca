//! Tests that malicious frames cause neither panics nor excessive allocations.

use bytes::Bytes;
use tidelog_protocol::{
    ApiKey, RequestError,
    api_versions::TABLE,
    batch::{
        builder::BatchBuilder,
        compression::{self, DecompressError},
        validation,
    },
    header::decode_request_header,
    request, request_schema_check,
};
use tidelog_types::Compression;

use crate::common::{Random, counting_allocator::peak_of};

/// Decodes a request frame of any API, as the broker does.
fn serve(frame: Bytes) -> Result<ApiKey, RequestError> {
    let (header, body) = decode_request_header(frame)?;
    let version = header.api_version;
    let api = header.api_key;
    match api {
        ApiKey::ApiVersions if !api.serves(version) => Ok(()),
        _ => request::decode_any(api, version, body),
    }?;
    Ok(api)
}

fn frame(api: ApiKey, version: i16, body: &[u8]) -> Bytes {
    let mut frame = [api.code().to_be_bytes(), version.to_be_bytes()].concat();
    frame.extend([0, 0, 0, 1, 0xff, 0xff]);
    if api.is_flexible(version) {
        frame.push(0);
    }
    frame.extend(body);
    frame.into()
}

/// Decodes a frame and asserts that peak memory stays within twice (Produce, Fetch) or 64 times its
/// size, plus the fixed allowance.
fn serve_within_bound(frame: &Bytes, context: &str) -> Result<ApiKey, RequestError> {
    let bytes = frame.len();
    let (served, peak) = peak_of(|| serve(frame.clone()));
    let has_custom_decoder = matches!(frame.get(..2), Some([0, 0 | 1]));
    let bound = match has_custom_decoder {
        true => 2 * bytes + 64 * 1024,
        false => {
            request_schema_check::MEMORY_FACTOR * bytes + request_schema_check::MEMORY_SLACK_BYTES
        }
    };
    assert!(peak <= bound, "{context}: {peak} bytes of memory for {bytes}");
    served
}

#[test]
fn an_oversized_length_at_any_position_stays_within_the_memory_bound() {
    const GREEDY: &[&[u8]] = &[
        &[0x7f, 0xff, 0xff, 0xff],
        &[0x80, 0x00, 0x00, 0x00],
        &[0xff, 0xff, 0xff, 0xfe],
        &[0xff, 0xff, 0xff, 0xff, 0x0f],
        &[0xff, 0xff, 0xff, 0xff, 0x7f],
        &[0xff, 0xff, 0xff, 0xff, 0xff],
        &[0x7f, 0xff],
    ];
    for api in TABLE {
        for version in api.served_min..=api.max {
            for greedy in GREEDY {
                for zeros in 0..40 {
                    let body = [&vec![0; zeros][..], greedy].concat();
                    let context = format!("{} {version}: {zeros} zeros, {greedy:?}", api.name);
                    let _ = serve_within_bound(&frame(api.key, version, &body), &context);
                    let body = [&vec![1; zeros][..], greedy, &[0; 100]].concat();
                    let _ = serve_within_bound(&frame(api.key, version, &body), &context);
                }
            }
        }
    }
}

#[test]
fn six_bytes_of_metadata_do_not_allocate_154_gb() {
    let served = serve_within_bound(&frame(ApiKey::Metadata, 1, &[0x7f, 0xff, 0xff, 0xff]), "v1");
    assert!(matches!(served, Err(RequestError::Malformed(_))), "{served:?}");
    let compact = frame(ApiKey::Metadata, 9, &[0xff, 0xff, 0xff, 0xff, 0x0f]);
    let served = serve_within_bound(&compact, "v9");
    assert!(matches!(served, Err(RequestError::Malformed(_))), "{served:?}");
}

#[test]
fn librdkafkas_trailing_bytes_in_a_metadata_request_are_ignored() {
    // A request for all topics. librdkafka leaves three bytes of its placeholder for the topic
    // count.
    for version in 9..=13 {
        let body = [0, 0, 0, 0, 0, 1, 0, 0];
        assert_eq!(serve(frame(ApiKey::Metadata, version, &body)), Ok(ApiKey::Metadata));
    }
}

#[test]
fn a_flood_of_the_smallest_elements_stays_within_the_bound() {
    let count = 60_000_u32;
    let compact = [0x80 | (count + 1) as u8, 0x80 | ((count + 1) >> 7) as u8, 3];
    assert_eq!((count + 1) >> 14, 3);
    for api in TABLE {
        for version in api.served_min..=api.max {
            for prefix in 0..30 {
                for element in [&[0_u8][..], &[1], &[1, 1], &[1, 1, 0, 0], &[0, 0, 0, 0, 0, 0]] {
                    let mut body = vec![0; prefix];
                    match api.key.is_flexible(version) {
                        true => body.extend(compact),
                        false => body.extend(count.to_be_bytes()),
                    }
                    body.extend(element.repeat(count as usize));
                    let context = format!("{} {version}: {prefix}, {element:?}", api.name);
                    let _ = serve_within_bound(&frame(api.key, version, &body), &context);
                }
            }
        }
    }
}

#[test]
fn every_prefix_of_every_frame_is_rejected_or_decoded() {
    let mut random = Random::new(3);
    for api in TABLE {
        for version in -1..=api.max + 1 {
            let whole = frame(api.key, version, &random.bytes(60));
            for length in 0..=whole.len() {
                let _ = serve_within_bound(&whole.slice(..length), api.name);
            }
        }
    }
}

#[test]
fn a_decompression_bomb_stops_at_the_limit() {
    let zeros = vec![0; 64 << 20];
    let bytes_max = 1 << 20;
    for codec in [Compression::Gzip, Compression::Lz4, Compression::Zstd, Compression::Snappy] {
        let bomb = Bytes::from(compression::compress(codec, &zeros));
        let (decompressed, peak) = peak_of(|| compression::decompress(codec, &bomb, bytes_max));
        assert_eq!(decompressed, Err(DecompressError::TooLarge { bytes_max }), "{codec:?}");
        // Allow extra memory for the decompressors' own windows and tables.
        assert!(peak < 2 * bytes_max + (9 << 20), "{codec:?}: {peak}");
    }
}

#[test]
fn validating_a_batch_allocates_nothing_and_finds_a_corrupted_header() {
    let mut builder = BatchBuilder::new(0);
    (0..100).for_each(|_| builder.push_with_headers(0, None, Some(&[7; 50]), &[("h", None)]));
    let batch = builder.build();
    let rules = validation::BatchRules {
        batch_bytes_max: 1 << 20,
        segment_bytes: 1 << 30,
        timestamp_type: validation::TimestampType::CreateTime,
        timestamp_before_max_ms: i64::MAX,
        timestamp_after_max_ms: i64::MAX,
        now_ms: 0,
        produce_version: 13,
        needs_keys: false,
        record_bytes_max: None,
    };
    let sent = batch.clone();
    assert_eq!(peak_of(|| validation::validate(sent, &rules).is_ok()), (true, 0));
    for place in 0..61 {
        for value in [0x00, 0x7f, 0x80, 0xff] {
            let mut corrupted = batch.to_vec();
            if corrupted[place] == value || (12..16).contains(&place) {
                continue;
            }
            corrupted[place] = value;
            let (result, peak) = peak_of(|| validation::validate(corrupted.into(), &rules));
            assert!(result.is_err(), "byte {place} set to {value}");
            assert!(peak < 1024, "{peak}");
        }
    }
}
