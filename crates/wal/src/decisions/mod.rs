//! A log's state in memory, and the rules that the threads follow.
//!
//! Architecture invariant: nothing here reads or writes a file, takes a lock or reads the clock.

pub(crate) mod compaction;
pub(crate) mod disk_cost;
pub(crate) mod early_routing;
pub(crate) mod file_size;
pub(crate) mod gathering;
pub(crate) mod group_commit;
pub(crate) mod log_state;
pub(crate) mod partition_selection;
pub(crate) mod read_ahead;
pub(crate) mod read_queue;
pub(crate) mod retention;
pub(crate) mod slow_disk_detector;
pub(crate) mod spill_pace;
pub(crate) mod spill_plan;
pub(crate) mod tail_cache;
