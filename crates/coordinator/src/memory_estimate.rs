//! Estimates of the memory that groups and transactions use, accurate enough to enforce a limit.
//!
//! Most of it is client-supplied: names, member metadata and offset metadata. The constants cover
//! the fixed overhead, and a test compares them with the process's resident memory.

/// The fixed overhead of a group in bytes, excluding its id, members and offsets.
pub(crate) const GROUP_BYTES: usize = 1_024;
/// The fixed overhead of a member in bytes, excluding client-supplied data.
pub(crate) const MEMBER_BYTES: usize = 1_024;
/// The fixed overhead of a pending member id in bytes, excluding the id itself.
pub(crate) const PENDING_MEMBER_BYTES: usize = 256;
/// The fixed overhead in bytes of each topic that a group has offsets for, excluding its name.
pub(crate) const TOPIC_BYTES: usize = 512;
/// The fixed overhead of a committed offset in bytes, excluding its metadata.
pub(crate) const OFFSET_BYTES: usize = 160;
/// The fixed overhead of a transactional id in bytes, excluding the id itself.
pub(crate) const TRANSACTIONAL_ID_BYTES: usize = 384;
/// The fixed overhead of an unfinished transaction in bytes, excluding its partitions.
pub(crate) const TRANSACTION_BYTES: usize = 256;
/// The fixed overhead of a transaction's partition in bytes, excluding its topic's name.
pub(crate) const TRANSACTION_PARTITION_BYTES: usize = 64;
/// The fixed overhead of a pending offset in bytes, excluding its topic and metadata. It covers the
/// committed offset that replaces it, so a marker never adds memory.
pub(crate) const PENDING_OFFSET_BYTES: usize = TOPIC_BYTES + OFFSET_BYTES;
/// The fixed overhead in bytes of a transaction with pending offsets.
pub(crate) const OPEN_TRANSACTION_BYTES: usize = 1_024;
/// The fixed overhead in bytes of each offset in such a transaction, excluding group id and topic.
pub(crate) const OFFSET_KEY_BYTES: usize = 128;

/// The memory that a request adds to a shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryGrowth {
    /// An upper bound on the added bytes.
    pub bytes: usize,
    /// Whether the request creates a new group, member or transactional id.
    pub adds_entry: bool,
}
