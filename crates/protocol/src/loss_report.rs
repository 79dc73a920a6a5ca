//! What a broker knows about lost records, as a tagged field of its DescribeLogDirs response.
//!
//! `tidelog status` reaches other machines only through Kafka's protocol, which has no field for
//! this. Other clients skip a tag that they do not know.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};

/// Far above the tags that Kafka assigns.
const TAG: i32 = 10_000;

/// Evidence that acknowledged records were lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LossReport {
    /// Files of records that this broker truncated after elections with loss.
    pub truncated_files: u32,
    /// Whether this broker, as the controller, held an election with loss in the last hour.
    pub has_recent_election: bool,
}

impl LossReport {
    /// The tagged fields of a response; none if there is nothing to report.
    #[must_use]
    pub fn to_tagged_fields(self) -> BTreeMap<i32, Bytes> {
        if self == LossReport::default() {
            return BTreeMap::new();
        }
        let mut bytes = Vec::new();
        bytes.put_u32(self.truncated_files);
        bytes.put_u8(self.has_recent_election.into());
        BTreeMap::from([(TAG, bytes.into())])
    }

    /// Reads a response's tagged fields. A tag of another length belongs to another product.
    #[must_use]
    pub fn from_tagged_fields(fields: &BTreeMap<i32, Bytes>) -> LossReport {
        let field = fields.get(&TAG).filter(|bytes| bytes.len() == 5).cloned();
        field.map_or_else(LossReport::default, |mut bytes| LossReport {
            truncated_files: bytes.get_u32(),
            has_recent_election: bytes.get_u8() == 1,
        })
    }
}
