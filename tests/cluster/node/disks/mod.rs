//! Tests of what a node stores, on disks and in buckets that fill up, fail or are damaged.

mod catch_up_reads;
mod compaction;
mod corruption_reporting;
mod damaged_metadata;
pub(crate) mod disk_corruption;
mod export;
mod file_systems;
mod full_disk;
mod kill_with_large_batches;
pub(crate) mod lost_transaction_records;
mod partial_restore;
mod refused_deletes;
mod retention_warnings;
mod tiered_storage;
mod tiered_storage_reports;
mod wal_dir;
