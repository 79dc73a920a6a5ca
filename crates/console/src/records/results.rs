//! What a scan has found so far.

use serde::{Serialize, Serializer};
use tidelog_admin::advice::Advice;

use super::excerpt::RecordExcerpt;
use crate::page::PageError;

/// The records and the progress of a scan.
#[derive(Debug, Serialize)]
pub(crate) struct ScanResults {
    pub state: ScanState,
    pub is_newest: bool,
    /// The share that has been read. A tail has none.
    pub progress: Option<f64>,
    pub read_records: i64,
    pub read_bytes: u64,
    pub records: Vec<RecordExcerpt>,
    /// Where the next page continues.
    pub cursor: Option<String>,
    pub notes: Vec<Advice>,
    pub error: Option<PageError>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScanState {
    Running,
    Finished,
    Failed,
    ByteLimit,
    TimeLimit,
}

impl ScanState {
    pub fn name(self) -> &'static str {
        match self {
            ScanState::Running => "running",
            ScanState::Finished => "finished",
            ScanState::Failed => "failed",
            ScanState::ByteLimit => "byte_limit",
            ScanState::TimeLimit => "time_limit",
        }
    }
}

impl Serialize for ScanState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}
