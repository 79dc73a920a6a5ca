//! `tidelog wal dump`: prints the records of segment files that no node serves.
//!
//! A partition's newest records may be only in the WAL. They follow those of its newest file.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufRead, BufReader, BufWriter, Read as _, Write},
    path::{self, Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};

use anyhow::{bail, ensure};
use clap::Args;
use tidelog_journal::env::{FileSystem, os_file_system::StdFileSystem};
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, Offset, TopicIdPartition, Uuid};
use tidelog_wal::inspect::batches_end;

use crate::tools::{export::stopped_logs::StoppedLogs, inspect::ignore_broken_pipe};

/// Arguments of `tidelog wal dump`.
#[derive(Debug, Args)]
pub struct Dump {
    /// The .log files. Records of aborted transactions are printed too, unlike with `tidelog
    /// wal export`
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
}

/// Runs the command.
///
/// # Errors
/// If a file cannot be read or has a damaged batch. The records before it and the other files are
/// printed.
pub fn run(args: &Dump) -> anyhow::Result<ExitCode> {
    print_files(&mut BufWriter::new(io::stdout().lock()), &args.files)?;
    Ok(ExitCode::SUCCESS)
}

fn print_files(out: &mut impl Write, files: &[PathBuf]) -> anyhow::Result<()> {
    let mut failures = Vec::new();
    let mut recovered = BTreeMap::new();
    for path in files {
        let mut last = None;
        let printed = for_each_batch(path, |header, batch| {
            last = Some(header);
            tidelog_cli::write_batch_json(out, partition_of(path), 0, batch)
        });
        let printed = match (printed, NewestSegment::at(path)) {
            (Ok(()), Some(segment)) => {
                let logs = recovered.entry(segment.data_dir.clone());
                match logs.or_insert_with_key(|dir| recover_or_warn(dir)) {
                    Some(logs) => segment.print_rest(out, logs, last),
                    None => Ok(()),
                }
            }
            (printed, _) => ignore_broken_pipe(printed),
        };
        if let Err(error) = printed.and(ignore_broken_pipe(out.flush())) {
            failures.push(format!("{}: {error:#}", path.display()));
        }
    }
    ensure!(
        failures.is_empty(),
        "cannot print all records of {}. `tidelog wal export` also reads the write-ahead log and \
         skips damaged batches; another replica or a backup has their records",
        failures.join("; ")
    );
    Ok(())
}

/// The last segment file of a partition in a data directory.
struct NewestSegment {
    data_dir: PathBuf,
    id: TopicIdPartition,
    base_offset: Offset,
}

impl NewestSegment {
    /// Returns `None` for any other file, such as one in a folder that was set aside.
    fn at(path: &Path) -> Option<NewestSegment> {
        let path = path::absolute(path).ok()?;
        let [file, folder, topic, topics, data_dir] =
            *Vec::from_iter(path.ancestors()).first_chunk()?;
        let partition = folder.file_name()?.to_str()?.parse().ok()?;
        let topic_id = Uuid::parse(topic.file_name()?.to_str()?)?;
        let base_offset = Offset(file.file_stem()?.to_str()?.parse().ok()?);
        let files = StdFileSystem.list(folder).ok()?;
        let newest =
            files.iter().rfind(|it| it.extension().is_some_and(|ending| ending == "log"))?;
        let id = TopicIdPartition { topic_id, partition };
        (newest == file && topics.ends_with("topics")).then(|| NewestSegment {
            data_dir: data_dir.to_owned(),
            id,
            base_offset,
        })
    }

    /// Prints the batches that follow `last`, the file's last one.
    fn print_rest(
        &self,
        out: &mut impl Write,
        logs: &StoppedLogs,
        last: Option<BatchHeader>,
    ) -> anyhow::Result<()> {
        if !logs.has_log(self.id) {
            return Ok(());
        }
        let extent = logs.extent(self.id);
        if let Some(last) = last.filter(|last| last.last_offset() >= extent.start) {
            let is_kept = match logs.batches(self.id, last.last_offset()).next() {
                Some(Ok(batch)) => batch.batch_header().leader_epoch == last.leader_epoch,
                Some(Err(_)) => true,
                None => false,
            };
            ensure!(is_kept, "the write-ahead log has truncated or replaced its last records");
        }
        let from = last.map_or(self.base_offset, |last| last.next_offset());
        let topic = self.id.topic_id.to_string();
        for batch in logs.batches(self.id, from) {
            let batch = match batch {
                Ok(batch) => [&batch.header[..], &batch.records[..]].concat(),
                Err(lost) => bail!("cannot read offset {}: {}", lost.offsets.start, lost.cause),
            };
            let source = (topic.as_str(), self.id.partition);
            if let Err(error) = tidelog_cli::write_batch_json(out, source, from.0, batch) {
                return ignore_broken_pipe(Err(error));
            }
        }
        ensure!(!extent.is_suspect, "the write-ahead log may have lost later records");
        Ok(())
    }
}

/// The files are worth printing even if the WAL is in use or damaged.
fn recover_or_warn(data_dir: &Path) -> Option<StoppedLogs> {
    match StoppedLogs::open(data_dir, &[]) {
        Ok(logs) => Some(logs),
        Err(error) => {
            eprintln!(
                "warning: the newest records may be missing, because the write-ahead log of {} \
                 can't be read: {error}",
                data_dir.display()
            );
            None
        }
    }
}

/// Passes each batch of a file to `visit`, whole and with its decoded header.
pub(super) fn for_each_batch(
    path: &Path,
    mut visit: impl FnMut(BatchHeader, Vec<u8>) -> io::Result<()>,
) -> io::Result<()> {
    let fs: Arc<dyn FileSystem> = Arc::new(StdFileSystem);
    let file = File::open(path)?.take(batches_end(&fs, path)?.unwrap_or(u64::MAX));
    let (mut reader, mut next_offset) = (BufReader::new(file), 0);
    while let Some((header, batch)) = read_batch(&mut reader)? {
        // An active segment has no trim marker, and its recycled file may end with older batches.
        if header.base_offset.0 < next_offset {
            break;
        }
        next_offset = header.base_offset.0.saturating_add(1);
        visit(header, batch)?;
    }
    Ok(())
}

fn read_batch(reader: &mut impl BufRead) -> io::Result<Option<(BatchHeader, Vec<u8>)>> {
    if reader.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut bytes = [0; BATCH_HEADER_LEN];
    reader.read_exact(&mut bytes)?;
    let (header, mut batch) = (BatchHeader::decode(&bytes), bytes.to_vec());
    let length = u64::try_from(header.batch_bytes()).unwrap_or(0);
    // Grow the buffer as bytes are read, since a damaged header may claim any length.
    reader.take(length.saturating_sub(BATCH_HEADER_LEN as u64)).read_to_end(&mut batch)?;
    if batch.len() as u64 != length {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a batch has an invalid length"));
    }
    Ok(Some((header, batch)))
}

/// Reads the topic id and the partition from a path such as `TOPIC_ID/3-stray.1/FILE`.
fn partition_of(path: &Path) -> (&str, i32) {
    let mut folders = path.iter().rev().skip(1).map(|name| name.to_str().unwrap_or_default());
    let partition = folders.next().and_then(|name| name.split('-').next()?.parse().ok());
    (folders.next().unwrap_or_default(), partition.unwrap_or(-1))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tidelog_protocol::batch::builder::BatchBuilder;

    use super::*;

    #[test]
    fn a_damaged_file_is_reported_and_does_not_hide_the_later_ones() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["damaged.log", "intact.log"].map(|name| dir.path().join(name));
        let batch = BatchBuilder::new(0).record(0, None, Some(b"kept")).build();
        fs::write(&files[0], [&batch[..], b"no batch"].concat()).unwrap();
        fs::write(&files[1], &batch).unwrap();
        let mut out = Vec::new();
        let error = print_files(&mut out, &files).unwrap_err().to_string();
        assert!(error.contains("damaged.log") && !error.contains("intact.log"), "{error}");
        assert_eq!(String::from_utf8(out).unwrap().matches("kept").count(), 2);
    }
}
