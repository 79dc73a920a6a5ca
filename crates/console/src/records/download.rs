//! Streams some records in full, as the JSON lines that `tidelog consume -o json` prints.

use std::{collections::BTreeSet, io};

use axum::{body::Body, http::StatusCode};
use futures_util::stream;
use serde::Serialize;
use tidelog_admin::{
    advice,
    advice::{Advice, SuggestedCommand, suggest},
    consume::partition_buffer::PartitionBuffer,
    offset_argument::Position,
    offset_lookup::Isolation,
};
use tidelog_records::{Formats, decode_each, fits_json_line, json_line};
use tokio::{sync::mpsc, task::spawn_local};

use super::scan::{LIMITS, RECORDS_PER_PAGE, take_slot};
use crate::{page::PageError, visit::Visit};

/// The limit of a record's estimated line. A line is built on the thread that all pages share.
const LINE_BYTES_MAX: usize = 16 << 20;

const MISSING: &str = "the record was deleted or compacted, or has never existed";
const TOO_LARGE: &str = "the record is too large for a download";

/// The line that stands in for a record.
#[derive(Serialize)]
struct Omission<'a> {
    topic: &'a str,
    partition: i32,
    offset: i64,
    error: Advice,
}

/// Returns the body for these partitions and offsets, in their order and each once. A record that
/// no longer exists becomes a line with an `error`. So does one that is too large, unless it is the
/// only one: that gives an error page. A later error breaks the connection, so no partial file
/// looks complete.
pub(crate) async fn start(
    visit: &Visit,
    topic: &str,
    mut wanted: Vec<(i32, i64)>,
    formats: Formats,
) -> Result<Body, PageError> {
    if !(1..=RECORDS_PER_PAGE as usize).contains(&wanted.len()) {
        let why = format!("expected 1 to {RECORDS_PER_PAGE} records");
        return Err(PageError::invalid("records", why));
    }
    let (slot, isolation) = (take_slot(visit)?, Isolation::ReadUncommitted);
    let mut session = visit.session().await?;
    let only = Some(wanted[0].0).filter(|first| wanted.iter().all(|it| it.0 == *first));
    let logs = session.locate(topic, only, Position::End, isolation).await?;
    let mut seen = BTreeSet::new();
    wanted.retain(|record| seen.insert(*record));
    let is_single = wanted.len() == 1;
    let mut reader = session.into_reader(topic, isolation, Vec::new(), LIMITS);
    let (topic, schemas) = (topic.to_owned(), visit.schemas.clone());
    let flags = visit.connection_flags();
    let (lines, mut queue) = mpsc::channel::<Result<String, PageError>>(1);
    spawn_local(async move {
        let _slot = slot;
        for (partition, offset) in wanted {
            let omitted = |error| {
                let omission = Omission { topic: &topic, partition, offset, error };
                serde_json::to_string(&omission).expect("its keys are strings") + "\n"
            };
            if logs.get(&partition).is_some_and(|(log, _)| (log.start..log.end).contains(&offset)) {
                reader.add(PartitionBuffer::new(partition, offset, Some(offset + 1), offset + 1));
            }
            let (mut line, mut fetched) = (omitted(MISSING.into()), Ok(()));
            while fetched.is_ok() && !reader.is_done() {
                let Some(chunk) = reader.next_chunk() else {
                    fetched = reader.fetch().await.map_err(PageError::from);
                    continue;
                };
                if !chunk.records.iter().all(|it| fits_json_line(it, LINE_BYTES_MAX)) {
                    let command = consume_one(&topic, partition, offset).with_flags(&flags);
                    let tip = advice![command, " prints it"];
                    match is_single {
                        true => {
                            fetched = Err(PageError::new(StatusCode::BAD_REQUEST, TOO_LARGE, tip))
                        }
                        false => line = omitted(advice![TOO_LARGE, "; ", tip]),
                    }
                    continue;
                }
                decode_each(schemas.as_deref(), formats, (&topic, &chunk.records), |_, record| {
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

/// Suggests the command that prints one record in full.
pub(crate) fn consume_one(topic: &str, partition: i32, offset: i64) -> SuggestedCommand {
    let record = format!("-p {partition} --from {offset} -n 1 --read-uncommitted -o json");
    suggest("consume").operand(topic).words(record)
}
