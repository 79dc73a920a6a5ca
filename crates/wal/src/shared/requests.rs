//! What the other threads may request from each of the WAL's threads.

use std::{path::PathBuf, sync::Arc};

use crate::shared::state::LogInner;

/// A removed partition whose directory awaits deletion.
#[derive(Debug)]
pub(crate) struct DeletedPartition {
    pub(crate) log: Arc<LogInner>,
    /// The partition's segment files that may be recycled.
    pub(crate) reusable: Vec<PathBuf>,
    /// The files that remain, once the directory has been listed.
    pub(crate) names: Vec<PathBuf>,
}
