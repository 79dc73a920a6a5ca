//! A broker's report of lost records, sent as a tagged field of its DescribeLogDirs response.
//!
//! `tidelog status` reaches other machines only through Kafka's protocol, which has no field for
//! this report. Other clients skip unknown tags.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};

/// The report's tag, chosen far above the tags that Kafka assigns.
const TAG: i32 = 10_000;

/// Evidence that acknowledged records were lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LossReport {
    /// The number of files of records that this broker truncated after elections that lost data.
    pub truncated_files: u32,
}

impl LossReport {
    /// Encodes the report as a response's tagged fields, which are empty if there is nothing to
    /// report.
    #[must_use]
    pub fn to_tagged_fields(self) -> BTreeMap<i32, Bytes> {
        if self == LossReport::default() {
            return BTreeMap::new();
        }
        let mut bytes = Vec::new();
        bytes.put_u32(self.truncated_files);
        bytes.put_u8(0); // reserved
        BTreeMap::from([(TAG, bytes.into())])
    }

    /// Decodes the report from a response's tagged fields. A field of the wrong length comes from
    /// another product and is ignored.
    #[must_use]
    pub fn from_tagged_fields(fields: &BTreeMap<i32, Bytes>) -> LossReport {
        let field = fields.get(&TAG).filter(|bytes| bytes.len() == 5).cloned();
        field.map_or_else(LossReport::default, |mut bytes| LossReport {
            truncated_files: bytes.get_u32(),
        })
    }
}
