//! `tidelog wal truncated`: lists, prints or deletes the saved copies of the records that a replica
//! has truncated. The node may be running.

use std::{
    fs,
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context as _, bail};
use clap::Args;
use serde_json::{Value, json};
use tidelog_journal::env::os_file_system::StdFileSystem;
use tidelog_wal::TruncatedRecords;

use crate::{
    data_dir::topic_names,
    tools::{
        inspect::{DataDirArgs, Output, ignore_broken_pipe, print_json, table},
        segment_dump::print_batches,
    },
};

/// Arguments of `tidelog wal truncated`.
#[derive(Debug, Args)]
pub struct Truncated {
    /// The data directory and output format.
    #[command(flatten)]
    place: DataDirArgs,
    /// Only this topic
    #[arg(long, value_name = "TOPIC")]
    topic: Option<String>,
    /// Only this partition of the topic
    #[arg(long, short, value_name = "NUMBER", requires = "topic")]
    partition: Option<i32>,
    /// Print the records as JSON lines, which `tidelog produce --input json` reads
    #[arg(long, conflicts_with_all = ["delete", "output"])]
    records: bool,
    /// Delete the saved copies of the truncated records
    #[arg(long)]
    delete: bool,
    /// Don't ask for confirmation
    #[arg(long, short, requires = "delete")]
    yes: bool,
}

/// One file of truncated records.
struct KeptFile {
    /// The topic's name, or its id if the metadata has no name for it.
    topic: String,
    records: TruncatedRecords,
    path: PathBuf,
}

/// Runs the command.
///
/// # Errors
/// If the path is not a data directory, or a file is damaged or cannot be read or deleted.
pub fn run(args: &Truncated) -> anyhow::Result<ExitCode> {
    let files = find(args)?;
    let mut out = BufWriter::new(io::stdout().lock());
    if args.records {
        for file in &files {
            let printed = print_records(&mut out, file).and_then(|()| out.flush());
            if printed.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
                break;
            }
            printed.with_context(|| format!("cannot print {}", file.path.display()))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let listed = match args.place.output {
        Output::Table => print_table(&mut out, &files),
        Output::Json => print_json(&mut out, &files.iter().map(to_json).collect()),
    };
    ignore_broken_pipe(listed.and_then(|()| out.flush()))?;
    if !args.delete || files.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    if !args.yes
        && let Err(code) = tidelog_cli::confirm(
            &args.place.data_dir,
            "Permanently delete these records?",
            "nothing was deleted",
        )
    {
        return Ok(code);
    }
    for KeptFile { path, .. } in &files {
        fs::remove_file(path).with_context(|| format!("cannot delete {}", path.display()))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn find(args: &Truncated) -> anyhow::Result<Vec<KeptFile>> {
    let dir: &Path = &args.place.data_dir;
    if !dir.join("wal").is_dir() {
        bail!("{}: no log here; name a node's data directory with --data-dir", dir.display());
    }
    let found = TruncatedRecords::list(&StdFileSystem, dir);
    let found = found.with_context(|| format!("cannot read {}", dir.display()))?;
    let names = topic_names::read(dir);
    let files = found.into_iter().map(|records| {
        let topic_id = records.id.topic_id;
        let topic = names.get(&topic_id).cloned().unwrap_or_else(|| topic_id.to_string());
        KeptFile { topic, path: records.path(dir), records }
    });
    let is_chosen = |file: &KeptFile| {
        args.topic.as_ref().is_none_or(|topic| *topic == file.topic)
            && args.partition.is_none_or(|partition| partition == file.records.id.partition)
    };
    Ok(files.filter(is_chosen).collect())
}

fn print_records(out: &mut impl Write, file: &KeptFile) -> io::Result<()> {
    let TruncatedRecords { id, offsets, .. } = &file.records;
    print_batches(out, &file.path, (&file.topic, id.partition), offsets.start.0)
}

fn print_table(out: &mut impl Write, files: &[KeptFile]) -> io::Result<()> {
    if files.is_empty() {
        return writeln!(
            out,
            "no truncated records are kept here (a node saves a copy of the records that it \
             truncates because the leader lacks them)"
        );
    }
    let mut rows =
        table(&["partition", "first offset", "last offset", "truncated", "acknowledged", "file"]);
    for KeptFile { topic, records, path } in files {
        rows.add_row([
            format!("{topic}-{}", records.id.partition),
            records.offsets.start.to_string(),
            (records.offsets.end.0 - 1).to_string(),
            tidelog_admin::offset_argument::local_time(records.truncated_ms),
            if records.is_known_loss { "yes" } else { "unknown" }.to_owned(),
            path.display().to_string(),
        ]);
    }
    writeln!(out, "{rows}")
}

fn to_json(KeptFile { topic, records, path }: &KeptFile) -> Value {
    json!({
        "topic": topic,
        "partition": records.id.partition,
        "first_offset": records.offsets.start.0,
        "last_offset": records.offsets.end.0 - 1,
        "truncated_ms": records.truncated_ms,
        "is_known_loss": records.is_known_loss,
        "file": path.display().to_string(),
    })
}
