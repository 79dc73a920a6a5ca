//! Management of segment files: open descriptors, background deletion and recycling.

pub(crate) mod file_cache;
pub(crate) mod removals;
pub(crate) mod spares;
