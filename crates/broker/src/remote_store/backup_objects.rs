//! Reads and verifies restore points and the pieces of their packs.

use std::{collections::BTreeSet, ops::Range};

use bytes::Bytes;
use tidelog_protocol::batch_validation;
use tidelog_remote::{FormatError, keys, pack, restore_point::RestorePoint};
use tidelog_types::{
    Entry,
    backup::{PackRange, PointName},
    remote_log::ObjectId,
};
use tokio::sync::OwnedSemaphorePermit;

use super::{RemoteError, RemoteStore};
use crate::common::spawn_blocking::spawn_blocking;

/// The batches of one piece. They count against the memory for transfers until this is dropped.
pub(crate) struct PieceBatches {
    pub entries: Vec<Entry>,
    _memory: OwnedSemaphorePermit,
}

/// The packs of a prefix.
pub(crate) struct Packs {
    pub stored: BTreeSet<ObjectId>,
    /// Those that a verification has marked as damaged.
    pub damaged: BTreeSet<ObjectId>,
}

impl RemoteStore {
    /// Lists a prefix's restore points, oldest first.
    pub async fn restore_points(&self, prefix: &str) -> Result<Vec<PointName>, RemoteError> {
        let objects = self.list(&keys::restore_points_folder(prefix)).await?.objects;
        let mut names = Vec::from_iter(objects.iter().filter_map(|it| PointName::parse(&it.0)));
        names.sort_unstable();
        Ok(names)
    }

    /// Lists a prefix's packs.
    pub async fn packs(&self, prefix: &str) -> Result<Packs, RemoteError> {
        let objects = self.list(&keys::packs_folder(prefix)).await?.objects;
        let ids = |parse: fn(&str) -> _| objects.iter().filter_map(|it| parse(&it.0)).collect();
        Ok(Packs { stored: ids(keys::parse_pack), damaged: ids(keys::parse_damage_marker) })
    }

    /// Reads a restore point.
    pub async fn restore_point(
        &self,
        prefix: &str,
        name: PointName,
    ) -> Result<RestorePoint, RemoteError> {
        self.restore_point_at(keys::restore_point(prefix, name), name).await
    }

    /// Reads a restore point from any key, such as that of a restore's hold.
    pub async fn restore_point_at(
        &self,
        key: String,
        name: PointName,
    ) -> Result<RestorePoint, RemoteError> {
        self.read_verified(key, None, move |bytes| RestorePoint::decode(name.id, &bytes)).await
    }

    /// Reads a part of a pack, and decodes it.
    pub async fn read_pack<T: Send + 'static>(
        &self,
        prefix: &str,
        range: PackRange,
        decode: fn(Bytes) -> Result<T, FormatError>,
    ) -> Result<T, RemoteError> {
        let position = Some(range.position..range.position.saturating_add(range.bytes));
        let verify = move |bytes: Bytes| pack::verify(&range, &bytes).and_then(|()| decode(bytes));
        self.read_verified(keys::pack(prefix, range.pack), position, verify).await
    }

    /// Reads the batches of a piece.
    pub async fn read_piece(
        &self,
        prefix: &str,
        range: PackRange,
    ) -> Result<PieceBatches, RemoteError> {
        let _memory = self.transfers.reserve(range.bytes).await;
        let split = |bytes: Bytes| {
            let entries = Vec::from_iter(batch_validation::split(bytes.clone()));
            match entries.iter().map(Entry::len).sum::<usize>() == bytes.len() {
                true => Ok(entries),
                false => Err(FormatError::Damaged("a piece doesn't end with a batch")),
            }
        };
        Ok(PieceBatches { entries: self.read_pack(prefix, range, split).await?, _memory })
    }

    /// Reads damaged bytes a second time, because damage ends a restore, or begins a full backup.
    async fn read_verified<T: Send + 'static>(
        &self,
        key: String,
        range: Option<Range<u64>>,
        decode: impl Fn(Bytes) -> Result<T, FormatError> + Copy + Send + 'static,
    ) -> Result<T, RemoteError> {
        let mut is_retry = false;
        loop {
            let bytes = self.get(&key, range.clone()).await?;
            match spawn_blocking(move || decode(bytes)).await {
                Ok(Ok(decoded)) => return Ok(decoded),
                Ok(Err(cause)) if is_retry => return Err(RemoteError::Format { key, cause }),
                Ok(Err(_)) => is_retry = true,
                Err(_) => return Err(RemoteError::stopping()),
            }
        }
    }
}
