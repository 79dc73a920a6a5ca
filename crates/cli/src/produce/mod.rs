//! `tidelog produce`: writes input lines to a topic and reports how many were written.

mod encoder;
mod input;
mod json_input;
mod summary;

use std::{
    future::ready,
    io::{self, IsTerminal as _},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use memchr::memmem::Finder;
use tidelog_admin::{
    command_error::{Exit, Failure},
    produce::{
        NewRecord, Produced, now_ms,
        partitioner::{Partitioner, Queues},
        partitioner_for,
        request_sender::Writer,
    },
    text::parse_pair,
    topic::create_delete::create_one,
};
use tidelog_base::heap_trim;
use tidelog_client::{Cluster, request_builders::NewTopic, shutdown_signal};
use tidelog_records::{RecordPart, SchemaChoice};
use tidelog_types::Compression;
use tokio::{select, task::spawn_blocking};

use self::{
    encoder::Encoder,
    input::{Chunk, Chunks, ParseOptions},
};
use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output, parse_separator},
    output::{self, note},
    schema_registry::RegistryArgs,
};

const EXAMPLES: &str = "\
Examples:
  tidelog produce orders orders.txt               one record for each line of a file
  echo hello | tidelog produce greetings --create
  tidelog produce orders -K : orders.txt          lines such as customer-7:two apples
  tidelog produce orders orders.jsonl --schema-registry http://localhost:8081
  tidelog consume a -o json | tidelog produce b --input json --keep-partitions";

/// How much of a file stays in memory after its check, so that it isn't encoded again.
const CHECKED_BYTES_MAX: usize = 128 << 20;
/// The allocator keeps smaller blocks, so that the kernel doesn't clear new pages for each batch.
pub(crate) const REUSED_BLOCK_BYTES: i32 = 16 << 20;
/// The minimum interval between checks of whether unreachable partitions are back.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Arguments of `tidelog produce`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ProduceArgs {
    /// The topic
    #[arg(value_name = "TOPIC")]
    pub topic: String,
    /// File to read; standard input if not given
    #[arg(value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// How the input is split into records
    #[arg(long, value_enum, default_value_t)]
    pub input: Input,
    /// Text between key and value in each line, such as : or '\t'
    #[arg(long, short = 'K', value_name = "TEXT",
        value_parser = parse_separator)]
    pub key_separator: Option<String>,
    /// Key of every record
    #[arg(long, short, value_name = "TEXT", conflicts_with = "key_separator")]
    pub key: Option<String>,
    /// Header of every record; can be repeated
    #[arg(long = "header", short = 'H', value_name = "NAME=VALUE", value_parser = parse_pair)]
    pub headers: Vec<(String, String)>,
    /// Partition for every record; chosen by their keys if not given
    #[arg(long, short, value_name = "NUMBER")]
    pub partition: Option<i32>,
    /// With --input json, write each record to the partition that it came from
    #[arg(long, conflicts_with = "partition")]
    pub keep_partitions: bool,
    /// Text that stands for null. In a compacted topic, a null value deletes its key
    #[arg(long, value_name = "TEXT")]
    pub null: Option<String>,
    /// The schema registry.
    #[command(flatten)]
    pub registry: RegistryArgs,
    /// The schema that encodes each value, which must then be JSON: latest, a schema id, SUBJECT,
    /// SUBJECT:VERSION or none. auto is the latest of TOPIC-value, or none in a plain topic
    #[arg(long, value_name = "SCHEMA", default_value = "auto")]
    pub value_schema: SchemaChoice,
    /// The schema that encodes each key, as for --value-schema
    #[arg(long, value_name = "SCHEMA", default_value = "auto")]
    pub key_schema: SchemaChoice,
    /// How to compress batches
    #[arg(long, short = 'z', value_enum, default_value_t)]
    pub compression: Codec,
    /// Create the topic if it is missing, with the broker's defaults
    #[arg(long)]
    pub create: bool,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// The way the input is split into records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum Input {
    /// Each line is a record.
    #[default]
    Lines,
    /// Each record is a JSON object, as `consume -o json`, `kcat -J` and rpk print it.
    Json,
    /// The whole input is one record.
    Whole,
}

/// The compression codec for batches.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
#[allow(missing_docs, reason = "the names are the codecs' own")]
pub enum Codec {
    #[default]
    None,
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

impl From<Codec> for Compression {
    fn from(codec: Codec) -> Compression {
        match codec {
            Codec::None => Compression::None,
            Codec::Gzip => Compression::Gzip,
            Codec::Snappy => Compression::Snappy,
            Codec::Lz4 => Compression::Lz4,
            Codec::Zstd => Compression::Zstd,
        }
    }
}

pub(crate) async fn run(args: &ProduceArgs) -> Result<(), Failure> {
    if args.key_separator.is_some() && args.input != Input::Lines {
        return Err(Failure::new(Exit::Usage, "--key-separator requires --input lines"));
    }
    if args.keep_partitions && args.input != Input::Json {
        return Err(Failure::new(Exit::Usage, "--keep-partitions requires --input json"));
    }
    heap_trim::release_large_blocks(REUSED_BLOCK_BYTES);
    let named = args.registry.codec(&args.brokers)?;
    let mut cluster = connect(&args.brokers).await?;
    let names_schema = RecordPart::BOTH.into_iter().any(|part| args.schema(part).is_explicit());
    let built_in = args.registry.built_in_codec(&mut cluster, &args.brokers, names_schema).await?;
    let encoder = Encoder::open(args, named.or(built_in)).await?;
    let (writer, partitioner) = open(args, cluster).await?;
    let rules = ParseOptions {
        input: args.input,
        key_separator: args.key_separator.as_ref().map(|text| Finder::new(text).into_owned()),
        null: args.null.clone(),
        kept_partitions: args.keep_partitions.then_some(partitioner.partitions.len()),
        prefers_decoded: RecordPart::BOTH.map(|part| args.schema(part).is_explicit()),
        skipped_lines: 0,
    };
    let mut producer = Producer::new(args, writer, partitioner, encoder);
    let mut chunks = input::read(args.file.as_deref(), rules.clone())?;
    let checked = producer.check_file(&mut chunks, rules).await;
    let checked = checked.map_err(|it| producer.with_progress_tip(it))?;
    let is_typed = args.file.is_none() && io::stdin().is_terminal();
    if is_typed {
        note("each line is a record; Ctrl-D ends the input");
    }
    shutdown_signal::listen(move || {
        if is_typed {
            note(""); // start a new line after the terminal's `^C`
        }
    })?;
    let done = producer.write_all(checked, chunks).await;
    let produced = Produced::new(&args.topic, &producer.writer.written);
    match args.output {
        Output::Table => output::text(&summary::to_text(&produced))?,
        Output::Json => output::json(&produced)?,
    }
    done
}

fn last_line(chunks: &[Chunk]) -> u64 {
    let last = chunks.last().and_then(|chunk| chunk.last());
    last.map_or(0, |record| record.line + record.further_lines)
}

impl ProduceArgs {
    fn schema(&self, part: RecordPart) -> &SchemaChoice {
        if part == RecordPart::Key { &self.key_schema } else { &self.value_schema }
    }
}

/// Looks up the topic, creating it with `--create`, and sets up the writer and the partitioner.
async fn open(args: &ProduceArgs, mut cluster: Cluster) -> Result<(Writer, Partitioner), Failure> {
    let topics = std::slice::from_ref(&args.topic);
    match cluster.find_topics(topics).await.map_err(Failure::from) {
        Err(Failure::Message { exit: Exit::NotFound, .. }) if args.create => {
            let new = NewTopic {
                name: &args.topic,
                partitions: -1,
                replication_factor: -1,
                configs: &[],
            };
            create_one(&mut cluster, &new, true).await?;
        }
        Err(failure @ Failure::Message { exit: Exit::NotFound, .. }) => {
            return Err(failure.append_tip("--create creates it"));
        }
        result => result?,
    }
    let partitioner = partitioner_for(&mut cluster, &args.topic, args.partition).await?;
    let writer = Writer::new(cluster, args.topic.clone(), args.compression.into()).await?;
    Ok((writer, partitioner))
}

struct Producer<'a> {
    args: &'a ProduceArgs,
    writer: Writer,
    partitioner: Partitioner,
    encoder: Option<Encoder<'a>>,
    /// The batches of the next write, and the number of their last input line.
    assigned: Option<(Queues, u64)>,
    /// The number of the last input line handed to the writer.
    last_line: u64,
    /// The time at which to recheck unreachable partitions.
    recheck_at: Instant,
    /// Whether the user was told that copied records change their partitions.
    has_noted_moves: bool,
}

impl<'a> Producer<'a> {
    fn new(
        args: &'a ProduceArgs,
        writer: Writer,
        partitioner: Partitioner,
        encoder: Option<Encoder<'a>>,
    ) -> Producer<'a> {
        let recheck_at = Instant::now() + RECHECK_INTERVAL;
        Producer {
            args,
            writer,
            partitioner,
            encoder,
            assigned: None,
            last_line: 0,
            recheck_at,
            has_noted_moves: false,
        }
    }

    /// Encodes a file without writing it, so that nothing is written if a record doesn't fit its
    /// schema. A pipe can be read only once. Returns the file's beginning, prepared and grouped for
    /// its writes. `input` continues after that.
    async fn check_file(
        &mut self,
        input: &mut Chunks,
        rules: ParseOptions,
    ) -> Result<Vec<Vec<Chunk>>, Failure> {
        let mut checked = Vec::<Vec<Chunk>>::new();
        let file = self.args.file.as_deref().filter(|it| *it != Path::new("-") && it.is_file());
        let (mut bytes, mut room) = (0, 0);
        while file.is_some() && self.encoder.as_ref().is_some_and(|encoder| !encoder.is_idle()) {
            let mut chunks = input.next().await?;
            if chunks.is_empty() {
                break;
            }
            self.prepare(&mut chunks).await?;
            for chunk in chunks {
                let chunk_bytes = input::memory_bytes(&chunk);
                bytes += chunk_bytes;
                if bytes > CHECKED_BYTES_MAX {
                    break;
                }
                // Each write waits for a sync, so it takes as many chunks as it can.
                match checked.last_mut() {
                    Some(write) if chunk_bytes <= room => write.push(chunk),
                    _ => {
                        room = input::QUEUED_BYTES_MAX;
                        checked.push(vec![chunk]);
                    }
                }
                room = room.saturating_sub(chunk_bytes);
            }
        }
        if bytes > CHECKED_BYTES_MAX {
            let skipped_lines = checked.last().map_or(0, |chunks| last_line(chunks));
            *input = input::read(file, ParseOptions { skipped_lines, ..rules })?;
        }
        Ok(checked)
    }

    /// Writes the checked chunks, and then the others as they arrive, until the input ends.
    async fn write_all(
        &mut self,
        checked: Vec<Vec<Chunk>>,
        mut input: Chunks,
    ) -> Result<(), Failure> {
        for chunks in checked {
            if shutdown_signal::is_requested() {
                return Err(Failure::Silent(Exit::Interrupted));
            }
            self.assign_during_write(chunks).await?;
        }
        loop {
            let read = select! {
                biased;
                () = shutdown_signal::requested() => return Err(Failure::Silent(Exit::Interrupted)),
                read = input.next() => read,
                // No record waits for further input.
                () = ready(()), if self.assigned.is_some() => {
                    self.write_assigned().await?;
                    continue;
                }
            };
            let prepared = match read {
                Ok(mut chunks) => self.prepare(&mut chunks).await.map(|()| chunks),
                failed => failed,
            };
            match prepared {
                Ok(chunks) if !chunks.is_empty() => self.assign_during_write(chunks).await?,
                end => {
                    self.write_assigned().await?;
                    return end.map(drop).map_err(|failure| self.with_progress_tip(failure));
                }
            }
        }
    }

    /// Applies the flags and the schemas to records.
    async fn prepare(&mut self, chunks: &mut [Chunk]) -> Result<(), Failure> {
        let own = self.args.headers.iter();
        let own: Vec<_> =
            own.map(|(name, value)| (name.clone(), Some(value.clone().into_bytes()))).collect();
        let key = self.args.key.clone().map(Bytes::from);
        for records in chunks {
            if !own.is_empty() {
                records.iter_mut().for_each(|record| record.headers.extend_from_slice(&own));
            }
            if key.is_some() {
                records.iter_mut().for_each(|record| record.key.clone_from(&key));
            }
            if let Some(encoder) = &mut self.encoder {
                encoder.encode(records).await?;
            }
        }
        Ok(())
    }

    /// Groups prepared records into batches on another thread, and writes the previous ones.
    async fn assign_during_write(&mut self, mut chunks: Vec<Chunk>) -> Result<(), Failure> {
        let last_line = last_line(&chunks);
        if self.args.input == Input::Json && !self.args.keep_partitions {
            for record in chunks.iter_mut().flatten() {
                if let Some(source) = record.partition.take() {
                    self.note_if_moved(record, source);
                }
            }
        }
        if self.args.partition.is_none() && chunks.iter().flatten().any(|it| it.key.is_none()) {
            self.refresh_reachable().await;
        }
        let mut partitioner = self.partitioner.clone();
        let assigning = spawn_blocking(move || {
            let queues = partitioner.assign(chunks.into_iter().flatten(), now_ms());
            (partitioner, queues)
        });
        self.write_assigned().await?;
        let (partitioner, queues) = assigning.await.expect("the partitioner must not panic");
        (self.partitioner, self.assigned) = (partitioner, Some((queues, last_line)));
        Ok(())
    }

    async fn write_assigned(&mut self) -> Result<(), Failure> {
        let Some((queues, last_line)) = self.assigned.take() else { return Ok(()) };
        self.last_line = last_line;
        let file = self.args.file.as_deref().filter(|file| *file != Path::new("-"));
        let file = file.filter(|_| self.args.input != Input::Whole);
        let file = file.map(|file| file.display().to_string());
        let written = self.writer.write(queues.clone()).await;
        // The copy has shared the records, so that freeing them doesn't delay the next requests.
        spawn_blocking(|| drop(queues));
        written.map_err(|incomplete| incomplete.explain(self.last_line, file.as_deref()))
    }

    /// Notes the first copied record that may not return to its partition. Producers choose
    /// partitions differently, so a key's old and new records could end up in two.
    fn note_if_moved(&mut self, record: &NewRecord, source: i32) {
        let is_expected = self.has_noted_moves || self.args.partition.is_some();
        if !is_expected && !self.partitioner.chooses(record.key.as_deref(), source) {
            self.has_noted_moves = true;
            note(&format!(
                "from line {} on, records may not be written to their original partitions; \
                 --keep-partitions keeps them",
                record.line
            ));
        }
    }

    /// Refreshes the set of reachable partitions when needed, so that records without a key avoid
    /// brokers that are down.
    async fn refresh_reachable(&mut self) {
        let began = Instant::now();
        let is_due = self.partitioner.has_unreachable() && began >= self.recheck_at;
        if !is_due && !self.writer.has_closed_connection() {
            return;
        }
        let reachable = self.writer.reachable(&self.partitioner.partitions).await;
        if !reachable.is_empty() {
            self.partitioner.set_reachable(reachable);
        }
        // An unresponsive broker costs at most a tenth of the run time.
        self.recheck_at = Instant::now() + RECHECK_INTERVAL.max(10 * began.elapsed());
    }

    /// Adds a tip to an input error, saying which lines were written before it.
    fn with_progress_tip(&self, failure: Failure) -> Failure {
        failure.tip(match self.last_line {
            0 => "nothing was written".to_owned(),
            1 => "line 1 is in the topic; no other line is".to_owned(),
            last => format!("lines 1 to {last} are in the topic; no other line is"),
        })
    }
}

#[cfg(test)]
mod tests;
