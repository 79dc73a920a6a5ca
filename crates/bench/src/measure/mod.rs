//! Measures a load: latencies and counts, the broker's process and metrics, and the machine.

pub(crate) mod collect;
pub(crate) mod machine;
pub(crate) mod process;
pub(crate) mod scrape;
pub(crate) mod stats;
pub(crate) mod watch;
