//! Tests that the schema check accepts valid requests and bounds the memory use of any input.

use bytes::Bytes;
use proptest::prelude::*;
use tidelog_protocol::{
    ApiKey, RequestError, request,
    request_schema_check::{self, MEMORY_FACTOR, MEMORY_SLACK_BYTES},
};

use crate::{
    common::{
        Random,
        counting_allocator::peak_of,
        random_requests::{Sample, encode, versions},
        request_corruption::mutate,
    },
    for_every_codec_request,
};

/// The number of corrupted requests per API, version and seed.
const MUTATIONS: usize = 40;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn every_request_is_accepted_whole_and_decodes_equal(seed: u64) {
        for_every_codec_request!(check_round_trip, seed);
    }

    #[test]
    fn a_corrupted_request_stays_within_its_memory_bound(seed: u64) {
        for_every_codec_request!(check_memory, seed);
    }

    #[test]
    fn random_bytes_never_take_memory_beyond_their_bound(seed: u64) {
        for_every_codec_request!(check_noise, seed);
    }
}

fn check_round_trip<R: Sample>(seed: u64) {
    for version in versions(R::API) {
        let mut random = Random::new(seed);
        let request = R::sample(version, &mut random);
        let mut body = encode(&request, version);
        let request_bytes = body.len();
        body.extend(random.bytes(8)); // Kafka ignores trailing bytes from clients
        let walked =
            request_schema_check::check(R::API, version, &body).map(|cost| cost.bytes_walked);
        assert_eq!(walked, Ok(request_bytes), "{:?} version {version}", R::API);
        let decoded = request::decode::<R>(version, body.into());
        assert_eq!(decoded, Ok(request), "version {version}");
    }
}

fn check_memory<R: Sample>(seed: u64) {
    for version in versions(R::API) {
        let mut random = Random::new(seed);
        let body = encode(&R::sample(version, &mut random), version);
        for _ in 0..MUTATIONS {
            let mut body = body.clone();
            mutate(&mut body, &mut random);
            decode_within_bound::<R>(version, body);
        }
    }
}

fn check_noise<R: Sample>(seed: u64) {
    for version in versions(R::API) {
        let body = Random::new(seed).bytes(200);
        decode_within_bound::<R>(version, body);
    }
}

fn decode_within_bound<R: Sample>(version: i16, body: Vec<u8>) {
    let bytes = body.len();
    let cost = request_schema_check::check(R::API, version, &body);
    let body = Bytes::from(body);
    let (decoded, peak) = peak_of(|| request::decode::<R>(version, body));
    let context = format!("{:?} version {version}, {bytes} bytes", R::API);
    assert!(peak <= MEMORY_FACTOR * bytes + MEMORY_SLACK_BYTES, "{peak} bytes for {context}");
    match cost {
        Ok(cost) => {
            assert!(decoded.is_ok(), "the codec refuses what the walk allows: {context}");
            // These two are decoded from a copy, and `request::cost` adds a multiple of their size.
            let is_copied = matches!(R::API, ApiKey::ShareFetch | ApiKey::ShareAcknowledge);
            let peak = peak.saturating_sub(if is_copied { bytes } else { 0 });
            // The first slice of a `Bytes` frame allocates a few bytes for its reference count.
            assert!(peak <= cost.bytes_in_memory + 64, "{peak} of {cost:?} for {context}");
        }
        Err(error) => assert_eq!(decoded.err(), Some(error), "{context}"),
    }
}

#[test]
fn a_request_that_would_expand_too_much_in_memory_is_rejected() {
    // Each topic is four bytes on the wire: an empty name and one empty unknown tagged field.
    let topics = 100_000;
    let mut body = vec![0xa1, 0x8d, 0x06]; // compact array length of 100,000
    for _ in 0..topics {
        body.extend([1, 1, 5, 0]);
    }
    body.extend([0, 0, 0, 0]);
    let rejected = request_schema_check::check(ApiKey::Metadata, 9, &body);
    assert!(matches!(rejected, Err(RequestError::TooCostly { .. })), "{rejected:?}");
}

#[test]
fn a_request_may_name_all_groups_but_its_memory_stays_bounded() {
    let check = |count: u32, id: &[u8]| {
        let id = [&[0, u8::try_from(id.len()).unwrap()], id].concat();
        let body = [count.to_be_bytes().to_vec(), id.repeat(count as usize)].concat();
        request_schema_check::check(ApiKey::DescribeGroups, 0, &body).map(drop)
    };
    assert_eq!(check(100_000, &[b'g'; 60]), Ok(()));
    let rejected = check(2_200_000, b"");
    assert!(matches!(rejected, Err(RequestError::TooCostly { .. })), "{rejected:?}");
}

#[test]
fn a_request_over_its_apis_limit_is_rejected() {
    let body = vec![0; 1024 * 1024 + 1];
    let rejected = request_schema_check::check(ApiKey::Heartbeat, 1, &body);
    assert!(matches!(rejected, Err(RequestError::TooLarge { .. })), "{rejected:?}");
}
