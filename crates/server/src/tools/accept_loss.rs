//! `tidelog wal accept-loss`: shows what a stopped node has lost, asks, and opens the partitions
//! again without it.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write as _},
    os::unix::fs::MetadataExt as _,
    path::Path,
    process::ExitCode,
    sync::Arc,
};

use anyhow::{Context as _, bail};
use clap::Args;
use rustix::process::geteuid;
use serde_json::{Value, json};
use tidelog_journal::env::std::StdFileSystem;
use tidelog_metadata::{MetadataImage, decode_records, snapshot};
use tidelog_raft::{Inspection, eraftpb::EntryType};
use tidelog_types::{TopicId, TopicIdPartition};
use tidelog_wal::{
    WalConfig, WalMetrics,
    loss::{Loss, StoppedLog},
};

use crate::{
    data_dir::{
        identity::{Identity, refuse_lost_log},
        topic_names,
    },
    monitoring::logging::{self, Format},
    tools::look::{self, Output, Where, done, print_json, table},
};

/// What to give up.
#[derive(Debug, Args)]
pub struct AcceptLoss {
    /// Such as orders-0, or with the topic's id; every partition that has lost something unless
    /// given
    #[arg(value_name = "TOPIC-PARTITION")]
    partitions: Vec<String>,
    /// Which directory, and how to print.
    #[command(flatten)]
    place: Where,
    /// Don't ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

/// Runs the command.
///
/// # Errors
/// When there is no such log, it is another user's, a node runs over it, or it cannot be read.
pub fn run(args: &AcceptLoss) -> anyhow::Result<ExitCode> {
    let dir = &args.place.data_dir;
    refuse_other_user(dir, geteuid().as_raw())?;
    if dir.is_dir() {
        refuse_lost_log(&StdFileSystem, dir)?;
    }
    if !dir.join("wal").is_dir() {
        bail!("{}: no log here; name a node's data directory with --data-dir", dir.display());
    }
    // What a start would say of the log, this one says too.
    logging::start(Format::Plain, "warn").map_err(anyhow::Error::msg)?;
    let known = partitions_of_node(dir)?;
    let metrics = WalMetrics::register(&prometheus::Registry::new())?;
    let opened = StoppedLog::open(
        WalConfig { names: topic_names::for_log(dir.clone()), ..WalConfig::new(dir) },
        Arc::new(StdFileSystem),
        metrics,
        &known,
    );
    let mut log = opened.with_context(|| format!("cannot open the log in {}", dir.display()))?;
    let names = topic_names::read(dir);
    let wanted = choose(&args.partitions, &log.partitions().collect::<Vec<_>>(), &names)?;
    let mut losses = Vec::new();
    for id in wanted {
        let found = log.find_loss(id);
        losses.extend(found.with_context(|| format!("cannot read {}", name_of(id, &names)))?);
    }
    let mut out = io::stdout().lock();
    done(match args.place.output {
        Output::Table if losses.is_empty() => writeln!(out, "{}", nothing_lost(&args.partitions)),
        Output::Table => print_table(&mut out, &losses, &names),
        Output::Json => print_json(&mut out, &to_json(&losses, &names)),
    })?;
    if losses.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    if !args.yes
        && let Err(code) = tidelog_cli::ask(question(&losses), "nothing was given up")
    {
        return Ok(code);
    }
    log.accept(&losses).context("the partitions are as they were")?;
    if args.place.output == Output::Table {
        done(writeln!(
            out,
            "done: start the node, and it serves all that is left of these partitions"
        ))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Says it of the partitions that were looked at only: others may have lost something.
fn nothing_lost(named: &[String]) -> String {
    match named {
        [] => "nothing is lost".to_owned(),
        _ => format!("nothing is lost in {}", named.join(", ")),
    }
}

fn question(losses: &[Loss]) -> &'static str {
    match losses.iter().all(is_mended_without_loss) {
        true => "Write the damaged headers anew?",
        false => "Give these records up?",
    }
}

/// Whether a partition has damaged headers only, of which the records are all there.
fn is_mended_without_loss(loss: &Loss) -> bool {
    loss.offsets.is_empty() && loss.goes_on_at.is_none()
}

/// The partitions that are meant; all where none is named.
fn choose(
    named: &[String],
    here: &[TopicIdPartition],
    names: &BTreeMap<TopicId, String>,
) -> anyhow::Result<Vec<TopicIdPartition>> {
    if named.is_empty() {
        return Ok(here.to_vec());
    }
    let mut chosen = Vec::new();
    for name in named {
        let is_meant =
            |id: &&TopicIdPartition| name_of(**id, names) == *name || id.to_string() == *name;
        let before = chosen.len();
        chosen.extend(here.iter().filter(is_meant));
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
            .goes_on_at
            .map(|at| format!("unknown offsets at the end; new records begin at {at}"));
        let none =
            is_mended_without_loss(loss).then(|| "none: only headers are damaged".to_owned());
        let lost: Vec<String> = ranges.chain(unknown).chain(none).collect();
        rows.add_row([name_of(loss.id, names), lost.join("\n")]);
    }
    writeln!(out, "{rows}")?;
    match losses.iter().all(is_mended_without_loss) {
        true => Ok(()),
        false => writeln!(out, "\nOnly a backup or a replica has these records."),
    }
}

fn to_json(losses: &[Loss], names: &BTreeMap<TopicId, String>) -> Value {
    let loss = |loss: &Loss| {
        let ranges = loss.offsets.iter().map(|lost| json!([lost.start.0, lost.end.0]));
        json!({
            "topic": names.get(&loss.id.topic_id),
            "topic_id": loss.id.topic_id.to_string(),
            "partition": loss.id.partition,
            "lost": ranges.collect::<Vec<_>>(),
            "goes_on_at": loss.goes_on_at.map(|at| at.0),
        })
    };
    Value::Array(losses.iter().map(loss).collect())
}

/// The node runs as one user, and could not open the files that another one makes.
///
/// # Errors
/// If this process runs as another user.
pub fn refuse_other_user(dir: &Path, user: u32) -> anyhow::Result<()> {
    // The node itself has made its identity; its directory may be somebody else's.
    let found = fs::metadata(dir.join("identity")).or_else(|_| fs::metadata(dir));
    match found.map(|found| found.uid()) {
        Ok(owner) if owner != user => {
            let owner = user_name(owner);
            bail!(
                "{}: belongs to the user {owner}; run this command as that user (sudo -u \
                 '{owner}'), or the node cannot open its files afterwards",
                dir.display()
            );
        }
        // What isn't there is told next.
        _ => Ok(()),
    }
}

/// A user as `sudo -u` takes it: by number where this machine's own list doesn't have the name.
fn user_name(id: u32) -> String {
    let id = id.to_string();
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let name = users.lines().find_map(|line| match line.split(':').collect::<Vec<_>>()[..] {
        [name, _, found, ..] if found == id => Some(name.to_owned()),
        _ => None,
    });
    name.unwrap_or_else(|| format!("#{id}"))
}

/// The partitions that metadata has on this node.
fn partitions_of_node(dir: &Path) -> anyhow::Result<Vec<TopicIdPartition>> {
    let own = Identity::read(&StdFileSystem, dir)?;
    let image = image(dir)?;
    let topics = image.topics().iter().flat_map(|topic| {
        let here = topic.partitions().filter(|(_, found)| found.replicas.contains(&own.node_id));
        let id = |partition| TopicIdPartition { topic_id: topic.topic_id(), partition };
        here.map(|(partition, _)| id(partition)).collect::<Vec<_>>()
    });
    Ok(topics.collect())
}

/// The metadata as its log has it, what may not be committed included.
///
/// # Errors
/// If there is none, or it is damaged.
pub fn image(dir: &Path) -> anyhow::Result<MetadataImage> {
    let found = look::read(dir)?;
    image_of(&found).with_context(|| format!("cannot read the metadata in {}", dir.display()))
}

/// As [`image`], of a log that was read.
///
/// # Errors
/// If its snapshot or an entry is damaged.
pub fn image_of(found: &Inspection) -> anyhow::Result<MetadataImage> {
    let image = match (&found.snapshot_data, found.snapshot) {
        (Some(data), _) => snapshot::decode(data)?,
        (None, Some((index @ 1.., _))) => bail!("the snapshot at index {index} is unreadable"),
        (None, _) => MetadataImage::default(),
    };
    let (mut records, mut last_index) = (Vec::new(), None);
    for entry in found.entries(image.index() + 1, u64::MAX) {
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
            choose(&named, &here, &names).map_err(|error| error.to_string())
        };
        assert_eq!(chosen(&[]), Ok(here.to_vec()));
        assert_eq!(chosen(&["a-b-1", "a-b-1"]), Ok(vec![id(1, 1)]));
        assert_eq!(chosen(&[&id(2, 0).to_string(), "a-b-0"]), Ok(vec![id(1, 0), id(2, 0)]));
        let refused = chosen(&["a-b-2"]).expect_err("there is none");
        assert!(refused.starts_with("a-b-2: no such partition here"), "{refused}");
    }

    #[test]
    fn nothing_is_said_of_partitions_that_nobody_asked_for() {
        let named = ["pay-1", "pay-2"].map(str::to_owned);
        assert_eq!(nothing_lost(&[]), "nothing is lost");
        assert_eq!(nothing_lost(&named[..1]), "nothing is lost in pay-1");
        assert_eq!(nothing_lost(&named), "nothing is lost in pay-1, pay-2");
    }

    #[test]
    fn only_the_nodes_own_user_may_write_to_its_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let own = geteuid().as_raw();
        for has_identity in [false, true] {
            if has_identity {
                fs::write(dir.path().join("identity"), "").expect("a file");
            }
            assert!(refuse_other_user(dir.path(), own).is_ok(), "be it root");
            let refused = refuse_other_user(dir.path(), own + 1).expect_err("not the owner");
            let (at, owner) = (dir.path().display(), user_name(own));
            let said = format!("{at}: belongs to the user {owner}; run this command as that user");
            assert!(refused.to_string().starts_with(&said), "{refused}");
        }
        assert!(refuse_other_user(&dir.path().join("none"), own).is_ok());
        assert_eq!((user_name(0), user_name(u32::MAX - 7)), ("root".into(), "#4294967288".into()));
    }
}
