//! `tidelog wal accept-loss`: lists the records that a stopped node has lost and, after
//! confirmation, makes their partitions available again without them.
//!
//! A stopped node can't know what other replicas have. So a replicated partition must be named.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    path::Path,
    process::ExitCode,
    sync::Arc,
};

use anyhow::{Context as _, bail};
use clap::Args;
use rustix::process::geteuid;
use serde::Serialize;
use tidelog_admin::text::abbreviated_list;
use tidelog_journal::env::{FileSystem, os_file_system::StdFileSystem};
use tidelog_metadata::{DecodeError, MetadataImage, decode_records, snapshot};
use tidelog_raft::{Inspection, eraftpb::EntryType};
use tidelog_types::{BrokerId, TopicId, TopicIdPartition};
use tidelog_wal::{
    WalConfig, WalMetrics,
    data_loss_repair::{Loss, StoppedLog},
    wal_directory::{self, WalStart},
};

use crate::{
    data_dir::{
        accepted_losses::{self, AcceptedLoss},
        identity::{Identity, reject_missing_wal},
        owner::check_owner,
        topic_names,
    },
    monitoring::logging::{self, Format},
    tools::inspect::{self, DataDirArgs, Output, ignore_broken_pipe, print_json, table},
};

/// Arguments of `tidelog wal accept-loss`.
#[derive(Debug, Args)]
pub struct AcceptLoss {
    /// Partitions, such as orders-0 or TOPIC_ID-0; by default all that have lost records and
    /// no other replica
    #[arg(value_name = "TOPIC-PARTITION")]
    partitions: Vec<String>,
    /// The data directory and output format.
    #[command(flatten)]
    place: DataDirArgs,
    /// Only give up the write-ahead log, because the volume of wal.dir is lost
    #[arg(long, conflicts_with = "partitions")]
    lost_wal_dir: bool,
    /// Don't ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

/// The losses in the selected partitions.
#[derive(Default)]
struct FoundLosses {
    to_accept: Vec<Loss>,
    /// The names of the replicated partitions that the command leaves unchanged.
    left_to_replicas: Vec<String>,
}

/// A partition's loss in the JSON.
#[derive(Serialize)]
struct LossRow<'a> {
    topic: Option<&'a String>,
    topic_id: String,
    partition: i32,
    /// The first offset of each lost range, and the offset behind it.
    lost: Vec<[i64; 2]>,
    goes_on_at: Option<i64>,
}

/// Runs the command.
///
/// # Errors
/// If the log is missing, belongs to another user, is in use by a running node, or cannot be read.
pub fn run(args: &AcceptLoss) -> anyhow::Result<ExitCode> {
    let dir = &args.place.data_dir;
    check_owner(dir, geteuid().as_raw())?;
    if dir.is_dir() {
        reject_missing_wal(&StdFileSystem, dir)?;
    }
    if !dir.join("wal").is_dir() {
        bail!("{}: no log here; name a node's data directory with --data-dir", dir.display());
    }
    if args.lost_wal_dir {
        return abandon_wal(dir, args.yes);
    }
    // Print the same warnings about the log as a node's startup would.
    logging::start(Format::Plain, "warn").map_err(anyhow::Error::msg)?;
    let (node_id, image) = (Identity::read(&StdFileSystem, dir)?.node_id, image(dir)?);
    let mut log = open_log(dir, &partitions_of_node(&image, node_id))?;
    let names = topic_names::read(dir);
    let is_replicated = |id| match image.topics().partition(id) {
        Some(partition) => partition.replicas != [node_id],
        None => false,
    };
    let found = find_losses(&mut log, &args.partitions, &names, is_replicated)?;
    ignore_broken_pipe(print_losses(args, &found, &names))?;
    let losses = found.to_accept;
    if losses.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    if !args.yes
        && let Err(code) =
            tidelog_cli::confirm(dir, confirmation_prompt(&losses), "nothing was changed")
    {
        return Ok(code);
    }
    accepted_losses::append(dir, &to_record(&losses, &image))
        .context("cannot note the loss for the next start; nothing was changed")?;
    log.accept(&losses).context("the repair failed; the partitions are unchanged")?;
    if args.place.output == Output::Table {
        ignore_broken_pipe(writeln!(
            io::stdout(),
            "done: start the node; it will serve the remaining records of these partitions"
        ))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn open_log(dir: &Path, known: &[TopicIdPartition]) -> anyhow::Result<StoppedLog> {
    let metrics = WalMetrics::register(&prometheus::Registry::new())?;
    let wal_dir = wal_directory::recorded(&StdFileSystem, dir)?;
    if wal_directory::check(&StdFileSystem, dir, wal_dir.as_deref())? == WalStart::Move {
        bail!(
            "{}: this data directory had another path when it last used its wal.dir; start and \
             stop the node with the current paths, and then repeat this command",
            dir.display()
        );
    }
    let names = topic_names::for_log(dir.to_owned());
    let config = WalConfig { names, wal_dir, ..WalConfig::new(dir) };
    let opened = StoppedLog::open(config, Arc::new(StdFileSystem), metrics, known);
    opened.with_context(|| format!("cannot open the log in {}", dir.display()))
}

/// Reads the named partitions, or all if none is named.
fn find_losses(
    log: &mut StoppedLog,
    named: &[String],
    names: &BTreeMap<TopicId, String>,
    is_replicated: impl Fn(TopicIdPartition) -> bool,
) -> anyhow::Result<FoundLosses> {
    let mut found = FoundLosses::default();
    for id in select_partitions(named, &Vec::from_iter(log.partitions()), names)? {
        let name = name_of(id, names);
        let loss = log.find_loss(id).with_context(|| format!("cannot read {name}"))?;
        let Some(loss) = loss else { continue };
        if !is_replicated(id) {
            found.to_accept.push(loss);
        } else if named.is_empty() {
            found.left_to_replicas.push(name);
        } else if loss.has_unnoticed_damage() {
            log.record_damage(&loss).with_context(|| format!("cannot mark {name} as damaged"))?;
            bail!(
                "{name} has more damaged records than the node had found, and other replicas may \
                 have those. Nothing was given up. Start the node, which now asks the others for \
                 them, and then follow `tidelog status` again"
            );
        } else {
            eprintln!(
                "note: {name} has other replicas, which may have these records. Go on only if \
                 `tidelog status` has named it in this command"
            );
            found.to_accept.push(loss);
        }
    }
    Ok(found)
}

fn print_losses(
    args: &AcceptLoss,
    found: &FoundLosses,
    names: &BTreeMap<TopicId, String>,
) -> io::Result<()> {
    let FoundLosses { to_accept, left_to_replicas } = found;
    if !left_to_replicas.is_empty() {
        eprintln!(
            "note: left unchanged, because they have other replicas: {}. Start the node: it copies \
             the damaged records again once it finds them. If no replica has them, `tidelog \
             status` names the partition in its command",
            abbreviated_list(left_to_replicas)
        );
    }
    let mut out = io::stdout().lock();
    match args.place.output {
        Output::Json => print_json(&mut out, &to_rows(to_accept, names)),
        Output::Table if !to_accept.is_empty() => print_table(&mut out, to_accept, names),
        Output::Table if left_to_replicas.is_empty() => {
            writeln!(out, "{}", nothing_lost(&args.partitions))
        }
        Output::Table => {
            writeln!(out, "nothing is lost in the partitions that have no other replica")
        }
    }
}

/// Gives up a lost `wal.dir`. It accepts no partition's loss, because other replicas may still have
/// the records.
fn abandon_wal(dir: &Path, is_confirmed: bool) -> anyhow::Result<ExitCode> {
    const PROMPT: &str = "Give up the records that were only in the write-ahead log?";
    if !is_confirmed && let Err(code) = tidelog_cli::confirm(dir, PROMPT, "nothing was changed") {
        return Ok(code);
    }
    let fs: Arc<dyn FileSystem> = Arc::new(StdFileSystem);
    wal_directory::abandon(&fs, dir)?;
    ignore_broken_pipe(writeln!(
        io::stdout(),
        "done: start the node without wal.dir. It copies its partitions from other replicas, and \
         `tidelog status` prints the command for those that have none"
    ))?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the "nothing is lost" message, limited to the checked partitions: other partitions may
/// have lost records.
fn nothing_lost(named: &[String]) -> String {
    match named {
        [] => "nothing is lost".to_owned(),
        _ => format!("nothing is lost in {}", named.join(", ")),
    }
}

fn confirmation_prompt(losses: &[Loss]) -> &'static str {
    match losses.iter().all(is_repairable_without_loss) {
        true => "Rewrite the damaged headers?",
        false => "Accept the loss of these records?",
    }
}

/// Returns whether only headers are damaged, so that the partition can be repaired without losing
/// records.
fn is_repairable_without_loss(loss: &Loss) -> bool {
    loss.offsets.is_empty() && loss.resume_offset.is_none()
}

/// Resolves partition names to local partitions. Returns all local partitions if no name is given.
fn select_partitions(
    named: &[String],
    local: &[TopicIdPartition],
    names: &BTreeMap<TopicId, String>,
) -> anyhow::Result<Vec<TopicIdPartition>> {
    if named.is_empty() {
        return Ok(local.to_vec());
    }
    let mut chosen = Vec::new();
    for name in named {
        let matches_name =
            |id: &&TopicIdPartition| name_of(**id, names) == *name || id.to_string() == *name;
        let before = chosen.len();
        chosen.extend(local.iter().filter(matches_name));
        if chosen.len() == before {
            bail!("{name}: no such partition here; name one as TOPIC-PARTITION, such as orders-0");
        }
    }
    chosen.sort_unstable();
    chosen.dedup();
    Ok(chosen)
}

fn name_of(id: TopicIdPartition, names: &BTreeMap<TopicId, String>) -> String {
    match names.get(&id.topic_id) {
        Some(topic) => format!("{topic}-{}", id.partition),
        None => id.to_string(),
    }
}

fn print_table(
    out: &mut impl io::Write,
    losses: &[Loss],
    names: &BTreeMap<TopicId, String>,
) -> io::Result<()> {
    let mut rows = table(&["partition", "lost offsets"]);
    for loss in losses {
        let ranges = loss.offsets.iter().map(|lost| match lost.end.0 - lost.start.0 {
            1 => lost.start.to_string(),
            _ => format!("{} to {}", lost.start, lost.end.0 - 1),
        });
        let unknown = loss
            .resume_offset
            .map(|at| format!("unknown offsets at the log's end; new records begin at {at}"));
        let none =
            is_repairable_without_loss(loss).then(|| "none: only headers are damaged".to_owned());
        let lost: Vec<String> = ranges.chain(unknown).chain(none).collect();
        rows.add_row([name_of(loss.id, names), lost.join("\n")]);
    }
    writeln!(out, "{rows}")?;
    match losses.iter().all(is_repairable_without_loss) {
        true => Ok(()),
        false => writeln!(out, "\nOnly a backup or a replica has these records."),
    }
}

fn to_rows<'a>(losses: &[Loss], names: &'a BTreeMap<TopicId, String>) -> Vec<LossRow<'a>> {
    let row = |loss: &Loss| LossRow {
        topic: names.get(&loss.id.topic_id),
        topic_id: loss.id.topic_id.to_string(),
        partition: loss.id.partition,
        lost: loss.offsets.iter().map(|lost| [lost.start.0, lost.end.0]).collect(),
        goes_on_at: loss.resume_offset.map(|offset| offset.0),
    };
    losses.iter().map(row).collect()
}

/// Returns the losses that the next start records: those of existing topics that lose records.
fn to_record(losses: &[Loss], image: &MetadataImage) -> Vec<AcceptedLoss> {
    let mut accepted = Vec::new();
    for loss in losses.iter().filter(|loss| !is_repairable_without_loss(loss)) {
        let Some(topic) = image.topics().get_by_id(loss.id.topic_id) else { continue };
        accepted.push(AcceptedLoss {
            topic: topic.name().to_owned(),
            topic_id: loss.id.topic_id.to_string(),
            partition: loss.id.partition,
            offsets: loss.offsets.iter().map(|lost| (lost.start.0, lost.end.0)).collect(),
            resume_offset: loss.resume_offset.map(|offset| offset.0),
        });
    }
    accepted
}

/// Returns the partitions that the metadata assigns to this node.
fn partitions_of_node(image: &MetadataImage, node_id: BrokerId) -> Vec<TopicIdPartition> {
    let topics = image.topics().iter().flat_map(|topic| {
        let here = topic.partitions().filter(|(_, found)| found.replicas.contains(&node_id));
        let id = |partition| TopicIdPartition { topic_id: topic.topic_id(), partition };
        here.map(|(partition, _)| id(partition)).collect::<Vec<_>>()
    });
    topics.collect()
}

/// Builds the metadata image from the Raft log on disk, including uncommitted entries.
///
/// # Errors
/// If the metadata log is missing or damaged.
pub fn image(dir: &Path) -> anyhow::Result<MetadataImage> {
    let found = inspect::read(dir)?;
    image_of(&found).with_context(|| format!("cannot read the metadata in {}", dir.display()))
}

/// Like [`image`], for a metadata log that has already been read.
///
/// # Errors
/// If its snapshot or an entry is damaged.
pub fn image_of(log: &Inspection) -> anyhow::Result<MetadataImage> {
    let image = match (&log.snapshot_data, log.snapshot) {
        (Some(data), _) => snapshot::decode(data)?,
        (None, Some((index @ 1.., _))) => {
            bail!(DecodeError::Malformed(format!("the snapshot at index {index} is unreadable")))
        }
        (None, _) => MetadataImage::default(),
    };
    let (mut records, mut last_index) = (Vec::new(), None);
    for entry in log.entries(image.index() + 1, u64::MAX) {
        if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
            records.append(&mut decode_records(&entry.data)?);
            last_index = Some(entry.index);
        }
    }
    Ok(last_index.map(|index| image.apply(&records, index).0).unwrap_or(image))
}

#[cfg(test)]
mod tests {
    use tidelog_types::Uuid;

    use super::*;

    #[test]
    fn a_partition_is_named_by_its_topic_or_its_topics_id() {
        let id = |topic: u8, partition| TopicIdPartition { topic_id: Uuid([topic; 16]), partition };
        let here = [id(1, 0), id(1, 1), id(2, 0)];
        let names = BTreeMap::from([(Uuid([1; 16]), "a-b".to_owned())]);
        let chosen = |named: &[&str]| {
            let named: Vec<String> = named.iter().map(|name| (*name).to_owned()).collect();
            select_partitions(&named, &here, &names).map_err(|error| error.to_string())
        };
        assert_eq!(chosen(&[]), Ok(here.to_vec()));
        assert_eq!(chosen(&["a-b-1", "a-b-1"]), Ok(vec![id(1, 1)]));
        assert_eq!(chosen(&[&id(2, 0).to_string(), "a-b-0"]), Ok(vec![id(1, 0), id(2, 0)]));
        let refused = chosen(&["a-b-2"]).expect_err("there is none");
        assert!(refused.starts_with("a-b-2: no such partition here"), "{refused}");
    }

    #[test]
    fn the_nothing_lost_message_covers_only_the_named_partitions() {
        let named = ["pay-1", "pay-2"].map(str::to_owned);
        assert_eq!(nothing_lost(&[]), "nothing is lost");
        assert_eq!(nothing_lost(&named[..1]), "nothing is lost in pay-1");
        assert_eq!(nothing_lost(&named), "nothing is lost in pay-1, pay-2");
    }
}
