//! `tidelog wal truncated`: lists, prints or deletes the saved copies of the records that a replica
//! has truncated. The node may be running.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context as _, bail};
use clap::Args;
use serde::Serialize;
use tidelog_journal::env::os_file_system::StdFileSystem;
use tidelog_types::{
    BATCH_HEADER_LEN, Offset, ProducerId,
    transaction_messages::{EndTxnMarker, TransactionResult},
};
use tidelog_wal::TruncatedRecords;

use crate::{
    data_dir::topic_names,
    tools::{
        inspect::{DataDirArgs, Output, ignore_broken_pipe, print_json, table},
        segment_dump::for_each_batch,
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
    /// Delete the copies of acknowledged records, or with --topic all copies of that topic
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

/// A file in the command's list.
#[derive(Serialize)]
struct FileRow<'a> {
    topic: &'a str,
    partition: i32,
    first_offset: i64,
    last_offset: i64,
    truncated_ms: i64,
    is_known_loss: bool,
    file: String,
}

/// The numbers of a copy's records that are in transactions without a commit marker.
#[derive(Debug, Default, PartialEq, Eq)]
struct TransactionalRecords {
    aborted: i64,
    undecided: i64,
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
            let printed = print_records(&mut out, file).and_then(|counts| {
                note_transactions(file, &counts);
                out.flush()
            });
            if printed.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
                break;
            }
            printed.with_context(|| format!("cannot print {}", file.path.display()))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let rows = Vec::from_iter(files.iter().map(to_row));
    let listed = match args.place.output {
        Output::Table => print_table(&mut out, &rows),
        Output::Json => print_json(&mut out, &rows),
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
    // `status` prints `--delete` for the copies that it has counted. The others expire.
    let needs_known_loss = args.delete && args.topic.is_none();
    let is_chosen = |file: &KeptFile| {
        (file.records.is_known_loss || !needs_known_loss)
            && args.topic.as_ref().is_none_or(|topic| *topic == file.topic)
            && args.partition.is_none_or(|partition| partition == file.records.id.partition)
    };
    Ok(files.filter(is_chosen).collect())
}

/// Prints a copy's records, except those of the transactions that it shows as aborted.
fn print_records(out: &mut impl Write, file: &KeptFile) -> io::Result<TransactionalRecords> {
    let TruncatedRecords { id, offsets, .. } = &file.records;
    let markers = read_markers(&file.path)?;
    let mut counts = TransactionalRecords::default();
    for_each_batch(&file.path, |header, batch| {
        if header.is_transactional() && !header.is_control() {
            let producer = header.producer_id;
            let mut later =
                markers.range((producer, header.base_offset)..=(producer, Offset(i64::MAX)));
            match later.next().map(|(_, result)| result) {
                Some(TransactionResult::Commit) => {}
                Some(TransactionResult::Abort) => {
                    counts.aborted += i64::from(header.records_count);
                    return Ok(());
                }
                None => counts.undecided += i64::from(header.records_count),
            }
        }
        tidelog_cli::write_batch_json(out, (&file.topic, id.partition), offsets.start.0, batch)
    })?;
    Ok(counts)
}

/// Returns the result of each transaction marker in a file, by its producer and offset.
fn read_markers(path: &Path) -> io::Result<BTreeMap<(ProducerId, Offset), TransactionResult>> {
    let mut markers = BTreeMap::new();
    for_each_batch(path, |header, batch| {
        if header.is_control()
            && let Some(marker) = EndTxnMarker::parse(&batch[BATCH_HEADER_LEN..])
        {
            markers.insert((header.producer_id, header.base_offset), marker.result);
        }
        Ok(())
    })?;
    Ok(markers)
}

fn note_transactions(file: &KeptFile, counts: &TransactionalRecords) {
    let partition = format!("{}-{}", file.topic, file.records.id.partition);
    if counts.aborted > 0 {
        eprintln!(
            "note: {partition}: records of aborted transactions, left out: {}",
            counts.aborted
        );
    }
    if counts.undecided > 0 {
        eprintln!(
            "warning: {partition}: records whose transactions may have been aborted, because the \
             copy has no marker for them: {}. Check them before you produce them again",
            counts.undecided
        );
    }
}

fn print_table(out: &mut impl Write, files: &[FileRow<'_>]) -> io::Result<()> {
    if files.is_empty() {
        return writeln!(
            out,
            "no truncated records are kept here (a node saves a copy of the records that it \
             truncates because the leader lacks them)"
        );
    }
    let mut rows =
        table(&["partition", "first offset", "last offset", "truncated", "acknowledged", "file"]);
    for row in files {
        rows.add_row([
            format!("{}-{}", row.topic, row.partition),
            row.first_offset.to_string(),
            row.last_offset.to_string(),
            tidelog_admin::offset_argument::local_time(row.truncated_ms),
            if row.is_known_loss { "yes" } else { "unknown" }.to_owned(),
            row.file.clone(),
        ]);
    }
    writeln!(out, "{rows}")
}

fn to_row(KeptFile { topic, records, path }: &KeptFile) -> FileRow<'_> {
    FileRow {
        topic,
        partition: records.id.partition,
        first_offset: records.offsets.start.0,
        last_offset: records.offsets.end.0 - 1,
        truncated_ms: records.truncated_ms,
        is_known_loss: records.is_known_loss,
        file: path.display().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use tidelog_protocol::batch::builder::{BatchBuilder, marker_batch};
    use tidelog_types::{
        Entry, LeaderEpoch, ProducerEpoch, TopicIdPartition, Uuid,
        transaction_messages::ProducerIdAndEpoch,
    };

    use super::*;

    fn record(producer: i64, value: &str) -> Entry {
        let batch = BatchBuilder::new(0).producer(ProducerId(producer), ProducerEpoch(0), 0);
        batch.transactional().record(0, None, Some(value.as_bytes())).entry()
    }

    fn marker(producer: i64, result: TransactionResult) -> Entry {
        let producer = ProducerIdAndEpoch { id: ProducerId(producer), epoch: ProducerEpoch(0) };
        marker_batch(producer, EndTxnMarker { result, coordinator_epoch: LeaderEpoch(0) }, 0)
    }

    #[test]
    fn aborted_records_are_left_out_and_undecided_ones_are_counted() {
        let batches = [
            record(1, "aborted"),
            record(2, "undecided"),
            marker(1, TransactionResult::Abort),
            record(1, "committed"),
            marker(1, TransactionResult::Commit),
        ];
        let mut bytes = Vec::new();
        for (offset, batch) in (0_i64..).zip(&batches) {
            bytes.extend([&offset.to_be_bytes(), &batch.header[8..], &batch.records].concat());
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("copy.log");
        fs::write(&path, bytes).unwrap();
        let records = TruncatedRecords {
            id: TopicIdPartition { topic_id: Uuid([7; 16]), partition: 0 },
            offsets: Offset(0)..Offset(5),
            last_epoch: LeaderEpoch(0),
            truncated_ms: 0,
            is_known_loss: true,
        };
        let mut out = Vec::new();
        let counts = print_records(&mut out, &KeptFile { topic: "t".to_owned(), records, path });
        assert_eq!(counts.unwrap(), TransactionalRecords { aborted: 1, undecided: 1 });
        let printed = serde_json::Deserializer::from_slice(&out).into_iter::<Value>();
        let values = Vec::from_iter(printed.map(|record| record.unwrap()["value"].clone()));
        assert_eq!(values, ["undecided", "committed"]);
    }
}
