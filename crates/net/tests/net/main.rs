//! Listeners and connections over real sockets.
//!
//! The tests of connection memory and of descriptor exhaustion each need a process of their own.

#[path = "../common/mod.rs"]
mod common;
mod connections;
mod limits;
mod many_connections;
