//! The words that 0.4.0 searches for in messages. Nodes keep sending them for its commands.
//!
//! Change none, and add none: a new fact gets a typed field (decision 69).

/// Begins the detail of a problem that is about the list of recorded losses.
pub const LOSS_PREFIX: &str = "recorded loss: ";
/// Part of the detail of each problem that a missing store causes.
pub const LOST_STORE: &str = "the store is lost";
/// Stands between the cause and the remedy of a mirror's problem.
pub const REMEDY_SEPARATOR: &str = "; ";
/// Ends the error of a restore that has met a damaged object.
pub const RESTORE_WAITS: &str = "; the restore waits for that object";
/// Precedes the seeds in `/readyz` while a node waits for them.
pub const WAITS_FOR_CLUSTER: &str = "waiting for the cluster of ";
/// Opens a command in backticks that must not get the flags for this cluster.
pub const AT_SOURCE: &str = "at the source with `";
