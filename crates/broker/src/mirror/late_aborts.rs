//! Reads the source beyond the cut-over offsets, for [`LateAborts`].

use std::time::Duration;

use tidelog_metadata::MetadataImage;
use tidelog_mirror::late_aborts::{LateAborts, UnreadLog};
use tokio::time::timeout;

use super::{
    Mirrors, Source, SourceError, SourceFetchResult,
    log_reader::{page_request, source_page},
    source_state::list,
};

/// How long one cycle reads. The next one continues.
const READ_TIME: Duration = Duration::from_secs(3);

impl Mirrors {
    /// A failure needs no report, because what is not read counts as a late write.
    pub(super) async fn read_late_aborts(
        &self,
        image: &MetadataImage,
        mirror: &str,
        unread: &[UnreadLog],
        aborts: &mut LateAborts,
    ) {
        if unread.is_empty() {
            return;
        }
        // In a session of its own, because the timeout may interrupt a call.
        let read = async {
            let mut session = self.sources.open(mirror);
            list(&mut *session, image, mirror, None).await?;
            for log in unread {
                self.read_unread_log(&mut *session, log, aborts).await?;
            }
            Ok::<(), SourceError>(())
        };
        let _ = timeout(READ_TIME, read).await;
    }

    /// Reads up to the last stable offset. Fails only if the session has.
    async fn read_unread_log(
        &self,
        session: &mut dyn Source,
        log: &UnreadLog,
        aborts: &mut LateAborts,
    ) -> Result<(), SourceError> {
        while let Some(from) = aborts.next_to_read(log) {
            self.await_quota().await;
            let result =
                self.fetch_within_quota(session, page_request(&log.source, from)).await?.pop();
            let Some(SourceFetchResult::Records(records)) = result else { break };
            match source_page(&records, from) {
                Ok(page) if !page.batches.is_empty() => aborts.on_batches(log.id, &page.batches),
                Ok(_) | Err(_) => break,
            }
        }
        Ok(())
    }
}
