//! Utilities that several crates share.
//!
//! Architecture invariant: nothing here knows Kafka, opens a file or socket, or depends on another
//! Tidelog crate. The pure cores don't use this crate.

mod backoff;
mod duration;
pub mod exit_hook;
pub mod heap_trim;
mod last_rejection;
mod log_throttle;
pub mod metrics;
mod mutex;
pub mod open_files;
pub mod thread_priority;

pub use backoff::Backoff;
pub use duration::{parse_duration, parse_timeout, reject_ambiguous_unit};
pub use last_rejection::LastRejection;
pub use log_throttle::{ClientLog, LogThrottle, RepeatFilter};
pub use mutex::lock;
