//! The parts that several threads share, and the requests that they send to each other.
//!
//! Architecture invariant: nothing here knows a thread's own state.

pub(crate) mod abort_reader;
pub(crate) mod cold_read;
pub(crate) mod damage_report;
pub(crate) mod direct_io_buffers;
pub(crate) mod memory_reservations;
pub(crate) mod read_jobs;
pub(crate) mod repair_job;
pub(crate) mod requests;
pub(crate) mod state;
