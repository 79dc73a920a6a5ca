//! Encodes the keys and values of `produce` with their schemas.

use std::collections::HashSet;

use tidelog_admin::{
    advice::Advice,
    command_error::{Exit, Failure},
    consume::{recent_records::RecentRecords, topic_reader::ReadLimits},
    produce::NewRecord,
    text::printable,
};
use tidelog_records::{
    RecordPart, RecordSample, SchemaChoice, SchemaCodec, SchemaEvidence, SchemaId, WriterSchema,
};

use super::{Input, ProduceArgs, input::source_name};
use crate::{cluster_connection::connect, connection_flags::for_this_cluster, output::note};

/// The number of records that are encoded together. The decoder has a time limit for them.
const BATCH_RECORDS_MAX: usize = 1024;
/// After this many unknown ids, copied keys or values count as binary data without a schema.
const UNKNOWN_IDS_MAX: usize = 100;

pub(super) struct Encoder<'a> {
    args: &'a ProduceArgs,
    codec: SchemaCodec,
    /// The schemas of keys and of values, once they were looked up. A copy of encoded records
    /// needs none, so it works while the registry is down.
    schemas: [Option<Option<WriterSchema>>; 2],
    /// The topic's recent records, once a subject was missing.
    sample: Option<RecordSample>,
    checked_copies: HashSet<CopiedId>,
    /// For keys and for values, how many of those ids the registry didn't know.
    unknown_ids: [usize; 2],
}

/// A schema id in a record from another topic.
#[derive(PartialEq, Eq, Hash)]
struct CopiedId {
    source: String,
    part: RecordPart,
    id: SchemaId,
}

impl<'a> Encoder<'a> {
    /// Looks up the schemas that the user has named. Returns `None` if nothing is to be encoded.
    pub async fn open(
        args: &'a ProduceArgs,
        codec: Option<SchemaCodec>,
    ) -> Result<Option<Encoder<'a>>, Failure> {
        let mut named = RecordPart::BOTH.into_iter().filter(|it| args.schema(*it).is_explicit());
        let Some(codec) = codec else {
            let usage =
                |part: RecordPart| format!("--{}-schema requires --schema-registry", part.name());
            return named.next().map_or(Ok(None), |it| Err(Failure::new(Exit::Usage, usage(it))));
        };
        let has_keys =
            args.key.is_some() || args.key_separator.is_some() || args.input == Input::Json;
        let schemas = RecordPart::BOTH.map(|part| match args.schema(part) {
            SchemaChoice::None => Some(None),
            SchemaChoice::Auto if part == RecordPart::Key && !has_keys => Some(None),
            _ => None,
        });
        let mut encoder = Encoder {
            args,
            codec,
            schemas,
            sample: None,
            checked_copies: HashSet::new(),
            unknown_ids: [0; 2],
        };
        for part in named {
            encoder.schema(part).await?;
        }
        Ok(Some(encoder))
    }

    /// Returns whether it is known that neither keys nor values have a schema.
    pub fn is_idle(&self) -> bool {
        matches!(self.schemas, [Some(None), Some(None)])
    }

    /// Encodes the keys and values in place. After a failure, none of the records may be written.
    pub async fn encode(&mut self, records: &mut [NewRecord]) -> Result<(), Failure> {
        for batch in records.chunks_mut(BATCH_RECORDS_MAX) {
            for part in RecordPart::BOTH {
                if *self.args.schema(part) == SchemaChoice::Auto {
                    self.check_copies(part, batch).await?;
                }
                self.encode_part(part, batch).await?;
            }
        }
        Ok(())
    }

    /// Refuses encoded bytes whose id means something else in this topic than in their own.
    async fn check_copies(&mut self, part: RecordPart, batch: &[NewRecord]) -> Result<(), Failure> {
        let name = part.name();
        let topic = &self.args.topic;
        for NewRecord { line, key, value, headers, source_topic, .. } in batch {
            let field = if part == RecordPart::Key { key } else { value };
            if let Some(source) = source_topic.as_ref().filter(|it| *it != topic)
                && let Some(id) = field.as_ref().and_then(|it| part.id_in(it, headers))
                && self.unknown_ids[part as usize] < UNKNOWN_IDS_MAX
                && self.checked_copies.insert(CopiedId { source: source.clone(), part, id })
            {
                let is_known =
                    self.codec.check_copy(source, topic, part, id).await.map_err(|why| {
                        let what =
                            format!("the {name} in line {line} has {id} of {source}, but {why}");
                        let advice =
                            format!("--{name}-schema SUBJECT encodes {name}_decoded instead");
                        self.failure(part, Exit::Usage, &what).detail(&advice)
                    })?;
                self.unknown_ids[part as usize] += usize::from(!is_known);
            }
        }
        Ok(())
    }

    async fn encode_part(
        &mut self,
        part: RecordPart,
        batch: &mut [NewRecord],
    ) -> Result<(), Failure> {
        if let Some(None) = self.schemas[part as usize] {
            return Ok(());
        }
        let (choice, name) = (self.args.schema(part), part.name());
        let (mut lines, mut documents) = (Vec::new(), Vec::new());
        for NewRecord { line, key, value, headers, .. } in batch {
            let field = if part == RecordPart::Key { key } else { value };
            if let Some(bytes) = field.as_mut().filter(|it| choice.applies_to(part, it, headers)) {
                // Readers would prefer a copied header to the new prefix.
                headers.retain(|header| header.0 != part.header());
                lines.push(*line);
                documents.push(bytes);
            }
        }
        if documents.is_empty() {
            return Ok(());
        }
        let Some(schema) = self.schema(part).await? else { return Ok(()) };
        self.codec.encode(&schema, &mut documents).await.map_err(|(index, why)| {
            let (source, line) = (source_name(self.args.file.as_deref()), lines[index]);
            let message = format!("{source}, line {line}: cannot encode the {name} with {why}");
            self.failure(part, Exit::Usage, &message)
        })
    }

    async fn schema(&mut self, part: RecordPart) -> Result<Option<WriterSchema>, Failure> {
        if let Some(known) = &self.schemas[part as usize] {
            return Ok(known.clone());
        }
        let (name, args) = (part.name(), self.args);
        let found = self.codec.resolve(args.schema(part), &args.topic, part).await;
        let found = found.map_err(|why| self.lookup_failure(part, &why))?;
        match &found {
            Some(schema) => note(&printable(&format!("{name}s are encoded with {schema}"))),
            None => Box::pin(self.require_plain(part)).await?,
        }
        self.schemas[part as usize] = Some(found.clone());
        // Otherwise a file with null keys would be checked to its end before the first write.
        if matches!(self.schemas, [None, Some(None)]) && Box::pin(self.has_plain_keys()).await {
            self.schemas[RecordPart::Key as usize] = Some(None);
        }
        Ok(found)
    }

    /// Returns whether keys are sure to need no schema. Any doubt is reported at the first key.
    async fn has_plain_keys(&self) -> bool {
        let (part, topic) = (RecordPart::Key, &self.args.topic);
        let Some(sample) = &self.sample else { return false };
        matches!(self.codec.resolve(self.args.schema(part), topic, part).await, Ok(None))
            && matches!(sample.evidence(Some(&self.codec), topic, part).await, Ok(None))
    }

    /// Refuses to write without a schema if the topic's consumers seem to expect one.
    async fn require_plain(&mut self, part: RecordPart) -> Result<(), Failure> {
        let name = part.name();
        let topic = &self.args.topic;
        let sample = match self.sample.take() {
            Some(sample) => sample,
            None => self.read_sample().await,
        };
        let evidence = self.sample.insert(sample).evidence(Some(&self.codec), topic, part).await;
        let Some(evidence) = evidence.map_err(|why| self.lookup_failure(part, &why))? else {
            return Ok(());
        };
        let fact = evidence.describe(topic, part);
        if matches!(evidence, SchemaEvidence::Undecoded(_)) {
            note(&format!("{fact}, but can't be decoded; new {name}s are written as they are"));
            return Ok(());
        }
        let message = format!("{fact}, so consumers may fail at {name}s without a schema");
        let choice = for_this_cluster(Advice::of_node(&evidence.choice()));
        let advice = format!("to encode them, set --{name}-schema to {choice}");
        Err(self.failure(part, Exit::Usage, &message).detail(&advice))
    }

    /// A producer need not have the right to read, so a failure is only noted.
    async fn read_sample(&self) -> RecordSample {
        let topic = &self.args.topic;
        let mut sample = RecordSample::default();
        let read = async {
            let cluster = connect(&self.args.brokers).await?;
            let mut recent = RecentRecords::open(cluster, topic, ReadLimits::COMMAND).await?;
            while let Some(records) = recent.read().await? {
                sample.add(Some(&self.codec), topic, &records).await;
            }
            Ok::<(), Failure>(())
        };
        if let Err(Failure::Message { message, .. }) = read.await {
            note(&format!("cannot check whether the records of {topic} have a schema: {message}"));
        }
        sample
    }

    fn lookup_failure(&self, part: RecordPart, why: &str) -> Failure {
        self.failure(
            part,
            Exit::Failed,
            &format!("cannot choose the {}s' schema: {why}", part.name()),
        )
    }

    fn failure(&self, part: RecordPart, exit: Exit, message: &str) -> Failure {
        let (failure, name) = (Failure::new(exit, printable(message)), part.name());
        match self.args.schema(part).is_explicit() {
            true => failure,
            false => failure.detail(&format!("--{name}-schema none writes {name}s as they are")),
        }
    }
}
