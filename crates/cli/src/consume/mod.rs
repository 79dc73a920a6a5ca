//! `tidelog consume`: prints records, from a place in a topic to its end or on and on.

mod format;
mod log;
mod reader;

use std::io::{self, BufWriter, Write as _};

use clap::{Args, ValueEnum};
use tidelog_client::{Cluster, stop};
use tokio::select;

use crate::{
    args::BrokerArgs,
    cluster::connect,
    failure::{Exit, Failure},
    group::{ask, refuse_members},
    offsets::{self, Isolation, Offsets, Partition, Reach},
    position::{self, Position},
};
use format::{Format, PLACES, Piece, Place};
use log::PartitionLog;
use reader::{GivenUp, LOOK_AGAIN, Reader};

/// Partitions that are named at most, beside the first, where many cannot be read.
const GIVEN_UP_TOLD: usize = 9;

const EXAMPLES: &str = "\
Examples:
  tidelog consume orders                         all records until now
  tidelog consume orders --from -10 --follow     the last ten of each partition, then new ones
  tidelog consume orders --from \"yesterday 12:00\" --until today
  tidelog consume orders --format '%d %k %s\\n'   with times and keys
  tidelog consume orders --group billing -n 100  the next hundred for this group
  tidelog consume orders -o json                 for programs";

/// What to print, and how.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ConsumeArgs {
    /// The topic
    #[arg(value_name = "TOPIC")]
    pub topic: String,
    /// Where to begin: start, end, an offset, -N for N records before the end, or a time
    #[arg(long, value_name = "PLACE", default_value = "start", value_parser = position::parse,
          allow_hyphen_values = true)]
    pub from: Position,
    /// Stop before this place, given as for --from; end is where a partition ends right now
    #[arg(long, value_name = "PLACE", default_value = "end", value_parser = position::parse,
          allow_hyphen_values = true, conflicts_with = "follow")]
    pub until: Position,
    /// Wait for new records until Ctrl-C
    #[arg(long, short)]
    pub follow: bool,
    /// Stop after this many records
    #[arg(long, short = 'n', value_name = "NUMBER")]
    pub max: Option<u64>,
    /// Only this partition; can be repeated
    #[arg(long, short, value_name = "NUMBER")]
    pub partition: Vec<i32>,
    /// How to print
    #[arg(long, short, value_enum, default_value_t)]
    pub output: ConsumeOutput,
    /// Print the key and this text before each value
    #[arg(long, short = 'K', value_name = "TEXT", value_parser = crate::args::parse_separator)]
    pub key_separator: Option<String>,
    /// How to print each record, in places of its own
    #[arg(long, short = 'F', value_name = "TEXT", conflicts_with_all = ["key_separator", "output"],
          help = format!("Print each record in this format: {PLACES}"))]
    pub format: Option<String>,
    /// What to print for a key or value that is null
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub null: String,
    /// Continue where this group stopped, and commit what was read. Partitions without a committed
    /// offset begin at --from
    #[arg(long, short, value_name = "GROUP")]
    pub group: Option<String>,
    /// Also print records of transactions that are open or were aborted
    #[arg(long)]
    pub read_uncommitted: bool,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// How to print records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum ConsumeOutput {
    /// Each value on a line.
    #[default]
    Lines,
    /// A JSON object per line, with all fields of the record.
    Json,
}

pub(crate) async fn run(args: &ConsumeArgs) -> Result<(), Failure> {
    let format = args.format()?;
    let (reader, committed) = open(args).await?;
    stop::listen(|| ())?;
    print(args, &format, reader, committed).await
}

/// Writes the records of a stored batch, from offset `start` on, as `consume -o json` does.
///
/// # Errors
/// If the batch is damaged, or `out` fails.
pub fn write_batch_json(
    out: &mut impl io::Write,
    (topic, partition): (&str, i32),
    start: i64,
    batch: Vec<u8>,
) -> io::Result<()> {
    let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
    let mut log = PartitionLog::new(partition, start, None, i64::MAX);
    log.take(batch.into(), &[], i64::MAX).map_err(invalid)?;
    while log.peek().map_err(invalid)?.is_some() {
        let record = log.pop().expect("it was peeked at");
        Format::Json.write(out, Place { topic, partition }, &record, "")?;
    }
    Ok(())
}

impl ConsumeArgs {
    fn format(&self) -> Result<Format, Failure> {
        match (&self.format, self.output) {
            (Some(format), _) => {
                let pieces: Result<Vec<Piece>, String> = format::parse(format);
                let refuse = |why| Failure::new(Exit::Usage, format!("--format {format:?}: {why}"));
                Ok(Format::Text(pieces.map_err(refuse)?))
            }
            (None, ConsumeOutput::Json) => Ok(Format::Json),
            (None, ConsumeOutput::Lines) => Ok(Format::line(self.key_separator.as_deref())),
        }
    }
}

/// Finds out where to begin and to end in each partition, and what the group has committed.
async fn open(args: &ConsumeArgs) -> Result<(Reader, Offsets), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    cluster.find_topics(std::slice::from_ref(&args.topic)).await?;
    let partitions: Vec<Partition> = chosen(&cluster, &args.topic, &args.partition)?;
    let isolation = match args.read_uncommitted {
        true => Isolation::ReadUncommitted,
        false => Isolation::ReadCommitted,
    };
    let reaches = offsets::reaches(&mut cluster, &partitions, isolation).await?;
    let mut starts = offsets::find(&mut cluster, &reaches, args.from).await?;
    let committed = match &args.group {
        Some(group) => join(&mut cluster, group).await?,
        None => Offsets::new(),
    };
    for (partition, start) in &mut starts {
        let Reach { start: first, end } = reaches[partition];
        *start = committed.get(partition).map_or(*start, |offset| *offset.clamp(&first, &end));
    }
    let ends = offsets::find(&mut cluster, &reaches, args.until).await?;
    let log = |(partition, start): (&Partition, &i64)| {
        let (end, reached) = (ends[partition], reaches[partition].end);
        PartitionLog::new(partition.1, *start, (!args.follow).then_some(end), reached)
    };
    let logs: Vec<PartitionLog> = starts.iter().map(log).collect();
    Ok((Reader::new(cluster, args.topic.clone(), isolation, logs), committed))
}

/// What a group has committed, unless others read for it just now.
async fn join(cluster: &mut Cluster, name: &str) -> Result<Offsets, Failure> {
    if let Some(group) = ask::describe(cluster, name).await? {
        refuse_members(&group, "read for by this command")?;
    }
    ask::committed(cluster, name).await
}

/// The partitions that were asked for, or all.
pub(crate) fn chosen(
    cluster: &Cluster,
    topic: &str,
    asked: &[i32],
) -> Result<Vec<Partition>, Failure> {
    let there = cluster.partitions(topic);
    if let Some(missing) = asked.iter().find(|partition| !there.contains(partition)) {
        let last = there.last().copied().unwrap_or(0);
        let what = format!("topic {topic} has no partition {missing}, only 0 to {last}");
        return Err(Failure::new(Exit::NotFound, what));
    }
    let wanted = there.into_iter().filter(|there| asked.is_empty() || asked.contains(there));
    Ok(wanted.map(|partition| (topic.to_owned(), partition)).collect())
}

/// What a broker that is being restarted does not answer is asked again at the next tick. Fetches
/// say when it is away for too long.
fn unless_away(asked: Result<(), Failure>) -> Result<(), Failure> {
    match asked {
        Err(Failure::Told { exit: Exit::NoAnswer, .. }) => Ok(()),
        asked => asked,
    }
}

async fn print(
    args: &ConsumeArgs,
    format: &Format,
    mut reader: Reader,
    mut committed: Offsets,
) -> Result<(), Failure> {
    let mut out = BufWriter::new(io::stdout().lock());
    let mut left = args.max.unwrap_or(u64::MAX);
    let mut look = tokio::time::interval(LOOK_AGAIN);
    look.reset();
    let mut read = Ok(());
    while left > 0 && read.is_ok() && !reader.is_done() && !stop::is_asked() {
        if let Some((partition, record)) = reader.next() {
            let place = Place { topic: &args.topic, partition };
            format.write(&mut out, place, &record, &args.null)?;
            left -= 1;
            continue;
        }
        // Nobody waits for what is already known.
        out.flush()?;
        read = select! {
            biased;
            () = stop::asked() => Ok(()),
            fetched = reader.fetch() => fetched,
            _ = look.tick(), if args.follow => keep_up(args, &mut reader, &mut committed).await,
        };
    }
    out.flush()?;
    if let Some(group) = &args.group {
        // Also where reading has failed: what was printed counts as read.
        read = read.and(reader.commit(group, &mut committed).await);
    }
    read?;
    if stop::is_asked() && !args.follow {
        return Err(Failure::Silent(Exit::Interrupted));
    }
    match std::mem::take(&mut reader.given_up).as_slice() {
        [first, others @ ..] if left > 0 => {
            let is_all_refused = reader.is_all_refused(first.partition).await;
            Err(unreadable(args, first, others, is_all_refused))
        }
        _ => Ok(()),
    }
}

/// What is due now and then while a topic is followed.
async fn keep_up(
    args: &ConsumeArgs,
    reader: &mut Reader,
    committed: &mut Offsets,
) -> Result<(), Failure> {
    if args.partition.is_empty() {
        unless_away(reader.look_for_partitions().await)?;
    }
    match &args.group {
        Some(group) => unless_away(reader.commit(group, committed).await),
        None => Ok(()),
    }
}

/// Says where partitions could not be read on, and how to get past that.
fn unreadable(
    args: &ConsumeArgs,
    first: &GivenUp,
    others: &[GivenUp],
    is_all_refused: bool,
) -> Failure {
    let topic = &args.topic;
    let said = |GivenUp { partition, offset, why }: &GivenUp| {
        format!("cannot read partition {partition} of {topic} at offset {offset}: {why}")
    };
    let mut what = said(first);
    for other in others.iter().take(GIVEN_UP_TOLD) {
        what += &format!("\n  {}", said(other));
    }
    if others.len() > GIVEN_UP_TOLD {
        what += &format!("\n  and {} more partitions", others.len() - GIVEN_UP_TOLD);
    }
    let partition = first.partition;
    if is_all_refused {
        return Failure::new(Exit::Failed, what).tip(format!(
            "the broker refuses all of {topic}-{partition}, so no other offset helps. On its \
             machine, `tidelog wal inspect` says what is damaged. If no replica or backup has the \
             records, `tidelog wal accept-loss` on the stopped node gives them up. See LogDamaged \
             in docs/operations/runbooks.md"
        ));
    }
    let go_on = match &args.group {
        Some(group) => {
            format!(
                "tidelog group reset {group} --topic {topic} --partition {partition} --to OFFSET"
            )
        }
        None => format!("tidelog consume {topic} --partition {partition} --from OFFSET"),
    };
    Failure::new(Exit::Failed, what).tip(format!(
        "`{go_on}` goes on after the damage, which the broker's log names; `tidelog status` says \
         what else is wrong"
    ))
}
