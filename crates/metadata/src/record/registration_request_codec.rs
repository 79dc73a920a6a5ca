//! The wire encoding of the registration request that a broker sends to the controller.

use bytes::Bytes;
use protobuf::{
    CodedInputStream, Message, ProtobufError,
    wire_format::WireType::{WireTypeEndGroup, WireTypeLengthDelimited, WireTypeStartGroup},
};
use tidelog_types::{BrokerId, TopicIdPartition};

use super::{SupportedFeature, codec, decode, encode, proto};
use crate::{
    control::{broker_registration::RegisterBrokerRequest, features::METADATA_FEATURE},
    error::DecodeError,
};

/// The maximum size of an accepted registration request, in bytes. Every node stores its contents.
pub const REGISTRATION_BYTES_MAX: usize = 64 * 1024;

/// The maximum number of suspect partitions in a registration, which is rarely reached. Any further
/// suspect partitions keep their leader, and reject reads and writes.
const SUSPECTS_MAX: usize = 2000;

const NAME: &str = "Registration";
/// The fields of a `Registration` that hold messages: `endpoints` and `features`.
const MESSAGES: [u32; 2] = [4, 7];

/// Encodes a registration request.
#[must_use]
pub fn encode_registration(request: &RegisterBrokerRequest) -> Bytes {
    let mut out = proto::Registration::new();
    out.set_broker_id(request.broker_id.0);
    out.set_cluster_id(encode::uuid(&request.cluster_id));
    out.set_incarnation_id(encode::uuid(&request.incarnation_id));
    out.set_endpoints(request.endpoints.iter().map(encode::endpoint).collect());
    request.rack.iter().for_each(|rack| out.set_rack(rack.clone()));
    out.set_directories(request.directories.iter().map(encode::uuid).collect());
    out.set_features(request.features.iter().map(encode::supported_feature).collect());
    out.set_raft_id(request.raft_id);
    out.set_suspects(request.suspects.iter().take(SUSPECTS_MAX).map(partition_bytes).collect());
    if request.accepts_loss {
        out.set_accepts_loss(true);
    }
    if request.is_cordoned {
        out.set_is_cordoned(true);
    }
    if let Some(role) = request.only_role {
        out.set_only_role(role as i32);
        // With a role, every decoder skips the first feature.
        let placeholder =
            SupportedFeature { name: METADATA_FEATURE.to_owned(), min_level: 4, max_level: 4 };
        out.mut_features().insert(0, encode::supported_feature(&placeholder));
    }
    let bytes = out.write_to_bytes();
    Bytes::from(bytes.expect("a metadata message must have all required protobuf fields"))
}

/// Decodes a registration request from an untrusted sender. Unknown fields from a later release are
/// skipped.
///
/// # Errors
/// If the bytes are too long or not a valid registration.
pub fn decode_registration(bytes: &Bytes) -> Result<RegisterBrokerRequest, DecodeError> {
    if bytes.len() > REGISTRATION_BYTES_MAX {
        let text = format!("{} bytes, more than {REGISTRATION_BYTES_MAX}", bytes.len());
        return Err(DecodeError::Malformed(text));
    }
    reject_groups(bytes, &MESSAGES)?;
    let mut m: proto::Registration = codec::parse(bytes)?;
    let only_role = decode::only_role(NAME, m.get_only_role())?;
    Ok(RegisterBrokerRequest {
        broker_id: BrokerId(m.get_broker_id()),
        cluster_id: decode::uuid(NAME, "cluster_id", m.get_cluster_id())?,
        incarnation_id: decode::uuid(NAME, "incarnation_id", m.get_incarnation_id())?,
        endpoints: m
            .take_endpoints()
            .into_iter()
            .map(decode::endpoint)
            .collect::<Result<_, _>>()?,
        rack: m.has_rack().then(|| m.take_rack()),
        directories: decode::uuids(NAME, "directories", m.get_directories())?,
        raft_id: m.get_raft_id(),
        accepts_loss: m.get_accepts_loss(),
        is_cordoned: m.get_is_cordoned(),
        only_role,
        suspects: m.get_suspects().iter().map(read_partition).collect::<Result<_, _>>()?,
        features: m
            .take_features()
            .into_iter()
            .skip(only_role.is_some().into())
            .map(decode::supported_feature)
            .collect::<Result<_, _>>()?,
    })
}

fn partition_bytes(id: &TopicIdPartition) -> Bytes {
    Bytes::from([&id.topic_id.0[..], &id.partition.to_be_bytes()].concat())
}

fn read_partition(bytes: &Bytes) -> Result<TopicIdPartition, DecodeError> {
    let (topic_id, number) = bytes.split_at(bytes.len().saturating_sub(4));
    let topic_id = decode::uuid(NAME, "suspects", topic_id)?;
    let number = number.try_into().expect("a partition number must have four bytes");
    Ok(TopicIdPartition { topic_id, partition: i32::from_be_bytes(number) })
}

/// Rejects protobuf groups. No Tidelog message uses them, and the parser recurses into nested
/// groups until the stack overflows.
fn reject_groups(bytes: &Bytes, messages: &[u32]) -> Result<(), DecodeError> {
    let malformed = |error: ProtobufError| DecodeError::Malformed(error.to_string());
    let mut stream = CodedInputStream::from_carllerche_bytes(bytes);
    while !stream.eof().map_err(malformed)? {
        match stream.read_tag_unpack().map_err(malformed)? {
            (_, WireTypeStartGroup | WireTypeEndGroup) => {
                return Err(DecodeError::Malformed("protobuf groups are not supported".to_owned()));
            }
            (field, WireTypeLengthDelimited) => {
                let inner = stream.read_carllerche_bytes().map_err(malformed)?;
                if messages.contains(&field) {
                    reject_groups(&inner, &[])?;
                }
            }
            (_, number) => stream.skip_field(number).map_err(malformed)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidelog_types::Uuid;

    use super::*;
    use crate::test_controller::registration;

    fn with_field(tag: u8, value: &[u8]) -> Bytes {
        let mut bytes = encode_registration(&registration(1, 1)).to_vec();
        bytes.push(tag);
        bytes.extend(value);
        Bytes::from(bytes)
    }

    #[test]
    fn a_registration_round_trips_and_tolerates_unknown_fields() {
        let topic_id = Uuid([8; 16]);
        let full = RegisterBrokerRequest {
            rack: Some("rack".to_owned()),
            directories: vec![Uuid([1; 16]), Uuid([2; 16])],
            raft_id: u64::MAX,
            accepts_loss: false,
            is_cordoned: true,
            only_role: None,
            suspects: (0..3).map(|partition| TopicIdPartition { partition, topic_id }).collect(),
            ..registration(3, 4)
        };
        for request in [registration(1, 1), full] {
            assert_eq!(decode_registration(&encode_registration(&request)), Ok(request));
        }
        let later = with_field(15 << 3, &[7]);
        assert_eq!(decode_registration(&later), Ok(registration(1, 1)));
    }

    #[test]
    fn nested_groups_are_rejected_at_any_position() {
        const GROUP: u8 = 15 << 3 | 3;
        let nested = vec![GROUP; 60_000];
        let mut endpoint = vec![0xe0, 0xd4, 0x03]; // the length
        endpoint.extend(&nested);
        for bytes in [Bytes::from(nested.clone()), with_field(4 << 3 | 2, &endpoint)] {
            let rejected = DecodeError::Malformed("protobuf groups are not supported".to_owned());
            assert_eq!(decode_registration(&bytes), Err(rejected));
        }
    }

    #[test]
    fn an_oversized_registration_is_rejected() {
        let request =
            |length| RegisterBrokerRequest { rack: Some("r".repeat(length)), ..registration(1, 1) };
        assert!(decode_registration(&encode_registration(&request(65_000))).is_ok());
        assert!(decode_registration(&encode_registration(&request(66_000))).is_err());
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(
            bytes: Vec<u8>, index: prop::sample::Index, byte: u8,
        ) {
            let _ = decode_registration(&Bytes::from(bytes));
            let mut damaged = encode_registration(&registration(1, 1)).to_vec();
            let index = index.index(damaged.len());
            damaged[index] = byte;
            let _ = decode_registration(&Bytes::from(damaged)); // must not panic
        }
    }
}
