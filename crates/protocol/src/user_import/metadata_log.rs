//! Replays the SCRAM records in a snapshot and the segments of Kafka's metadata log (KRaft).
//!
//! A missed record could revive a deleted user or an old password. So everything but a torn last
//! batch is an error.

use std::io::{self, Read};

use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, Entry,
    scram_credential::{ScramCredential, ScramMechanism},
};

use super::{Users, read_credential, read_mechanism};
use crate::{
    Malformed,
    batch::{
        record_iterator::{KeyedRecord, Records},
        validation::crc,
    },
    primitive_types::Reader,
};

/// Kafka's metadata batches have at most 8 MiB.
const BATCH_BYTES_MAX: usize = 64 << 20;
/// The key of the control record that ends a snapshot.
const SNAPSHOT_FOOTER: &[u8] = &[0, 0, 0, 4];
/// The first byte of every metadata record.
const FRAME_VERSION: u8 = 1;

// The types of metadata records.
const SET_CREDENTIAL: u32 = 11;
const REMOVE_CREDENTIAL: u32 = 22;
const BEGIN_TRANSACTION: u32 = 23;
const END_TRANSACTION: u32 = 24;
const ABORT_TRANSACTION: u32 = 25;

/// The reason why the files don't give a cluster's current users.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// A file can't be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The batch at this offset has a wrong header or checksum.
    #[error("the batch at offset {0} is damaged")]
    Damaged(i64),
    /// No segment continues the log at this offset.
    #[error("the records from offset {0} are missing")]
    Missing(i64),
    /// The snapshot lacks its footer.
    #[error("the snapshot is incomplete")]
    IncompleteSnapshot,
    /// The intact record at this offset is not one that this release knows.
    #[error("the record at offset {0} can't be read: {1}")]
    Unreadable(i64, &'static str),
}

/// The state of a replay: of one snapshot or none, and then of each segment in order.
#[derive(Debug, Default)]
pub struct MetadataLog {
    users: Users,
    /// The changes of the open metadata transaction (KIP-868).
    transaction: Option<Vec<CredentialChange>>,
    /// The first offset that the snapshot doesn't cover.
    snapshot_end_offset: i64,
    /// The offset after the segments so far.
    log_end_offset: Option<i64>,
    last_timestamp_ms: Option<i64>,
}

#[derive(Debug)]
struct CredentialChange {
    user: String,
    mechanism: ScramMechanism,
    credential: Option<ScramCredential>,
}

struct IntactBatch {
    is_control: bool,
    records: Vec<KeyedRecord>,
}

impl MetadataLog {
    /// Replays the snapshot of the records below `end_offset`.
    ///
    /// # Errors
    /// If it is damaged, incomplete, or not one of Kafka's metadata.
    pub fn from_snapshot(end_offset: i64, mut file: impl Read) -> Result<MetadataLog, LogError> {
        let (mut log, mut offset) = (MetadataLog::default(), 0);
        while let Some(batch) = read_batch(&mut file, &mut offset)? {
            let is_footer = |it: &KeyedRecord| it.key.as_deref() == Some(SNAPSHOT_FOOTER);
            if batch.is_control && batch.records.iter().any(is_footer) {
                return Ok(MetadataLog { snapshot_end_offset: end_offset, ..log });
            }
            log.replay_batch(&batch)?;
        }
        Err(LogError::IncompleteSnapshot)
    }

    /// Replays the next segment. The first one may begin before the snapshot's end.
    ///
    /// # Errors
    /// If it is damaged, leaves a gap, or is not one of Kafka's metadata.
    pub fn replay_segment(
        &mut self,
        base_offset: i64,
        mut file: impl Read,
    ) -> Result<(), LogError> {
        let mut offset = self.log_end_offset.unwrap_or(base_offset.min(self.snapshot_end_offset));
        if offset != base_offset {
            return Err(LogError::Missing(offset));
        }
        while let Some(batch) = read_batch(&mut file, &mut offset)? {
            self.replay_batch(&batch)?;
        }
        self.log_end_offset = Some(offset);
        Ok(())
    }

    /// Returns the time of the last record. A running Kafka writes two a second.
    #[must_use]
    pub fn last_timestamp_ms(&self) -> Option<i64> {
        self.last_timestamp_ms
    }

    /// Returns the users, without the changes of an open transaction.
    ///
    /// # Errors
    /// If the segments don't reach the snapshot's end.
    pub fn finish(self) -> Result<Users, LogError> {
        match self.log_end_offset {
            Some(end_offset) if end_offset >= self.snapshot_end_offset => Ok(self.users),
            end_offset => Err(LogError::Missing(end_offset.unwrap_or(self.snapshot_end_offset))),
        }
    }

    fn replay_batch(&mut self, batch: &IntactBatch) -> Result<(), LogError> {
        for KeyedRecord { info, key, value, .. } in &batch.records {
            self.last_timestamp_ms = Some(info.timestamp_ms);
            if batch.is_control || info.offset.0 < self.snapshot_end_offset {
                continue;
            }
            let unreadable = |reason| LogError::Unreadable(info.offset.0, reason);
            let (None, Some([FRAME_VERSION, record @ ..])) = (key, value.as_deref()) else {
                return Err(unreadable("it is not one of Kafka's metadata records"));
            };
            self.replay_record(&mut Reader::new(record)).map_err(|it| unreadable(it.reason))?;
        }
        Ok(())
    }

    fn replay_record(&mut self, reader: &mut Reader<'_>) -> Result<(), Malformed> {
        let (kind, version) = (reader.unsigned_varint()?, reader.unsigned_varint()?);
        if !matches!(kind, SET_CREDENTIAL | REMOVE_CREDENTIAL..=ABORT_TRANSACTION) {
            return Ok(());
        }
        if version != 0 {
            return Err(reader.malformed("its version is too new; use a newer release of Tidelog"));
        }
        match (kind, self.transaction.is_some()) {
            (SET_CREDENTIAL | REMOVE_CREDENTIAL, _) => {
                let (user, mechanism) = (reader.owned_text()?, read_mechanism(reader)?);
                let credential = (kind == SET_CREDENTIAL).then(|| read_credential(reader));
                self.apply(CredentialChange {
                    user,
                    mechanism,
                    credential: credential.transpose()?,
                });
            }
            (BEGIN_TRANSACTION, false) => self.transaction = Some(Vec::new()),
            (END_TRANSACTION, true) => {
                self.transaction.take().into_iter().flatten().for_each(|it| self.apply(it));
            }
            (ABORT_TRANSACTION, true) => self.transaction = None,
            _ => return Err(reader.malformed("a transaction begins or ends out of order")),
        }
        Ok(())
    }

    fn apply(&mut self, change: CredentialChange) {
        if let Some(pending) = &mut self.transaction {
            return pending.push(change);
        }
        let mut credentials = self.users.remove(&change.user).unwrap_or_default();
        match change.credential {
            Some(credential) => credentials.insert(change.mechanism, credential),
            None => credentials.remove(&change.mechanism),
        };
        if !credentials.is_empty() {
            self.users.insert(change.user, credentials);
        }
    }
}

/// Reads the batch at `offset`, and advances that. Returns `None` at the end or at a torn tail.
fn read_batch(file: &mut impl Read, offset: &mut i64) -> Result<Option<IntactBatch>, LogError> {
    let base_offset = *offset;
    let damaged = || LogError::Damaged(base_offset);
    let Ok(header) = read_up_to(file, BATCH_HEADER_LEN)?.try_into() else { return Ok(None) };
    let fields = BatchHeader::decode(&header);
    let bytes = usize::try_from(fields.batch_bytes()).unwrap_or(0);
    // The checksum doesn't cover these fields.
    let is_expected = fields.base_offset.0 == base_offset && fields.magic == 2;
    if !is_expected || !(BATCH_HEADER_LEN..=BATCH_BYTES_MAX).contains(&bytes) {
        return Err(damaged());
    }
    let entry = Entry { header, records: read_up_to(file, bytes - BATCH_HEADER_LEN)?.into() };
    let records = Records::open(&entry, BATCH_BYTES_MAX).map_err(|_| damaged())?;
    let records = Vec::from_iter(records.keyed().flatten());
    let has_all_records = usize::try_from(fields.records_count) == Ok(records.len());
    // A damaged length may point past the end too, but then no record of the batch is missing.
    if entry.len() < bytes && !has_all_records {
        return Ok(None);
    }
    if !has_all_records || crc(&header, &entry.records) != fields.crc {
        return Err(damaged());
    }
    *offset = base_offset.checked_add(fields.records_count.into()).ok_or_else(damaged)?;
    Ok(Some(IntactBatch { is_control: fields.is_control(), records }))
}

fn read_up_to(file: &mut impl Read, count: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(count as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}
