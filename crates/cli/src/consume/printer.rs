//! Decodes, filters and prints the records of all topics of one `consume`.

use std::{
    collections::BTreeSet,
    io::{self, BufWriter, StdoutLock, Write as _},
};

use tidelog_admin::{
    command_error::{Exit, Failure},
    text::printable,
};
use tidelog_client::Cluster;
use tidelog_protocol::batch::record_iterator::KeyedRecord;
use tidelog_records::{DecodedRecord, Filter, Formats, SchemaCodec, decode_each};

use super::{
    ConsumeArgs,
    format::{Format, RecordSource},
};
use crate::output::note;

/// The number of different reasons for hex that are noted.
const NOTES_MAX: usize = 10;
/// The size of one write, which is what a pipe holds.
const OUTPUT_BYTES: usize = 64 << 10;
const LACKS_REGISTRY: &str = "some records have a schema id; --schema-registry URL decodes them";

pub(super) struct Printer {
    out: BufWriter<StdoutLock<'static>>,
    format: Format,
    null: String,
    schemas: Option<SchemaCodec>,
    formats: Formats,
    filters: Vec<Filter>,
    /// Whether a record that can't be decoded ends the command, because a group would lose it.
    stops_at_undecoded: bool,
    noted: BTreeSet<String>,
    has_matched: bool,
    /// How many more records may be printed.
    pub remaining: u64,
}

/// A record that a group must not get past. It and the records after it were not printed.
pub(super) struct UndecodedRecord {
    pub index: usize,
    pub failure: Failure,
}

impl Printer {
    pub fn new(args: &ConsumeArgs) -> Result<Printer, Failure> {
        let filters = Vec::from_iter(args.filter.iter().map(|text| Filter::new(text)));
        for mistake in filters.iter().filter_map(Filter::mistake) {
            let message = printable(&format!("--filter: {mistake}"));
            if args.group.is_some() {
                let tip = "this filter would be searched for as plain text, and the group \
                           would commit past every record that doesn't contain this text";
                return Err(Failure::new(Exit::Usage, message).tip(tip));
            }
            note(&message);
        }
        Ok(Printer {
            out: BufWriter::with_capacity(OUTPUT_BYTES, io::stdout().lock()),
            format: args.format()?,
            null: args.null.clone(),
            schemas: args.registry.codec(&args.brokers)?,
            formats: Formats { key: args.key_format, value: args.value_format },
            filters,
            stops_at_undecoded: args.has_group() && !args.skip_undecodable,
            noted: BTreeSet::new(),
            has_matched: false,
            remaining: args.max.unwrap_or(u64::MAX),
        })
    }

    /// Decodes with the brokers' own schema registry, unless the user has named another.
    pub async fn find_registry(
        &mut self,
        args: &ConsumeArgs,
        cluster: &mut Cluster,
    ) -> Result<(), Failure> {
        if self.schemas.is_none() {
            let found = args.registry.built_in_codec(cluster, &args.brokers, false).await?;
            // A filter must not skip a record just because it couldn't be decoded.
            self.schemas = found.map(|it| if self.filters.is_empty() { it.optional() } else { it });
        }
        Ok(())
    }

    /// Prints the records that match. `partitions` has the partition of each.
    pub async fn print(
        &mut self,
        topic: &str,
        partitions: &[i32],
        records: &[KeyedRecord],
    ) -> io::Result<Option<UndecodedRecord>> {
        let Printer { out, format, null, schemas, formats, filters, noted, remaining, .. } = self;
        let source = |index: usize| RecordSource { topic, partition: partitions[index] };
        if schemas.is_none() && filters.is_empty() && *formats == Formats::default() {
            let count = records.len().min(usize::try_from(*remaining).unwrap_or(usize::MAX));
            *remaining -= count as u64;
            let write = |index| format.write(out, source(index), (&records[index], None), null);
            return (0..count).try_for_each(write).map(|()| None);
        }
        let (mut written, mut stop) = (Ok(()), None);
        decode_each(schemas.as_ref(), *formats, (topic, records), |index, record| {
            if written.is_err() || stop.is_some() || *remaining == 0 {
                return;
            }
            if self.stops_at_undecoded
                && let Some(failure) = refusal(source(index), record, filters)
            {
                stop = Some(UndecodedRecord { index, failure });
                return;
            }
            // A record that can't be decoded may be the one that a filter is meant to find.
            note_problems(noted, source(index), record);
            if filters.iter().all(|filter| filter.matches(record)) {
                (*remaining, self.has_matched) = (*remaining - 1, true);
                written = format.write(out, source(index), (record.raw, Some(record)), null);
            }
        })
        .await;
        written.map(|()| stop)
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    /// Explains an empty result, if a filter may have been meant as a condition.
    pub fn note_suggestions(&self) {
        let suggestions = self.filters.iter().filter_map(Filter::suggestion);
        suggestions.filter(|_| !self.has_matched).for_each(|text| note(&printable(&text)));
    }
}

/// Returns a failure if the record would be printed undecoded although there is a registry, or
/// would be skipped although it may match once it is decoded.
fn refusal(
    source: RecordSource<'_>,
    record: &DecodedRecord<'_>,
    filters: &[Filter],
) -> Option<Failure> {
    let (part, field) = record.undecoded().next()?;
    let unmatched = Vec::from_iter(filters.iter().filter(|filter| !filter.matches(record)));
    let may_match = |filter: &&Filter| record.undecoded().any(|(part, _)| filter.reads(part));
    if !unmatched.iter().all(may_match) || unmatched.is_empty() && record.lacks_registry {
        return None;
    }
    let why =
        field.problem.as_deref().unwrap_or("it has a schema id, so --filter needs a registry");
    let message = describe_problem(source, record, part.name(), why);
    Some(Failure::new(Exit::Failed, message).tip(
        "the group has stopped before this record. Check --schema-registry, or add \
         --skip-undecodable to continue past such records",
    ))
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
            note(&describe_problem(source, record, name, problem));
        }
    }
}

fn describe_problem(
    RecordSource { topic, partition }: RecordSource<'_>,
    record: &DecodedRecord<'_>,
    name: &str,
    why: &str,
) -> String {
    let offset = record.raw.info.offset.0;
    printable(&format!("cannot decode the {name} at offset {offset} of {topic}-{partition}: {why}"))
}
