//! Integration tests of the protocol crate. They share an allocator that counts bytes per thread.

mod common;
mod compatibility;
mod fetch;
mod fuzz;
mod hostile;
mod produce;
mod shape;
