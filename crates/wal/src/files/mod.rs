//! Management of segment files: open descriptors, background deletion and recycling.

pub(crate) mod file_cache;
pub(crate) mod file_deletion;
pub(crate) mod recycled_segments;
