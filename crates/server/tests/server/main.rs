//! Integration tests that run the `tidelog` binary.

mod nodes;
mod scripts;
