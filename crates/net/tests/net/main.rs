//! Listeners and connections over real sockets.
//!
//! The tests of connection memory and of descriptor exhaustion each need a process of their own.

#[path = "../common/mod.rs"]
mod common;
mod connections;
mod limits;
mod limits_before_login;
mod many_connections;
mod muting;
mod operator_socket;
mod tls;
mod write_turns;
