//! The settings, errors, metrics and helpers that all layers use.

pub mod compaction;
pub mod config;
pub mod error;
pub(crate) mod fs_ops;
pub mod metrics;
pub(crate) mod observer;
pub(crate) mod paths;
pub(crate) mod topic_names;
