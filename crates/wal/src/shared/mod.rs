//! The parts that several threads share, and the requests that they send to each other.
//!
//! Architecture invariant: nothing here knows a thread's own state.

pub(crate) mod abort_reader;
pub(crate) mod cleanup_reports;
pub(crate) mod cold_read;
pub(crate) mod damage_report;
pub(crate) mod direct_io_buffers;
pub(crate) mod directory_claim;
pub(crate) mod disk_load;
pub(crate) mod disk_space;
pub(crate) mod lifecycle;
pub(crate) mod log;
pub(crate) mod log_table;
pub(crate) mod mailbox;
pub(crate) mod memory_reservations;
pub(crate) mod read_jobs;
pub(crate) mod repair_job;
pub(crate) mod requests;
pub(crate) mod shutdown;
pub(crate) mod spill_status;
pub(crate) mod write_queue;
