//! Tests that a node stays within its memory and descriptors, whatever its clients do.

mod compression_bombs;
mod large_requests;
mod many_partitions;
mod memory_budgets;
mod memory_limits;
mod misbehaving_clients;
mod open_files;
