//! Reads one partition on for one follower: from memory, else from the disk.

use bytes::{Bytes, BytesMut};
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, BrokerId, Entry, ErrorCode, Offset,
    replication::{News, Position},
};
use tidelog_wal::{ColdRead, ReadError, ReadOutcome};
use tokio::sync::oneshot;

use super::fetch_session::Place;
use crate::partition::{Partition, error_codes};

/// What there is to say of a partition.
pub(crate) struct ReadOn {
    /// `None` where the follower knows it all.
    pub news: Option<News>,
    pub bytes: usize,
    /// Whether there is more to read at once.
    pub is_behind: bool,
    /// Whether the offsets are about to change: what the follower was sent is not safe yet.
    pub is_unsettled: bool,
    /// Whether the partition leaves the session: it is not led here, or can't be read.
    pub leaves: bool,
}

impl ReadOn {
    fn refused(code: ErrorCode) -> ReadOn {
        ReadOn::last(News::Refused(code))
    }

    /// The partition leaves the session with this.
    fn last(news: News) -> ReadOn {
        let news = Some(news);
        ReadOn { news, bytes: 0, is_behind: false, is_unsettled: false, leaves: true }
    }
}

/// Reads whole batches from where the follower is, one however large, and moves it on.
pub(crate) async fn read_on(place: &mut Place, follower: BrokerId, bytes_max: usize) -> ReadOn {
    let Position { leader_epoch, fetch_offset, .. } = place.position;
    let (high_watermark, log_start_offset, log_end_offset) =
        match place.partition.follower_view(leader_epoch) {
            Ok(view) => view,
            Err(code) => return ReadOn::refused(code),
        };
    if fetch_offset < log_start_offset {
        return ReadOn::last(News::OutOfRange { log_start_offset, log_end_offset });
    }
    let batches = match fetch_offset < log_end_offset {
        false => Vec::new(),
        true => match read(&place.partition, fetch_offset, bytes_max).await {
            Ok(batches) => batches,
            Err(error) => return ReadOn::refused(error_codes::read(&error)),
        },
    };
    let min_replica_offset = match place.partition.check_tombstones(follower, fetch_offset) {
        Ok(offset) => offset,
        Err(news) => return ReadOn::last(news),
    };
    let bytes = batches.iter().map(Bytes::len).sum();
    if let Some(next) = batches.iter().rev().find_map(end_of) {
        place.position.fetch_offset = next;
    }
    let offsets = (high_watermark, log_start_offset);
    let is_news = bytes > 0 || place.told != Some(offsets);
    place.told = Some(offsets);
    let news = is_news.then_some(News::Records {
        high_watermark,
        log_start_offset,
        min_replica_offset,
        batches,
    });
    let is_behind = bytes > 0 && place.position.fetch_offset < log_end_offset;
    let is_unsettled = high_watermark < log_end_offset;
    ReadOn { news, bytes, is_behind, is_unsettled, leaves: false }
}

async fn read(
    partition: &Partition,
    from: Offset,
    bytes_max: usize,
) -> Result<Vec<Bytes>, ReadError> {
    match partition.read_for_follower(from, bytes_max)? {
        ReadOutcome::Entries(entries) => Ok(joined(&entries).into_iter().collect()),
        ReadOutcome::Cold(read) => read_cold(partition, read).await,
    }
}

async fn read_cold(partition: &Partition, read: ColdRead) -> Result<Vec<Bytes>, ReadError> {
    let (sender, receiver) = oneshot::channel();
    let done = move |outcome| {
        let _ = sender.send(outcome); // the follower may have gone meanwhile
    };
    partition.log().read_cold(read, Box::new(done))?;
    receiver.await.unwrap_or(Err(ReadError::Closed))
}

/// The batches as one piece.
fn joined(entries: &[Entry]) -> Option<Bytes> {
    let bytes = entries.iter().map(Entry::len).sum();
    let mut piece = BytesMut::with_capacity(bytes);
    for entry in entries {
        piece.extend_from_slice(&entry.header);
        piece.extend_from_slice(&entry.records);
    }
    (bytes > 0).then(|| piece.freeze())
}

/// The offset behind the last batch of a piece.
fn end_of(piece: &Bytes) -> Option<Offset> {
    let (mut rest, mut end) = (&piece[..], None);
    while let Some(header) = rest.first_chunk::<BATCH_HEADER_LEN>() {
        let header = BatchHeader::decode(header);
        end = Some(header.next_offset());
        let bytes = usize::try_from(header.batch_bytes()).unwrap_or(usize::MAX);
        rest = rest.get(bytes.max(BATCH_HEADER_LEN)..).unwrap_or_default();
    }
    end
}
