//! `tidelog wal export`: prints the acknowledged records in the directories of stopped nodes.
//!
//! Architecture invariant: it changes no file of a node. Each WAL is recovered as at a start, but
//! behind `overlay_fs`.
//!
//! Architecture invariant: it succeeds only if no acknowledged record can be missing. Otherwise it
//! still prints all that it can read.

mod copier_progress;
mod end_offsets;
mod overlay_fs;
mod partition_export;
mod replica_choice;
mod report;
mod stopped_cluster;
pub(super) mod stopped_logs;
mod transactions;

use std::{
    fs::{self, File},
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use tidelog_admin::text::abbreviated_list;
use tidelog_metadata::is_internal_topic;
use tidelog_types::Offset;

use self::{
    copier_progress::{CopierProgress, CopyState},
    end_offsets::EndOffsets,
    partition_export::{Exporter, PartitionRequest},
    report::{Cause, Report, note, show_offsets},
    stopped_cluster::{StoppedCluster, StoredTopic},
};
use crate::tools::inspect::{DEFAULT_DATA_DIR, ignore_broken_pipe};

const EXAMPLES: &str = "\
Examples:
  tidelog wal export orders --data-dir node1 > orders.jsonl
  tidelog topic describe orders payments -b \"$KAFKA\" -o json > ends.json
  tidelog wal export --data-dir node1 --data-dir node2 --from ends.json --output-dir rest";

const BUFFER_BYTES: usize = 256 << 10;
/// The name of a topic's file until it is complete.
const UNFINISHED_FILE: &str = "unfinished";

/// Arguments of `tidelog wal export`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Export {
    /// The topics; by default all but the internal ones
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
    /// A stopped node's data directory (log.dirs), or a copy of it; repeat it for each node
    #[arg(long, value_name = "DIRECTORY", default_value = DEFAULT_DATA_DIR)]
    data_dir: Vec<PathBuf>,
    /// A node's wal.dir, if it or the data directory is at another path now; may be repeated
    #[arg(long, value_name = "DIRECTORY")]
    wal_dir: Vec<PathBuf>,
    /// Where each partition starts: at its end in a file from `tidelog topic describe -o json`, or
    /// at this offset
    #[arg(long, value_name = "FILE|OFFSET", default_value = "0", hide_default_value = true)]
    from: PathBuf,
    /// A later file like that of --from. Skips as many records as each partition has gained, to
    /// resume an interrupted `tidelog produce`
    #[arg(long, value_name = "FILE")]
    written: Option<PathBuf>,
    /// Writes TOPIC.jsonl for each topic into this new or empty directory, instead of printing
    #[arg(long, value_name = "DIRECTORY")]
    output_dir: Option<PathBuf>,
    /// Also export records of transactions that are open or were aborted
    #[arg(long)]
    read_uncommitted: bool,
}

/// Where the partitions' exports start.
enum Start {
    Offset(Offset),
    /// After the records that another cluster has.
    AfterCopy {
        ends: EndOffsets,
        /// Its ends after it has received a part of this export.
        written: Option<EndOffsets>,
    },
}

/// Runs the command.
///
/// # Errors
/// If the arguments or the directories are unusable, or the output can't be written.
pub fn run(args: &Export) -> anyhow::Result<ExitCode> {
    let start = Start::read(args)?;
    let mut report = Report::default();
    let cluster = StoppedCluster::open(&args.data_dir, &args.wal_dir, &mut report)?;
    let topics = select_topics(&cluster, &args.topics, &start, &mut report)?;
    let requests = topics.iter().map(|topic| start.requests(topic));
    let mut requests: Vec<Vec<PartitionRequest<'_>>> = requests.collect::<anyhow::Result<_>>()?;
    if matches!(start, Start::AfterCopy { .. })
        && let Some(progress) = CopierProgress::read(&cluster, &mut report)
    {
        start_at_differences(&progress, &mut requests);
    }
    if let Some(dir) = &args.output_dir {
        create_empty_dir(dir)?;
    }
    let exporter = Exporter::new(&cluster, args.read_uncommitted);
    let mut records = 0;
    for (topic, partitions) in topics.iter().zip(requests) {
        let mut export = |out: &mut dyn Write| {
            let mut out = BufWriter::with_capacity(BUFFER_BYTES, out);
            for request in &partitions {
                records += exporter.export(*request, &mut out, &mut report)?;
            }
            out.flush()
        };
        if let Some(dir) = &args.output_dir {
            let path = dir.join(format!("{}.jsonl", topic.name));
            write_file(&path, export)
                .with_context(|| format!("cannot write {}", path.display()))?;
        } else if let Err(error) = export(&mut io::stdout().lock()) {
            ignore_broken_pipe(Err(error)).context("cannot write to standard output")?;
            return Ok(ExitCode::FAILURE);
        }
    }
    Ok(report.finish(records, topics.len()))
}

impl Start {
    fn read(args: &Export) -> anyhow::Result<Start> {
        if let Some(offset @ 0..) = args.from.to_str().and_then(|text| text.parse::<i64>().ok()) {
            ensure!(
                args.written.is_none(),
                "--written requires --from FILE, with the end offsets from before the first write"
            );
            return Ok(Start::Offset(Offset(offset)));
        }
        let ends = EndOffsets::read(&args.from)?;
        let written = args.written.as_deref().map(EndOffsets::read).transpose()?;
        Ok(Start::AfterCopy { ends, written })
    }

    fn requests<'a>(&self, topic: &'a StoredTopic) -> anyhow::Result<Vec<PartitionRequest<'a>>> {
        let name = &topic.name;
        let request =
            |id, from| PartitionRequest { topic: name, id, from, copy_end: None, written: 0 };
        let (ends, written) = match self {
            Start::Offset(from) => {
                return Ok(topic.partitions.iter().map(|id| request(*id, *from)).collect());
            }
            Start::AfterCopy { ends, written } => (ends, written.as_ref().unwrap_or(ends)),
        };
        for (flag, file) in [("--from", ends), ("--written", written)] {
            ensure!(
                file.has_topic(name),
                "the file of {flag} lacks the topic {name}; describe that too, or export it on \
                 its own"
            );
        }
        let partitions = topic.partitions.len();
        if written.partition_count(name) < partitions {
            note(&format!(
                "the other cluster lacks partitions of {name}. Before you produce it, run `tidelog \
                 topic alter {name} --partitions {partitions}` with that cluster's -b"
            ));
        }
        let mut requests = Vec::new();
        for id in &topic.partitions {
            let from = ends.end(name, id.partition);
            // `produce` writes no markers, so each record takes one offset.
            let Ok(written) = u64::try_from(written.end(name, id.partition).0 - from.0) else {
                bail!(
                    "{name}-{} ends earlier in the file of --written than in that of --from; \
                     --from takes the older file",
                    id.partition
                );
            };
            let copy_end = Some(from);
            requests.push(PartitionRequest { copy_end, written, ..request(*id, from) });
        }
        Ok(requests)
    }
}

/// Moves each start back to the first offset at which Kafka may have another record.
fn start_at_differences(progress: &CopierProgress<'_>, requests: &mut [Vec<PartitionRequest<'_>>]) {
    let mut unconfirmed = Vec::new();
    for request in requests.iter_mut().flatten() {
        let name = format!("{}-{}", request.topic, request.id.partition);
        let end = request.from;
        match progress.state(request.id, end) {
            CopyState::Equal => {}
            CopyState::UnconfirmedFrom(offset) => {
                unconfirmed.push(format!("{name} ({})", show_offsets(&(offset..end))));
            }
            CopyState::ForeignFrom(offset) => {
                note(&format!(
                    "{name}: exported from offset {offset} instead of {end}, because Kafka's \
                     records differ from there on, or the copier has not compared them"
                ));
                request.from = offset;
            }
        }
    }
    if !unconfirmed.is_empty() {
        note(&format!(
            "not exported, because Kafka has these offsets, although they are newer than the \
             copier's last commit: {}. If another producer may have written them, export those \
             topics with --from OFFSET",
            unconfirmed.join(", ")
        ));
    }
}

/// Returns the named topics. Without names, it returns the default ones and reports the others.
fn select_topics(
    cluster: &StoppedCluster,
    named: &[String],
    start: &Start,
    report: &mut Report,
) -> anyhow::Result<Vec<StoredTopic>> {
    let mut topics = cluster.topics();
    if let Some(name) = named.iter().find(|name| topics.iter().all(|it| it.name != **name)) {
        bail!("there is no topic {name} in these directories; {}", list_topics(&topics));
    }
    if !named.is_empty() {
        topics.retain(|topic| named.contains(&topic.name));
        return Ok(topics);
    }
    topics.retain(|topic| !is_internal_topic(&topic.name));
    let mut leave_out = |is_left_out: &dyn Fn(&StoredTopic) -> bool| {
        let names = Vec::from_iter(topics.extract_if(.., |it| is_left_out(it)).map(|it| it.name));
        (!names.is_empty()).then(|| names.join(", "))
    };
    if !cluster.image.topics().is_empty()
        && let Some(names) = leave_out(&|topic| !topic.is_in_metadata)
    {
        note(&format!(
            "not exported, because the metadata has no topic with these ids (name an id to export \
             its logs): {names}"
        ));
    }
    if let Start::AfterCopy { ends, .. } = start {
        let why = "not exported, because the file of --from lacks them";
        let is_missing = |topic: &StoredTopic| !ends.has_topic(&topic.name);
        if let Some(names) = leave_out(&|it| is_missing(it) && cluster.has_no_own_records(it)) {
            note(&format!("{why}, and no client has written to them here: {names}"));
        }
        if let Some(names) = leave_out(&is_missing) {
            report.problem(Cause::UndescribedTopic, &format!("{why}: {names}"));
        }
    }
    Ok(topics)
}

fn list_topics(topics: &[StoredTopic]) -> String {
    let names = topics.iter().map(|topic| &topic.name).filter(|name| !is_internal_topic(name));
    match &Vec::from_iter(names)[..] {
        [] => "they have no topics".to_owned(),
        names => format!("they have {}", abbreviated_list(names)),
    }
}

/// A file of an earlier export would be produced twice.
fn create_empty_dir(dir: &Path) -> anyhow::Result<()> {
    let names = fs::create_dir_all(dir).and_then(|()| dir.read_dir());
    let mut names = names.with_context(|| format!("cannot create {}", dir.display()))?;
    ensure!(names.next().is_none(), "{}: not empty; name a new --output-dir", dir.display());
    Ok(())
}

/// The file gets its name only once it is complete and durable.
fn write_file(path: &Path, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
    let unfinished = path.with_file_name(UNFINISHED_FILE);
    let mut file = File::create_new(&unfinished)?;
    write(&mut file)?;
    file.sync_all()?;
    fs::rename(unfinished, path)
}
