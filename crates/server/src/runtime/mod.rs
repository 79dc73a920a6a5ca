//! Startup and shutdown of a node, and the process resources that it holds.

pub mod banner;
pub mod clock;
pub mod exclusive_resources;
pub mod node;
pub mod open_files;
pub mod signals;
pub mod sockets;
pub mod wiring;
