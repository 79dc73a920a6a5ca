//! Streams some records in full, as the JSON lines that `tidelog consume -o json` prints.

use std::io;

use axum::body::Body;
use futures_util::stream;
use tidelog_admin::session::{Isolation, PartitionBuffer, Position};
use tidelog_records::{Formats, decode_each, json_line};
use tokio::{sync::mpsc, task::spawn_local};

use super::scan::{LIMITS, RECORDS_PER_PAGE, take_slot};
use crate::{page::PageError, visit::Visit};

/// Returns the body for these partitions and offsets, in their order. It leaves out the records
/// that no longer exist. A later error breaks the connection, so no partial file looks complete.
pub(crate) async fn start(
    visit: &Visit,
    topic: &str,
    mut wanted: Vec<(i32, i64)>,
    formats: Formats,
) -> Result<Body, PageError> {
    if !(1..=RECORDS_PER_PAGE as usize).contains(&wanted.len()) {
        let why = format!("expected 1 to {RECORDS_PER_PAGE} records; `tidelog consume` reads more");
        return Err(PageError::invalid("records", why));
    }
    let (slot, isolation) = (take_slot(visit)?, Isolation::ReadUncommitted);
    let mut session = visit.session().await?;
    let only = Some(wanted[0].0).filter(|first| wanted.iter().all(|it| it.0 == *first));
    let logs = session.locate(topic, only, Position::End, isolation).await?;
    wanted.retain(|(partition, offset)| {
        logs.get(partition).is_some_and(|(log, _)| (log.start..log.end).contains(offset))
    });
    let mut reader = session.into_reader(topic, isolation, Vec::new(), LIMITS);
    let (topic, schemas) = (topic.to_owned(), visit.schemas.clone());
    let (lines, mut queue) = mpsc::channel::<Result<String, PageError>>(1);
    spawn_local(async move {
        let _slot = slot;
        for (partition, offset) in wanted {
            reader.add(PartitionBuffer::new(partition, offset, Some(offset + 1), offset + 1));
            let (mut line, mut fetched) = (String::new(), Ok(()));
            while fetched.is_ok() && !reader.is_done() {
                let Some(chunk) = reader.next_chunk() else {
                    fetched = reader.fetch().await.map_err(PageError::from);
                    continue;
                };
                decode_each(schemas.as_deref(), formats, &chunk.records, |_, record| {
                    line = json_line((&topic, partition), record.raw, Some(record)) + "\n";
                })
                .await;
            }
            let unreadable = reader.failed.pop().map(|it| PageError::invalid("records", it.why));
            let line = unreadable.map_or(fetched, Err).map(|()| line);
            let is_last = line.is_err();
            if lines.send(line).await.is_err() || is_last {
                return;
            }
        }
    });
    // A missing right shows at the first record, and can still become an error page.
    let mut first = queue.recv().await.transpose()?;
    Ok(Body::from_stream(stream::poll_fn(move |context| {
        let next =
            first.take().map_or_else(|| queue.poll_recv(context), |line| Some(Ok(line)).into());
        next.map_err(|_| io::Error::other("a record could not be read"))
    })))
}
