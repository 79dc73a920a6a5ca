//! Reads and verifies restore points and the pieces of their packs.

use std::{collections::BTreeSet, ops::Range};

use bytes::Bytes;
use tidelog_metadata::image::backup::LeftOut;
use tidelog_protocol::batch::validation;
use tidelog_remote::{
    FormatError,
    intact_batches::IntactBatches,
    keys,
    log_copy::{LogCopy, Piece},
    pack,
    restore_point::RestorePoint,
};
use tidelog_types::{
    Entry, Offset,
    backup::{PackRange, PointName},
    remote_log::ObjectId,
};
use tokio::sync::OwnedSemaphorePermit;

use super::{RemoteError, RemoteStore};
use crate::common::spawn_blocking::spawn_blocking;

/// The batches of one piece. They count against the memory for transfers until this is dropped.
pub(crate) struct PieceBatches {
    pub entries: Vec<Entry>,
    /// Set if the piece is missing or damaged: the error, and the offsets that `entries` lacks.
    pub damage: Option<(RemoteError, Vec<Range<Offset>>)>,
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
        let mut names =
            Vec::from_iter(objects.iter().filter_map(|(name, _)| PointName::parse(name)));
        names.sort_unstable();
        Ok(names)
    }

    /// Lists a prefix's packs.
    pub async fn packs(&self, prefix: &str) -> Result<Packs, RemoteError> {
        let objects = self.list(&keys::packs_folder(prefix)).await?.objects;
        let ids =
            |parse: fn(&str) -> _| objects.iter().filter_map(|(name, _)| parse(name)).collect();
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

    /// Reads the intact batches of a piece that has these offsets.
    pub async fn read_piece(
        &self,
        prefix: &str,
        range: PackRange,
        offsets: Range<Offset>,
    ) -> Result<PieceBatches, RemoteError> {
        let _memory = self.transfers.reserve(range.bytes).await;
        let split = |bytes: Bytes| {
            let entries = Vec::from_iter(validation::split(bytes.clone()));
            match entries.iter().map(Entry::len).sum::<usize>() == bytes.len() {
                true => Ok(entries),
                false => Err(FormatError::Damaged("a partition's records end within a batch")),
            }
        };
        let error = match self.read_pack(prefix, range, split).await {
            Err(error) if error.is_damage() => error,
            read => return Ok(PieceBatches { entries: read?, damage: None, _memory }),
        };
        let position = Some(range.position..range.position.saturating_add(range.bytes));
        let bytes = match self.get(&keys::pack(prefix, range.pack), position).await {
            Err(error) if error.is_damage() => Bytes::new(),
            read => read?,
        };
        let search = spawn_blocking(move || IntactBatches::search(&bytes, range.bytes, &offsets));
        let IntactBatches { entries, lost } = search.await.map_err(|_| RemoteError::stopping())?;
        Ok(PieceBatches { entries, damage: Some((error, lost)), _memory })
    }

    /// Reads the batches of a piece that a restore doesn't leave out. Fails for any other damage.
    pub async fn read_restored(
        &self,
        prefix: &str,
        (copy, piece): (&LogCopy, &Piece),
        left_out: LeftOut<'_>,
    ) -> Result<PieceBatches, RemoteError> {
        let offsets = copy.offsets_of(piece);
        if left_out.covers(&offsets) {
            let _memory = self.transfers.reserve(0).await;
            return Ok(PieceBatches { entries: Vec::new(), damage: None, _memory });
        }
        let mut batches = self.read_piece(prefix, piece.range, offsets).await?;
        if let Some((error, lost)) = batches.damage.take()
            && !lost.iter().all(|range| left_out.covers(range))
        {
            return Err(error);
        }
        // Every replica must load the same batches, even if the object was repaired meanwhile.
        batches.entries.retain(|entry| !left_out.has_object(entry.batch_header().next_offset()));
        Ok(batches)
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
