//! Decodes, filters and prints the records of all topics of one `consume`.

use std::{
    collections::BTreeSet,
    io::{self, BufWriter, StdoutLock, Write as _},
};

use tidelog_admin::{
    command_error::{Exit, Failure},
    text::printable,
};
use tidelog_protocol::record_iterator::KeyedRecord;
use tidelog_records::{
    DecodedRecord, Filter, Formats, RegistrySettings, SchemaDecoder, decode_each,
};
use tidelog_types::Secret;

use super::{
    ConsumeArgs,
    format::{Format, RecordSource},
};
use crate::output::note;

/// The number of different reasons for hex that are noted.
const NOTES_MAX: usize = 10;
const LACKS_REGISTRY: &str = "some records have a schema id; --schema-registry URL decodes them";

pub(super) struct Printer {
    out: BufWriter<StdoutLock<'static>>,
    format: Format,
    null: String,
    schemas: Option<SchemaDecoder>,
    formats: Formats,
    filters: Vec<Filter>,
    /// Whether a group commits the records that the filters skip.
    commits: bool,
    noted: BTreeSet<String>,
    /// How many more records may be printed.
    pub remaining: u64,
}

impl Printer {
    pub fn new(args: &ConsumeArgs) -> Result<Printer, Failure> {
        let url = args.schema_registry.as_ref().filter(|url| !url.is_empty());
        let schemas = url.map(|url| {
            let file = args.brokers.command_config.clone();
            let registry = RegistrySettings { url: Secret::new(url), file };
            let invalid = |why| Failure::new(Exit::Usage, format!("--schema-registry: {why}"));
            registry.check().map_err(invalid).map(|()| SchemaDecoder::new(registry))
        });
        Ok(Printer {
            out: BufWriter::new(io::stdout().lock()),
            format: args.format()?,
            null: args.null.clone(),
            schemas: schemas.transpose()?,
            formats: Formats { key: args.key_format, value: args.value_format },
            filters: args.filter.iter().map(|text| Filter::new(text)).collect(),
            commits: args.group.is_some(),
            noted: BTreeSet::new(),
            remaining: args.max.unwrap_or(u64::MAX),
        })
    }

    /// Prints the records that match. `partitions` has the partition of each.
    ///
    /// Stops and returns a failure where a group would skip a record that may match once it can be
    /// decoded. The caller must not commit then.
    pub async fn print(
        &mut self,
        topic: &str,
        partitions: &[i32],
        records: &[KeyedRecord],
    ) -> io::Result<Option<Failure>> {
        let Printer { out, format, null, schemas, formats, filters, commits, noted, remaining } =
            self;
        let source = |index: usize| RecordSource { topic, partition: partitions[index] };
        if schemas.is_none() && filters.is_empty() && *formats == Formats::default() {
            let count = records.len().min(usize::try_from(*remaining).unwrap_or(usize::MAX));
            *remaining -= count as u64;
            let write = |index| format.write(out, source(index), (&records[index], None), null);
            return (0..count).try_for_each(write).map(|()| None);
        }
        let (mut written, mut failure) = (Ok(()), None);
        decode_each(schemas.as_ref(), *formats, records, |index, record| {
            if written.is_err() || failure.is_some() || *remaining == 0 {
                return;
            }
            // A record that can't be decoded may be the one that a filter is meant to find.
            note_problems(noted, source(index), record);
            if filters.iter().all(|filter| filter.matches(record)) {
                *remaining -= 1;
                written = format.write(out, source(index), (record.raw, Some(record)), null);
            } else if *commits && let Some(why) = record.temporary_problem() {
                failure = Some(unfiltered(source(index), record.raw.info.offset.0, why));
            }
        })
        .await;
        written.map(|()| failure)
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

fn unfiltered(source: RecordSource<'_>, offset: i64, why: &str) -> Failure {
    let RecordSource { topic, partition } = source;
    let message = format!("cannot apply --filter at offset {offset} of {topic}-{partition}: {why}");
    Failure::new(Exit::Failed, printable(&message)).tip(
        "the group has not committed past this record. Run the command again when the registry \
         works; it may repeat some records",
    )
}

/// Notes each reason for hex with the first record that has it.
fn note_problems(
    noted: &mut BTreeSet<String>,
    source: RecordSource<'_>,
    record: &DecodedRecord<'_>,
) {
    let mut is_new = |text: &str| {
        noted.len() < NOTES_MAX && !noted.contains(text) && noted.insert(text.to_owned())
    };
    if record.lacks_registry && is_new(LACKS_REGISTRY) {
        note(LACKS_REGISTRY);
    }
    for (name, field) in [("key", &record.key), ("value", &record.value)] {
        let problem = field.as_ref().and_then(|field| field.problem.as_deref());
        if let Some(problem) = problem.filter(|problem| is_new(problem)) {
            let (RecordSource { topic, partition }, offset) = (source, record.raw.info.offset.0);
            note(&printable(&format!(
                "cannot decode the {name} at offset {offset} of {topic}-{partition}: {problem}"
            )));
        }
    }
}
