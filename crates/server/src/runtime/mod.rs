//! Startup and shutdown of a node, and the process resources that it holds.

pub mod acquire_dir_and_ports;
pub mod banner;
pub mod clock;
pub mod component_lifecycle;
pub mod file_descriptor_budget;
pub mod idle_heap_trim;
pub mod listener_tls;
mod node_file;
pub mod ready_json;
pub mod run_server;
pub mod signals;
pub mod sockets;
