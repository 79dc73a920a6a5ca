//! `tidelog consume`: prints records from a start position, up to an end or indefinitely.

mod format;
mod printer;
mod share_member;
mod stable_offsets;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, IsTerminal as _},
    slice,
};

use clap::{Args, ValueEnum};
use futures_util::future::join_all;
use tidelog_admin::{
    advice,
    advice::{Advice, suggest},
    command_error::{Exit, Failure},
    consume::{
        partition_buffer::PartitionBuffer,
        topic_reader::{FailedPartition, REFRESH_INTERVAL, ReadLimits, Reader},
    },
    group::{queries, require_empty, running_reset, share::SHARE},
    offset_argument::{self, Position},
    offset_lookup::{self, Isolation, OffsetRange, Offsets, Partition, select_partitions},
    transaction::show_partitions,
};
use tidelog_base::heap_trim;
use tidelog_client::{Cluster, shutdown_signal};
use tidelog_protocol::batch::record_iterator::KeyedRecord;
use tokio::{select, sync::Mutex};

use self::{
    format::{Format, PLACEHOLDERS, RecordSource, Token},
    printer::{Printer, UndecodedRecord},
};
use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, parse_separator},
    connection_flags::for_this_cluster,
    output::note,
    produce::REUSED_BLOCK_BYTES,
    schema_registry::RegistryArgs,
};

/// The maximum number of unreadable partitions listed in an error, after the first.
const UNREADABLE_LISTED_MAX: usize = 9;
/// The number and the size of the records that are decoded together.
const BATCH_RECORDS_MAX: u64 = 1024;
const BATCH_BYTES_MAX: usize = 1 << 20;

const EXAMPLES: &str = "\
Examples:
  tidelog consume orders                         all records until now
  tidelog consume orders --from -10 --follow     the last ten of each partition, then new ones
  tidelog consume orders --from \"yesterday 12:00\" --until today
  tidelog consume orders --format '%d %k %s\\n'   with times and keys
  tidelog consume orders --group billing -n 100  the next hundred for this group
  tidelog consume jobs --share-group workers -f  as one of several workers on a queue
  tidelog consume orders -o json                 for programs
  tidelog consume orders refunds --format '%t %s\\n'
  tidelog consume orders --schema-registry http://localhost:8081 --filter value.status=paid";

/// Arguments of `tidelog consume`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ConsumeArgs {
    /// The topics
    #[arg(value_name = "TOPIC", required = true, value_parser = parse_topic)]
    pub topics: Vec<String>,
    /// Where to begin: start, end, an offset, -N for N records before the end, or a time
    /// [default: start]
    #[arg(long, value_name = "POSITION")]
    #[arg(value_parser = offset_argument::parse, allow_hyphen_values = true)]
    pub from: Option<Position>,
    /// Stop before this position, written as for --from; end is the current end offset
    #[arg(long, value_name = "POSITION", default_value = "end", conflicts_with = "follow")]
    #[arg(value_parser = offset_argument::parse, allow_hyphen_values = true)]
    pub until: Position,
    /// Wait for new records until Ctrl-C
    #[arg(long, short)]
    pub follow: bool,
    /// Stop after this many records
    #[arg(long, short = 'n', value_name = "NUMBER")]
    pub max: Option<u64>,
    /// Limit the command to this partition; can be repeated
    #[arg(long, short, value_name = "NUMBER")]
    pub partition: Vec<i32>,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: ConsumeOutput,
    /// Print the key and this text before each value
    #[arg(long, short = 'K', value_name = "TEXT",
        value_parser = parse_separator)]
    pub key_separator: Option<String>,
    /// The template for each record
    #[arg(long, short = 'F', value_name = "TEXT", conflicts_with_all = ["key_separator", "output"],
          help = format!("Print each record in this format: {PLACEHOLDERS}"))]
    pub format: Option<String>,
    /// Print only records that contain this text, or that meet a condition such as
    /// value.status=paid, 'value.total>5', key!=7 or
    /// header.source=shop; if repeated, all must match
    #[arg(long, value_name = "TEXT", conflicts_with = "share_group", allow_hyphen_values = true)]
    pub filter: Vec<String>,
    /// The schema registry.
    #[command(flatten)]
    pub registry: RegistryArgs,
    /// Let a group continue past records that their schema can't decode, instead of stopping. They
    /// are printed and searched as hex
    #[arg(long)]
    pub skip_undecodable: bool,
    /// How keys are read: auto, text, json, hex or integer
    #[arg(long, value_name = "FORMAT", default_value = "auto")]
    pub key_format: tidelog_records::Format,
    /// How values are read: auto, text, json, hex or integer
    #[arg(long, value_name = "FORMAT", default_value = "auto")]
    pub value_format: tidelog_records::Format,
    /// What to print for a key or value that is null
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub null: String,
    /// Continue where this group stopped, and commit what was read. Partitions without a committed
    /// offset begin at --from
    #[arg(long, short, value_name = "GROUP")]
    pub group: Option<String>,
    /// Join this share group, and accept each record once it is printed. Without --follow, stop
    /// when no record has come for two seconds
    #[arg(long, value_name = "GROUP",
        conflicts_with_all = ["group", "from", "until", "partition", "read_uncommitted"])]
    pub share_group: Option<String>,
    /// Also print records of transactions that are open or were aborted
    #[arg(long)]
    pub read_uncommitted: bool,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// The output format of `tidelog consume`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum ConsumeOutput {
    /// Each value on a line.
    #[default]
    Lines,
    /// A JSON object per line, with all fields of the record.
    Json,
}

pub(crate) async fn run(args: &ConsumeArgs) -> Result<(), Failure> {
    heap_trim::release_large_blocks(REUSED_BLOCK_BYTES);
    let mut printer = Printer::new(args)?;
    let topics = Vec::from_iter(BTreeSet::from_iter(&args.topics));
    match (&args.share_group, &topics[..]) {
        (Some(group), [topic]) => return share_member::run(args, (group, topic), printer).await,
        (Some(_), _) => return Err(Failure::new(Exit::Usage, "--share-group reads one topic")),
        (None, _) => {}
    }
    let mut opened = Vec::new();
    for topic in topics {
        let mut cluster = connect(&args.brokers).await?;
        printer.find_registry(args, &mut cluster).await?;
        opened.push((topic, open(args, cluster, topic).await?));
    }
    shutdown_signal::listen(|| ())?;
    let printer = &Mutex::new(printer);
    let readers = opened.into_iter().map(|(topic, (reader, committed))| async move {
        let result = print(args, topic, printer, reader, committed).await;
        // With `--follow`, the error would never be shown otherwise.
        if result.is_err() && args.follow {
            printer.lock().await.remaining = 0;
        }
        result
    });
    join_all(readers).await.into_iter().collect::<Result<(), _>>()?;
    let printer = printer.lock().await;
    let has_printed = printer.remaining < args.max.unwrap_or(u64::MAX);
    if !has_printed && args.max != Some(0) && !args.follow && io::stderr().is_terminal() {
        note(&for_this_cluster(args.empty_result()));
    }
    printer.note_suggestions();
    Ok(())
}

/// Writes the records of a stored batch, from offset `start` on, as `consume -o json` does.
///
/// # Errors
/// Fails if the batch is corrupt or writing to `out` fails.
pub fn write_batch_json(
    out: &mut impl io::Write,
    (topic, partition): (&str, i32),
    start: i64,
    batch: Vec<u8>,
) -> io::Result<()> {
    let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
    let mut log = PartitionBuffer::new(partition, start, None, i64::MAX);
    log.apply_fetch(batch.into(), &[], i64::MAX).map_err(invalid)?;
    while log.peek().map_err(invalid)?.is_some() {
        let record = log.pop().expect("a peeked record must still be buffered");
        Format::Json.write(out, RecordSource { topic, partition }, (&record, None), "")?;
    }
    Ok(())
}

impl ConsumeArgs {
    fn format(&self) -> Result<Format, Failure> {
        match (&self.format, self.output) {
            (Some(template), _) => parse_template(template, self.has_group()).map(Format::Text),
            (None, ConsumeOutput::Json) => Ok(Format::Json),
            (None, ConsumeOutput::Lines) => Ok(Format::line(self.key_separator.as_deref())),
        }
    }

    fn has_group(&self) -> bool {
        self.group.is_some() || self.share_group.is_some()
    }

    /// Says why the command has printed no record.
    fn empty_result(&self) -> Advice {
        if !self.filter.is_empty() {
            "no record in the range matches --filter".into()
        } else if self.from.is_some() || self.until != Position::End {
            let describe = suggest("topic describe").operand(&self.topics[0]);
            advice!["the range is empty; ", describe, " shows which offsets exist"]
        } else if self.group.is_some() {
            "the range is empty: the group has no records left to read; --follow waits for more"
                .into()
        } else {
            "the range is empty: there are no records; --follow waits for new ones".into()
        }
    }
}

/// Rejects a template that shows nothing of the records, if a group would commit past them.
fn parse_template(template: &str, has_group: bool) -> Result<Vec<Token>, Failure> {
    let problem = |why: &str| format!("--format {template:?}: {why}");
    let tokens = format::parse(template).map_err(|why| Failure::new(Exit::Usage, problem(&why)))?;
    let problem = problem("it has no placeholder, so it prints nothing of the records");
    let tip = "-o json prints JSON, and --format '%k %s\\n' prints keys and values";
    let is_only_words = format::is_only_words(&tokens);
    if has_group && (is_only_words || tokens.is_empty()) {
        return Err(Failure::new(Exit::Usage, problem).tip(tip));
    }
    if is_only_words {
        note(&format!("warning: {problem}; {tip}"));
    }
    Ok(tokens)
}

/// Rejects a template in place of a topic. In kcat and rpk, `-f` takes a template.
fn parse_topic(text: &str) -> Result<String, &'static str> {
    match text.contains('%') {
        true => Err("a template goes after --format or -F; -f means --follow"),
        false => Ok(text.to_owned()),
    }
}

/// Resolves the start and end offset of each partition, and fetches the group's committed offsets.
async fn open(
    args: &ConsumeArgs,
    mut cluster: Cluster,
    topic: &String,
) -> Result<(Reader, Offsets), Failure> {
    cluster.find_topics(slice::from_ref(topic)).await?;
    let topic_id = match args.follow || args.group.is_some() {
        true => cluster.topic_id(topic, None).await?,
        false => None,
    };
    let partitions: Vec<Partition> = select_partitions(&cluster, topic, &args.partition)?;
    let isolation = match args.read_uncommitted {
        true => Isolation::ReadUncommitted,
        false => Isolation::ReadCommitted,
    };
    // This may wait, so it comes first: an older end offset would move the group backwards.
    let committed = match &args.group {
        Some(group) => committed_of_empty_group(&mut cluster, group, &partitions).await?,
        None => Offsets::new(),
    };
    let ranges = offset_lookup::offset_ranges(&mut cluster, &partitions, isolation).await?;
    require_within_logs(&mut cluster, &committed, &ranges).await?;
    let from = args.from.unwrap_or(Position::Start);
    let mut starts = offset_lookup::resolve(&mut cluster, &ranges, from).await?;
    if args.from.is_some() && partitions.iter().any(|it| committed.contains_key(it)) {
        note(&for_this_cluster(advice![
            format!("warning: --from has no effect where the group has an offset in {topic}; "),
            suggest("group reset"),
            " changes offsets"
        ]));
    }
    if let (Some(_), Position::Offset(offset)) = (&args.group, from)
        && starts.iter().any(|(it, start)| *start < offset && !committed.contains_key(it))
    {
        note(&format!("warning: the group skips all of a partition that ends before {offset}"));
    }
    for (partition, start) in &mut starts {
        // A fetch below the log start shows the user and the broker what the group has missed.
        *start = committed.get(partition).map_or(*start, |it| ranges[partition].end.min(*it));
    }
    let ends = offset_lookup::resolve(&mut cluster, &ranges, args.until).await?;
    if !args.read_uncommitted && !args.follow && args.until == Position::End {
        note_open_transactions(&mut cluster, &partitions).await;
    }
    let log = |(partition, start): (&Partition, &i64)| {
        let (end, log_end) = (ends[partition], ranges[partition].end);
        PartitionBuffer::new(partition.1, *start, (!args.follow).then_some(end), log_end)
    };
    let logs: Vec<PartitionBuffer> = starts.iter().map(log).collect();
    let reader = Reader::new(cluster, topic.clone(), isolation, logs, ReadLimits::COMMAND);
    Ok((reader.with_topic_id(topic_id), committed))
}

/// Fails if the group's offset is beyond a log's end, where it would skip the next records.
async fn require_within_logs(
    cluster: &mut Cluster,
    committed: &Offsets,
    stable: &BTreeMap<Partition, OffsetRange>,
) -> Result<(), Failure> {
    let is_beyond = |(partition, range): &(&Partition, &OffsetRange)| {
        committed.get(*partition).is_some_and(|offset| *offset > range.end)
    };
    let doubtful = Vec::from_iter(stable.iter().filter(is_beyond).map(|(it, _)| it.clone()));
    if doubtful.is_empty() {
        return Ok(());
    }
    let ranges =
        offset_lookup::offset_ranges(cluster, &doubtful, Isolation::ReadUncommitted).await?;
    let Some((key @ (topic, partition), range)) = ranges.iter().find(is_beyond) else {
        return Ok(());
    };
    let (offset, end) = (committed[key], range.end);
    let text = format!("the group has offset {offset} in {topic}-{partition}, which ends at {end}");
    Err(Failure::new(Exit::Failed, text).tip(advice![
        "records were lost, as in an unclean election, and new ones reuse their offsets. Choose \
         where to continue with ",
        suggest("group reset")
    ]))
}

/// Explains why the command will stop before the newest records of some partitions.
async fn note_open_transactions(cluster: &mut Cluster, partitions: &[Partition]) {
    let blocked = offset_lookup::blocked_partitions(cluster, partitions).await;
    if !blocked.is_empty() {
        note(&format!(
            "reading stops at an open transaction in {}; --read-uncommitted reads past it",
            show_partitions(&blocked)
        ));
    }
}

/// Fetches a group's stable offsets. Fails if the group has active members.
async fn committed_of_empty_group(
    cluster: &mut Cluster,
    name: &str,
    partitions: &[Partition],
) -> Result<Offsets, Failure> {
    if let Some(group) = queries::describe(cluster, name).await? {
        if group.kind == SHARE {
            let failure = Failure::new(Exit::Usage, format!("{name} is a share group"));
            return Err(failure.tip("use --share-group instead of --group"));
        }
        require_empty(&group, "consume with this group")?;
        running_reset::require_none_rejoining(cluster, name).await?;
    }
    stable_offsets::stable_committed(cluster, name, partitions).await
}

/// Ignores a missing response: the broker may be restarting, and the next tick retries. The fetch
/// path reports a broker that stays unavailable.
fn ignore_unavailable(result: Result<(), Failure>) -> Result<(), Failure> {
    match result {
        Err(Failure::Message { exit: Exit::Unavailable, .. }) => Ok(()),
        result => result,
    }
}

async fn print(
    args: &ConsumeArgs,
    topic: &str,
    printer: &Mutex<Printer>,
    mut reader: Reader,
    mut committed: Offsets,
) -> Result<(), Failure> {
    let prefix = if args.topics.len() > 1 { format!("{topic}: ") } else { String::new() };
    let mut refresh_timer = tokio::time::interval(REFRESH_INTERVAL);
    refresh_timer.reset();
    let mut read = Ok(());
    while read.is_ok() && !reader.is_done() && !shutdown_signal::is_requested() {
        reader.notes.drain(..).for_each(|text| note(&format!("{prefix}{text}")));
        let mut printer = printer.lock().await;
        if printer.remaining == 0 {
            break;
        }
        // A group commits what was taken, so that must not be more than can be printed.
        let records_max = if args.group.is_some() { printer.remaining } else { u64::MAX };
        let (partitions, records) = take_records(&mut reader, records_max);
        if !records.is_empty() {
            let stop = printer.print(topic, &partitions, &records).await?;
            if let Some(UndecodedRecord { index, failure }) = stop {
                rewind(&mut reader, &partitions[index..], &records[index..]);
                read = Err(failure);
            }
            continue;
        }
        // Flush before blocking, so that records already fetched appear at once.
        printer.flush()?;
        drop(printer);
        read = select! {
            biased;
            () = shutdown_signal::requested() => Ok(()),
            fetched = reader.fetch() => fetched,
            _ = refresh_timer.tick(), if args.follow => {
                run_periodic_tasks(args, &mut reader, &mut committed).await
            }
        };
    }
    printer.lock().await.flush()?;
    let remaining = printer.lock().await.remaining;
    reader.notes.drain(..).for_each(|text| note(&format!("{prefix}{text}")));
    if let Some(group) = &args.group {
        // Commit even after a read error: printed records count as consumed.
        read = read.and(reader.commit(group, &mut committed).await);
    }
    read?;
    if shutdown_signal::is_requested() && !args.follow {
        return Err(Failure::Silent(Exit::Interrupted));
    }
    match std::mem::take(&mut reader.failed).as_slice() {
        [first, others @ ..] if remaining > 0 => {
            let is_offline = reader.is_offline(first.partition).await;
            Err(unreadable(args, topic, first, others, is_offline))
        }
        _ => Ok(()),
    }
}

/// Takes a batch of fetched records, and their partitions.
fn take_records(reader: &mut Reader, records_max: u64) -> (Vec<i32>, Vec<KeyedRecord>) {
    let (mut partitions, mut records, mut bytes) = (Vec::new(), Vec::new(), 0);
    while (records.len() as u64) < records_max.min(BATCH_RECORDS_MAX)
        && bytes < BATCH_BYTES_MAX
        && let Some((partition, record)) = reader.next_record()
    {
        bytes += record.info.bytes;
        partitions.push(partition);
        records.push(record);
    }
    (partitions, records)
}

/// Moves the reader back before records that were taken but not printed, so they aren't committed.
fn rewind(reader: &mut Reader, partitions: &[i32], records: &[KeyedRecord]) {
    let mut firsts = BTreeMap::new();
    for (partition, record) in partitions.iter().zip(records) {
        firsts.entry(*partition).or_insert(record.info.offset.0);
    }
    for (partition, offset) in firsts {
        reader.add(PartitionBuffer::new(partition, offset, None, i64::MAX));
    }
}

/// Runs the periodic tasks of `--follow`: discovers new partitions and commits offsets.
async fn run_periodic_tasks(
    args: &ConsumeArgs,
    reader: &mut Reader,
    committed: &mut Offsets,
) -> Result<(), Failure> {
    if args.partition.is_empty() {
        ignore_unavailable(reader.discover_partitions().await)?;
    }
    match &args.group {
        Some(group) => ignore_unavailable(reader.commit(group, committed).await),
        None => Ok(()),
    }
}

/// Builds the error that lists the unreadable partitions and offsets, with a tip on how to skip
/// them.
fn unreadable(
    args: &ConsumeArgs,
    topic: &str,
    first: &FailedPartition,
    others: &[FailedPartition],
    is_offline: bool,
) -> Failure {
    let describe = |FailedPartition { partition, offset, why }: &FailedPartition| {
        format!("cannot read partition {partition} of {topic} at offset {offset}: {why}")
    };
    let mut failure = Failure::new(Exit::Failed, describe(first));
    for other in others.iter().take(UNREADABLE_LISTED_MAX) {
        failure = failure.detail(&describe(other));
    }
    if others.len() > UNREADABLE_LISTED_MAX {
        let more = others.len() - UNREADABLE_LISTED_MAX;
        failure = failure.detail(&format!("and {more} more partitions"));
    }
    let partition = first.partition;
    if is_offline {
        return failure.tip(advice![
            format!("the broker refuses to read {topic}-{partition} at any offset. "),
            "On the broker's machine, ",
            suggest("wal inspect").without_flags(),
            " says what is damaged. If no replica or backup has the records, ",
            suggest("wal accept-loss").without_flags(),
            " on the stopped node discards them. See LogDamaged in docs/operations/runbooks.md"
        ]);
    }
    let resume_command = match &args.group {
        Some(group) => suggest("group reset")
            .flag("topic", topic)
            .words(format!("--partition {partition} --to OFFSET"))
            .operand(group),
        None => suggest("consume")
            .words(format!("--partition {partition} --from OFFSET"))
            .operand(topic),
    };
    failure.tip(advice![
        suggest("status"),
        " says what is wrong. If offsets are corrupt, the broker's log lists them, and ",
        resume_command,
        " skips them"
    ])
}
