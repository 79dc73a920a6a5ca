//! Startup and shutdown of a node, and the process resources that it holds.

pub mod banner;
pub mod claim;
pub mod clock;
pub mod node;
pub mod open_files;
pub mod signals;
pub mod sockets;
pub mod wiring;
