//! `tidelog wal dump`: prints the records of segment files that no node serves.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, BufWriter, Read as _, Write},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};

use anyhow::ensure;
use clap::Args;
use tidelog_journal::env::{FileSystem, os_file_system::StdFileSystem};
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader};
use tidelog_wal::inspect::batches_end;

use crate::tools::inspect::ignore_broken_pipe;

/// Arguments of `tidelog wal dump`.
#[derive(Debug, Args)]
pub struct Dump {
    /// The .log files. Records of aborted transactions are printed too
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
    for path in files {
        let print = |_, batch| tidelog_cli::write_batch_json(out, partition_of(path), 0, batch);
        let printed = for_each_batch(path, print);
        if let Err(error) = ignore_broken_pipe(printed.and(out.flush())) {
            failures.push(format!("{}: {error:#}", path.display()));
        }
    }
    ensure!(
        failures.is_empty(),
        "cannot print all records of {}. For the rest of a damaged file, use another replica or a \
         backup",
        failures.join("; ")
    );
    Ok(())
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
