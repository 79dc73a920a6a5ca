//! An empty library: this crate only hosts the benchmarks.
