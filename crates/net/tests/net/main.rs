//! Listeners and connections over real sockets.
//!
//! `memory.rs` and `open_files.rs` are separate programs: each needs the process for itself.

#[path = "../common/mod.rs"]
mod common;
mod connections;
mod limits;
mod many_connections;
