//! The formats and rules of tiered storage and backups: what objects contain, how they are named,
//! and the procedures that write and delete them.
//!
//! Each procedure is a state machine, whose actions the broker performs: [`tiering`] has a
//! partition's upload, local deletion and repair, [`maintenance`] the sweep and the fork, and
//! [`backup`] restore points and restores.
//!
//! Architecture invariant: pure. No clock, disk, socket, thread or task; time, ids and bytes are
//! arguments.
//! - No object changes after it was written.
//! - Every byte that is decoded is covered by a checksum, and every index names its own object.
//! - A remote log's chunks are in offset order, and never overlap.

pub mod backup;
pub mod chunk;
pub mod damage;
mod encoding;
pub mod holds;
pub mod intact_batches;
pub mod keys;
pub mod log_copy;
pub mod maintenance;
pub mod manifest;
pub mod pack;
pub mod point;
pub mod point_choice;
pub mod restore_point;
pub mod retention;
pub mod sweep;
pub mod tiering;

pub use chunk::{Block, BlockLocation, ChunkBuilder, ChunkIndex};
pub use encoding::FormatError;
pub use keys::ObjectKind;
pub use manifest::{Extent, Manifest};

/// The sizes of a remote log's parts. Readers depend on none of them, so tests use smaller ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sizes {
    /// The size of the batches at which a chunk is full.
    pub chunk_bytes: usize,
    /// The most bytes of batches in a block, unless it has only one.
    pub block_bytes: usize,
    /// The number of chunks in a page.
    pub page_chunks: usize,
}

impl Default for Sizes {
    fn default() -> Sizes {
        Sizes { chunk_bytes: 16 << 20, block_bytes: 1 << 20, page_chunks: 256 }
    }
}
