//! Integration tests that run the `tidelog` binary.

mod cluster_start_script;
mod dev_and_cluster_formation;
mod reserved_ports;
