//! Forwards the slog output of raft-rs to `tracing`.

use slog::{Drain, Level, Logger, Never, OwnedKVList, Record, o};
use tracing::{debug, error, trace};

/// Returns the logger for raft-rs. Its info messages (every vote and snapshot) and warnings (a
/// delayed election) are logged at debug level, because the node itself logs the events that matter
/// to an operator.
pub(crate) fn bridge() -> Logger {
    Logger::root(Bridge, o!())
}

struct Bridge;

impl Drain for Bridge {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _: &OwnedKVList) -> Result<(), Never> {
        let module = record.module();
        match record.level() {
            Level::Critical | Level::Error => error!(target: "raft", module, "{}", record.msg()),
            Level::Warning | Level::Info | Level::Debug => {
                debug!(target: "raft", module, "{}", record.msg())
            }
            Level::Trace => trace!(target: "raft", module, "{}", record.msg()),
        }
        Ok(())
    }
}
