//! Record batches: building, validating, compressing and reading them.

pub mod builder;
pub mod compaction_rewrite;
pub mod compression;
pub mod recompression;
pub mod record_iterator;
pub mod validation;
