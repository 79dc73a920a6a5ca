//! The data directory: identity, owner, copies, damage, disk reserve, topic names and `wal.dir`.

pub mod accepted_losses;
pub mod copy_marker;
pub mod damage;
pub mod disk_reserve;
pub mod identity;
pub mod owner;
pub mod permissions;
pub mod rejoined_copy;
pub mod security_files;
pub mod stray_logs;
pub mod topic_names;
pub mod wal_dir;
