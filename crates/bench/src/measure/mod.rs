//! Measures a load: latencies and counts, the broker's process and metrics, and the machine.

pub(crate) mod backlog_meter;
pub(crate) mod broker_monitor;
pub(crate) mod machine_info;
pub(crate) mod partition_counts;
pub(crate) mod process_usage;
pub(crate) mod prometheus_scraper;
pub(crate) mod stats_collector;
pub(crate) mod thread_stats;
