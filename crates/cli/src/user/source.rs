//! Reads Apache Kafka's users from its metadata directory, or from the output of `kafka-configs`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, BufReader, Read},
    path::Path,
};

use tidelog_admin::{
    command_error::{Exit, Failure},
    offset_argument::local_time,
};
use tidelog_protocol::user_import::{LogError, MetadataLog, Users, parse_zookeeper_users};
use tidelog_security::text_file::as_utf8;

use crate::output;

const METADATA_FOLDER: &str = "__cluster_metadata-0";
/// More than the lines of all users that a cluster can store.
const TEXT_BYTES_MAX: u64 = 256 << 20;
const SOURCE_TIP: &str = "name the whole folder __cluster_metadata-0 of a healthy Kafka \
    controller, or the output of `kafka-configs.sh --zookeeper HOST:PORT --describe --entity-type \
    users`";

/// The files of a metadata directory.
#[derive(Default)]
struct LogFiles {
    /// The names of the snapshots, by their end offsets.
    snapshots: BTreeMap<i64, String>,
    /// The base offsets of the segments.
    segments: BTreeSet<i64>,
}

/// Returns at least one user. `-` is standard input. Blocks.
pub(super) fn read(source: &Path) -> Result<Users, Failure> {
    let is_stdin = source == Path::new("-");
    let directory =
        [source.join(METADATA_FOLDER), source.into()].into_iter().find(|it| it.is_dir());
    let users = match directory {
        _ if is_stdin => read_text(io::stdin()),
        Some(directory) => read_directory(&directory),
        None => File::open(source).map_err(|error| error.to_string()).and_then(read_text),
    };
    let problem = match users {
        Ok(users) if !users.is_empty() => return Ok(users),
        Ok(_) => "it has no SCRAM users".to_owned(),
        Err(problem) => problem,
    };
    let name = if is_stdin { "standard input".into() } else { source.to_string_lossy() };
    let message = format!("nothing was imported from {name}: {problem}");
    Err(Failure::new(Exit::Failed, message).tip(SOURCE_TIP))
}

fn read_text(input: impl Read) -> Result<Users, String> {
    let text =
        io::read_to_string(as_utf8(input).take(TEXT_BYTES_MAX + 1)).map_err(|it| it.to_string())?;
    if text.len() as u64 > TEXT_BYTES_MAX {
        return Err(format!("it has more than {TEXT_BYTES_MAX} bytes"));
    }
    parse_zookeeper_users(&text)
}

fn read_directory(directory: &Path) -> Result<Users, String> {
    let LogFiles { snapshots, segments } = list(directory).map_err(|error| error.to_string())?;
    if segments.is_empty() {
        return Err("it has no segment of Kafka's metadata log".to_owned());
    }
    let mut log = MetadataLog::default();
    let mut first = 0;
    if let Some((&end_offset, name)) = snapshots.last_key_value() {
        log = read_file(directory, name, |file| MetadataLog::from_snapshot(end_offset, file))?;
        first = segments.range(..=end_offset).next_back().copied().unwrap_or(end_offset);
    }
    for &offset in segments.range(first..) {
        read_file(directory, &format!("{offset:020}.log"), |it| log.replay_segment(offset, it))?;
    }
    if let Some(time) = log.last_timestamp_ms().map(local_time) {
        output::note(&format!("the source's last record is from {time}"));
    }
    log.finish().map_err(|error| error.to_string())
}

fn list(directory: &Path) -> io::Result<LogFiles> {
    let mut files = LogFiles::default();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let Some((digits, rest)) = name.split_at_checked(20) else { continue };
        match (digits.parse::<i64>(), rest) {
            // Only its index reveals that the last segment is missing.
            (Ok(offset), ".log" | ".index") => _ = files.segments.insert(offset),
            // The snapshot at offset 0 has what this node was formatted with. Kafka applies only
            // that of the first leader, by writing it to the log.
            (Ok(offset @ 1..), _) if rest.ends_with(".checkpoint") => {
                files.snapshots.insert(offset, name.clone());
            }
            _ => {}
        }
    }
    Ok(files)
}

fn read_file<T>(
    directory: &Path,
    name: &str,
    replay: impl FnOnce(BufReader<File>) -> Result<T, LogError>,
) -> Result<T, String> {
    let file = File::open(directory.join(name)).map(BufReader::new).map_err(LogError::from);
    file.and_then(replay).map_err(|error| format!("{name}: {error}"))
}
