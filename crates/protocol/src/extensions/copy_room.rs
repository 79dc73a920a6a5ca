//! A broker's room for new replicas, sent as a tagged field of its DescribeLogDirs response.

use std::collections::BTreeMap;

use bytes::Bytes;

/// The field's tag. It follows that of the report of lost records.
const TAG: i32 = 10_001;

/// Returns the tagged field for a broker that can take this many bytes of new replicas.
#[must_use]
pub fn to_tagged_field(room_bytes: u64) -> (i32, Bytes) {
    (TAG, Bytes::copy_from_slice(&room_bytes.to_be_bytes()))
}

/// Returns the room in bytes, or `None` from another product.
#[must_use]
pub fn from_tagged_fields(fields: &BTreeMap<i32, Bytes>) -> Option<u64> {
    Some(u64::from_be_bytes(fields.get(&TAG)?[..].try_into().ok()?))
}
