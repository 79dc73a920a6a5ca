//! The rules by which a mirror copies another cluster, and is promoted.
//!
//! Architecture invariant: pure. No clock, disk, socket, thread or task; time and the source's
//! responses are arguments.
