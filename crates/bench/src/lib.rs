//! A load driver for any Kafka-compatible broker: many connections, one process, honest figures.
//!
//! Architecture invariant: it speaks only Kafka's protocol, so that it measures every broker alike.
//!
//! Architecture invariant: no answer is taken on trust. Correlation ids, error codes, and the
//! offsets that were acknowledged or fetched are checked; what does not fit ends in the report.
//!
//! Never in it: anything that a broker needs. Nothing of ours but `types`, `protocol`, `net` and
//! `client`.

mod args;
mod concurrency_sweep;
mod durability_probe;
mod load;
mod measure;
mod progress_display;
pub mod report;
mod report_output;
mod run;
pub mod verify;

use tidelog_client::{requests, shutdown_signal};

pub use args::{BenchArgs, BrokerArgs, Command, LoadArgs, OutputArgs};
pub use concurrency_sweep::{SweepArgs, measure as measure_sweep};
pub use run::{RunArgs, measure, run};
