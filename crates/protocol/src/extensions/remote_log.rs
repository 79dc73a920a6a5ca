//! A tiered replica's remote log, sent as a tagged field of its entry in DescribeLogDirs.
//!
//! The entry's own size is that on the broker's disk, as in Kafka. Other clients skip the tag.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use tidelog_types::Offset;

/// The field's tag, chosen far above the tags that Kafka assigns. Readers ignore trailing bytes, so
/// a later release may append fields.
const TAG: i32 = 10_000;

/// Which records of a tiered partition are in the remote store, and which on one replica's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteLogReport {
    /// The size of the batches in the store. Some of them are on the disk too.
    pub remote_bytes: u64,
    /// The offset at which uploads continue.
    pub remote_end: Offset,
    /// The first offset that the replica reads from its disk.
    pub local_start: Offset,
}

impl RemoteLogReport {
    /// Encodes the report as a partition's tagged fields.
    #[must_use]
    pub fn to_tagged_fields(self) -> BTreeMap<i32, Bytes> {
        let mut bytes = Vec::new();
        bytes.put_u64(self.remote_bytes);
        bytes.put_i64(self.remote_end.0);
        bytes.put_i64(self.local_start.0);
        BTreeMap::from([(TAG, bytes.into())])
    }

    /// Decodes the report from a partition's tagged fields. A shorter field comes from another
    /// product and is ignored.
    #[must_use]
    pub fn from_tagged_fields(fields: &BTreeMap<i32, Bytes>) -> Option<RemoteLogReport> {
        let mut bytes = &fields.get(&TAG)?[..];
        Some(RemoteLogReport {
            remote_bytes: bytes.try_get_u64().ok()?,
            remote_end: Offset(bytes.try_get_i64().ok()?),
            local_start: Offset(bytes.try_get_i64().ok()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_reads_back_unless_it_is_truncated() {
        let report =
            RemoteLogReport { remote_bytes: 7, remote_end: Offset(5), local_start: Offset(3) };
        let field = report.to_tagged_fields()[&TAG].clone();
        let decode = |field: Bytes| RemoteLogReport::from_tagged_fields(&[(TAG, field)].into());
        for length in 0..field.len() {
            assert_eq!(decode(field.slice(..length)), None, "{length}");
        }
        assert_eq!(decode([&field[..], b"of a later release"].concat().into()), Some(report));
    }
}
