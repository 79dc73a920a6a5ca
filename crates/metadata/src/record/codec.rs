//! Encoding and decoding of metadata records in Raft entries and snapshots. Unknown records and
//! fields are rejected, never skipped, because a node that skipped one would diverge from its
//! peers.

use bytes::Bytes;
use protobuf::{CodedInputStream, Message};

use super::{MetadataRecord, decode::record_from_proto, encode::record_to_proto, proto};
use crate::error::DecodeError;

/// The record version that this release writes. It reads the lower ones too, which only lack some
/// records and fields.
pub const RECORD_VERSION: u32 = 3;

/// Encodes records as the payload of one Raft entry.
#[must_use]
pub fn encode_records(records: &[MetadataRecord]) -> Bytes {
    let bytes = envelope_to_proto(records).write_to_bytes();
    Bytes::from(bytes.expect("a metadata message must have all required protobuf fields"))
}

/// Decodes the records of one Raft entry.
///
/// # Errors
/// If the bytes are malformed or were written by a later release.
pub fn decode_records(bytes: &Bytes) -> Result<Vec<MetadataRecord>, DecodeError> {
    envelope_from_proto(parse(bytes)?)
}

/// The contents of a metadata snapshot, without its framing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SnapshotBody {
    pub(crate) index: u64,
    pub(crate) features_epoch: i64,
    pub(crate) next_broker_epoch: i64,
    pub(crate) records: Vec<MetadataRecord>,
}

pub(crate) fn encode_snapshot_body(body: &SnapshotBody) -> Vec<u8> {
    let mut snapshot = proto::Snapshot::new();
    snapshot.set_index(body.index);
    snapshot.set_features_epoch(body.features_epoch);
    snapshot.set_next_broker_epoch(body.next_broker_epoch);
    snapshot.set_image(envelope_to_proto(&body.records));
    let bytes = snapshot.write_to_bytes();
    bytes.expect("a metadata message must have all required protobuf fields")
}

pub(crate) fn decode_snapshot_body(bytes: &Bytes) -> Result<SnapshotBody, DecodeError> {
    let mut snapshot: proto::Snapshot = parse(bytes)?;
    reject_unknown_fields("Snapshot", &snapshot)?;
    Ok(SnapshotBody {
        index: snapshot.get_index(),
        features_epoch: snapshot.get_features_epoch(),
        next_broker_epoch: snapshot.get_next_broker_epoch(),
        records: envelope_from_proto(snapshot.take_image())?,
    })
}

/// Rejects a protobuf message that has a field unknown to this release.
pub(super) fn reject_unknown_fields(
    message: &'static str,
    fields: &impl Message,
) -> Result<(), DecodeError> {
    match fields.get_unknown_fields().into_iter().next() {
        None => Ok(()),
        Some((field, _)) => Err(DecodeError::UnknownField { message, field }),
    }
}

fn envelope_to_proto(records: &[MetadataRecord]) -> proto::Envelope {
    let mut envelope = proto::Envelope::new();
    envelope.set_version(RECORD_VERSION);
    envelope.set_records(records.iter().map(record_to_proto).collect());
    envelope
}

fn envelope_from_proto(mut envelope: proto::Envelope) -> Result<Vec<MetadataRecord>, DecodeError> {
    // Check the version first, because it determines whether the rest can be decoded.
    if !(1..=RECORD_VERSION).contains(&envelope.get_version()) {
        let (found, newest) = (envelope.get_version(), RECORD_VERSION);
        return Err(DecodeError::UnknownVersion { found, newest });
    }
    reject_unknown_fields("Envelope", &envelope)?;
    envelope.take_records().into_iter().map(record_from_proto).collect()
}

pub(super) fn parse<M: Message>(bytes: &Bytes) -> Result<M, DecodeError> {
    let malformed = |error: protobuf::ProtobufError| DecodeError::Malformed(error.to_string());
    let mut stream = CodedInputStream::from_carllerche_bytes(bytes);
    let mut message = M::new();
    message.merge_from(&mut stream).map_err(malformed)?;
    message.check_initialized().map_err(malformed)?;
    Ok(message)
}
