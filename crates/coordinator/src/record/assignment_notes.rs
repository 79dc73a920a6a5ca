//! What Tidelog stores with an assignment. It follows the value's last field, where Kafka's tools
//! ignore it.

use std::{collections::BTreeMap, sync::Arc};

use tidelog_types::TopicId;

use super::{RecordError, reader::Reader, writer::Writer};

/// Tells the notes from other trailing bytes.
const MARKER: i32 = 10_004;
const HEAD_BYTES: usize = 16;
const TOPIC_BYTES: usize = 24;

/// Where a group began in the topics in which it has never committed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AssignmentNotes {
    /// The time of the group's first known assignment, in milliseconds since the epoch.
    pub(crate) since_ms: i64,
    pub(crate) topics: BTreeMap<TopicId, AssignedCounts>,
}

/// How many of a topic's partitions are old or were assigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AssignedCounts {
    /// The count before the current assignment. It follows `current`, or a group that never commits
    /// would read an added partition again after each rebalance.
    pub(crate) previous: i32,
    pub(crate) current: i32,
}

impl AssignmentNotes {
    pub(crate) fn encoded_len(&self) -> usize {
        HEAD_BYTES + self.topics.len() * TOPIC_BYTES
    }

    pub(super) fn write(&self, out: &mut Writer<'_>) {
        out.i32(MARKER);
        out.i64(self.since_ms);
        out.i32(i32::try_from(self.topics.len()).expect("a group's topic count must fit in i32"));
        for (topic_id, counts) in &self.topics {
            out.raw(&topic_id.0);
            out.i32(counts.previous);
            out.i32(counts.current);
        }
    }

    pub(super) fn read(from: &mut Reader) -> Result<Option<Arc<AssignmentNotes>>, RecordError> {
        let field = "an assignment's partition counts";
        if from.i32(field) != Ok(MARKER) {
            return Ok(None);
        }
        let since_ms = from.i64(field)?;
        let mut topics = BTreeMap::new();
        for _ in 0..from.i32(field)? {
            let topic_id = from.uuid(field)?;
            let counts = AssignedCounts { previous: from.i32(field)?, current: from.i32(field)? };
            if !(0..=counts.current).contains(&counts.previous) {
                return Err(RecordError::Invalid { field });
            }
            topics.insert(topic_id, counts);
        }
        Ok(Some(Arc::new(AssignmentNotes { since_ms, topics })))
    }
}
