//! `tidelog wal inspect|verify` and `tidelog raft status|log`: print the contents of a data
//! directory.
//!
//! These commands are read-only. All except `verify` work while the node is running.

use std::{
    collections::BTreeMap,
    env,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand, ValueEnum};
use comfy_table::{ContentArrangement, Table, presets::ASCII_MARKDOWN};
use serde::Serialize;
use tidelog_admin::text::format_json;
use tidelog_base::parse_timeout;
use tidelog_cli::BrokerArgs;
use tidelog_journal::env::{FileSystem, os_file_system::StdFileSystem};
use tidelog_metadata::decode_records;
use tidelog_raft::{
    Inspection,
    eraftpb::{Entry, EntryType},
};
use tidelog_types::{TopicId, TopicIdPartition};
use tidelog_wal::{
    inspect::{self as wal, Damage, DamagedRange, inspect, verify},
    segment::DamageLocation,
};

use crate::{
    data_dir::{identity::Identity, topic_names},
    tools::inspect_json::{RaftState, WalContents, WalVerdict},
};

/// The id of the only Raft group, which holds the metadata.
pub(super) const GROUP: u32 = 0;
pub(super) const DEFAULT_DATA_DIR: &str = "./tidelog-data";
/// The width, in characters, of a table whose cells wrap.
const COLUMNS: u16 = 100;

/// The read-only subcommands of `tidelog raft`.
#[derive(Debug, Subcommand)]
pub enum RaftCommand {
    /// Shows the metadata quorum of a running cluster, with --bootstrap-servers; otherwise the
    /// state of a node's own metadata log: term, vote, indexes, files.
    Status(Status),
    /// Prints entries of a node's metadata log, decoded.
    Log {
        /// The data directory and output format.
        #[command(flatten)]
        place: DataDirArgs,
        /// The index of the first entry to print; the oldest on disk if not given
        #[arg(long, value_name = "INDEX", default_value_t = 0)]
        from: u64,
        /// Maximum number of entries to print
        #[arg(long, value_name = "NUMBER", default_value_t = 100)]
        count: u64,
    },
}

/// Arguments of `tidelog raft status`: a running cluster or a data directory.
#[derive(Debug, Clone, Args)]
pub struct Status {
    /// Brokers of a running cluster, separated by commas; any one is enough. Without a data
    /// directory, the default is TIDELOG_BOOTSTRAP_SERVERS
    #[arg(
        long,
        short,
        alias = "bootstrap-server",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        conflicts_with = "data_dir"
    )]
    bootstrap_servers: Vec<String>,
    /// A client.properties file with the settings for TLS and SASL
    #[arg(long, value_name = "FILE", env = "TIDELOG_COMMAND_CONFIG", hide_env_values = true)]
    command_config: Option<PathBuf>,
    /// How long to wait for a response, such as 500ms or 1m
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_timeout)]
    timeout: Duration,
    /// The data directory and output format.
    #[command(flatten)]
    place: DataDirArgs,
}

/// The read-only subcommands of `tidelog wal`.
#[derive(Debug, Subcommand)]
pub enum WalCommand {
    /// Shows each partition as of the last checkpoint, and the files of the write-ahead log.
    Inspect(DataDirArgs),
    /// Checks every record of a stopped node for damage; exits with 1 if it finds any.
    Verify(DataDirArgs),
}

/// The options that all offline commands share: data directory and output format.
#[derive(Debug, Clone, Args)]
pub struct DataDirArgs {
    /// The node's data directory (log.dirs)
    #[arg(long, value_name = "DIRECTORY", default_value = DEFAULT_DATA_DIR)]
    pub data_dir: PathBuf,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Output::Table)]
    pub output: Output,
}

/// The output format of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Human-readable text.
    Table,
    /// JSON, for scripts.
    Json,
}

/// Runs `tidelog wal inspect` or `verify`. Returns false if verification found damage.
///
/// # Errors
/// When there is no such log, or its checkpoint is damaged.
pub fn wal(command: &WalCommand) -> anyhow::Result<bool> {
    let fs: Arc<dyn FileSystem> = Arc::new(StdFileSystem);
    let (WalCommand::Inspect(target) | WalCommand::Verify(target)) = command;
    let dir = &target.data_dir;
    if !dir.join("wal").is_dir() {
        bail!("{}: no log here; name a node's data directory with --data-dir", dir.display());
    }
    let mut out = io::stdout().lock();
    match command {
        WalCommand::Inspect(_) => {
            let found =
                inspect(&fs, dir).with_context(|| format!("cannot read {}", dir.display()))?;
            let names = topic_names::read(dir);
            ignore_broken_pipe(match target.output {
                Output::Table => inspection_table(&mut out, &found, &names),
                Output::Json => print_json(&mut out, &WalContents::new(&found, &names)),
            })?;
            Ok(true)
        }
        WalCommand::Verify(_) => {
            let found =
                verify(&fs, dir).with_context(|| format!("cannot read {}", dir.display()))?;
            let names = topic_names::read(dir);
            ignore_broken_pipe(match target.output {
                Output::Table => verified_text(&mut out, &found, &names),
                Output::Json => print_json(&mut out, &WalVerdict::new(&found, &names)),
            })?;
            Ok(found.damage.is_empty())
        }
    }
}

impl RaftCommand {
    /// Returns the brokers to query, or `None` if the command reads a data directory.
    pub fn brokers(&self) -> Option<(BrokerArgs, tidelog_cli::Output)> {
        let RaftCommand::Status(status) = self else { return None };
        let Status { mut bootstrap_servers, command_config, timeout, place: target } =
            status.clone();
        let output = match target.output {
            Output::Table => tidelog_cli::Output::Table,
            Output::Json => tidelog_cli::Output::Json,
        };
        let lacks_directory =
            target.data_dir == Path::new(DEFAULT_DATA_DIR) && !target.data_dir.exists();
        if bootstrap_servers.is_empty() && lacks_directory {
            let servers = env::var("TIDELOG_BOOTSTRAP_SERVERS").ok()?;
            bootstrap_servers = servers.split_terminator(',').map(str::to_owned).collect();
        }
        let brokers = BrokerArgs { bootstrap_servers, command_config, timeout };
        (!brokers.bootstrap_servers.is_empty()).then_some((brokers, output))
    }
}

/// Runs `tidelog raft` on a directory.
///
/// # Errors
/// When there is no such log, or it is damaged.
pub fn raft(command: &RaftCommand) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    ignore_broken_pipe(match command {
        RaftCommand::Status(Status { place: target, .. }) => {
            let found = read(&target.data_dir)?;
            let own = Identity::read(&StdFileSystem, &target.data_dir).ok();
            match target.output {
                Output::Table => status_table(&mut out, &found, own.as_ref()),
                Output::Json => print_json(&mut out, &RaftState::new(&found, own.as_ref())),
            }
        }
        RaftCommand::Log { place: target, from, count } => {
            let entries = entries(&read(&target.data_dir)?, *from, *count);
            match target.output {
                Output::Table => entries_table(&mut out, &entries),
                Output::Json => print_json(&mut out, &entries),
            }
        }
    })
}

pub fn ignore_broken_pipe(printed: io::Result<()>) -> anyhow::Result<()> {
    match printed {
        // The reader closed the pipe, as `head` does.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        printed => Ok(printed?),
    }
}

/// Reads the metadata log of a node, which may be running.
///
/// # Errors
/// When there is none, or it is damaged.
pub fn read(data_dir: &Path) -> anyhow::Result<Inspection> {
    let dir = data_dir.join("raft").join(format!("group-{GROUP}"));
    if !dir.join("log").is_dir() {
        bail!(
            "{}: no metadata log here; name a node's data directory with --data-dir, or ask a \
             running cluster with `tidelog raft status -b HOST:PORT`",
            dir.display()
        );
    }
    let read = Inspection::read(&StdFileSystem, &dir, GROUP);
    read.with_context(|| format!("cannot read the metadata log of {}", data_dir.display()))
}

fn status_table(
    out: &mut impl Write,
    found: &Inspection,
    own: Option<&Identity>,
) -> io::Result<()> {
    let snapshot = found.snapshot.map(|(index, term)| format!("{index} (term {term})"));
    let voters: Vec<String> = found.voters.iter().map(|id| voter(*id, own)).collect();
    let facts = [
        ("group", GROUP.to_string()),
        ("term", found.term.to_string()),
        ("voted for", voter(found.vote, own)),
        ("commit index", found.commit.to_string()),
        ("first index", found.first_index.to_string()),
        ("last index", format!("{} (term {})", found.last_index, found.last_term)),
        ("snapshot index", snapshot.unwrap_or_else(|| "none".to_owned())),
        // These are the voters as of the snapshot. Later changes are in the log's entries.
        ("voters then", voters.join(", ")),
    ];
    for (name, value) in facts {
        writeln!(out, "{name:<15} {value}")?;
    }
    writeln!(
        out,
        "\nfiles (sequence numbers count log entries, votes and other Raft state, so they differ \
         from log indexes):\n"
    )?;
    let mut files = table(&["file", "number", "first sequence", "bytes"]);
    for file in &found.files {
        let numbers =
            [file.number, file.first_sequence, file.bytes].map(|number| number.to_string());
        files.add_row([vec![file.name.clone()], numbers.to_vec()].concat());
    }
    writeln!(out, "{files}")
}

/// Formats a Raft id, noting whether it is this data directory's. Each directory generates its own
/// id.
fn voter(raft_id: u64, own: Option<&Identity>) -> String {
    match own {
        _ if raft_id == 0 => "nobody".to_owned(),
        Some(own) if own.raft_id == raft_id => {
            format!("{raft_id} (this data directory, node.id {})", own.node_id.0)
        }
        Some(_) => format!("{raft_id} (another data directory)"),
        None => raft_id.to_string(),
    }
}

/// A Raft entry, decoded for printing.
#[derive(Serialize)]
struct DecodedEntry {
    index: u64,
    term: u64,
    bytes: usize,
    records: Vec<String>,
}

fn entries(found: &Inspection, from: u64, count: u64) -> Vec<DecodedEntry> {
    let shown = |entry: Entry| {
        let records = match (entry.get_entry_type(), entry.data.is_empty()) {
            (EntryType::EntryNormal, true) => vec!["(a leader began its term)".to_owned()],
            (EntryType::EntryNormal, false) => match decode_records(&entry.data) {
                Ok(records) => records.iter().map(|record| format!("{record:?}")).collect(),
                Err(error) => vec![format!("(not readable: {error})")],
            },
            (kind, _) => vec![format!("({kind:?})")],
        };
        DecodedEntry { index: entry.index, term: entry.term, bytes: entry.data.len(), records }
    };
    found.entries(from, count).into_iter().map(shown).collect()
}

fn entries_table(out: &mut impl Write, entries: &[DecodedEntry]) -> io::Result<()> {
    let mut table = table(&["index", "term", "bytes", "records"]);
    table.set_content_arrangement(ContentArrangement::Dynamic).set_width(COLUMNS);
    for entry in entries {
        let numbers = [entry.index.to_string(), entry.term.to_string(), entry.bytes.to_string()];
        table.add_row([numbers.to_vec(), vec![entry.records.join("\n")]].concat());
    }
    writeln!(out, "{table}")
}

fn inspection_table(
    out: &mut impl Write,
    found: &wal::Inspection,
    names: &BTreeMap<TopicId, String>,
) -> io::Result<()> {
    writeln!(out, "{:<20} {}", "durable sequence", found.durable_sequence)?;
    writeln!(out, "{:<20} {}", "oldest needed", found.oldest_needed)?;
    let mut partitions = table(&[
        "topic",
        "partition",
        "log start",
        "high watermark",
        "in segments to",
        "segments",
        "bytes",
    ]);
    // A running node has newer state, in its WAL frames and in memory.
    writeln!(out, "\nas of the last checkpoint:\n")?;
    let (empty, filled): (Vec<_>, Vec<_>) = found.partitions.iter().partition(|p| is_empty(p));
    for partition in filled {
        let numbers =
            [partition.log_start, partition.high_watermark, partition.recovery_point].map(|o| o.0);
        let numbers = numbers.map(|number| number.to_string());
        let sizes = [partition.segments.to_string(), partition.bytes.to_string()];
        let topic = names.get(&partition.id.topic_id).map_or("-", String::as_str);
        let name_cells = [topic.to_owned(), partition.id.to_string()];
        partitions.add_row([&name_cells[..], &numbers[..], &sizes[..]].concat());
    }
    let mut files = table(&["WAL file", "number", "first sequence", "bytes"]);
    for file in &found.files {
        let header = file.header.map(|header| [header.number, header.first_sequence]);
        let header =
            header.map_or(["blank".to_owned(), "-".to_owned()], |h| h.map(|n| n.to_string()));
        let bytes = if file.is_missing { "MISSING".to_owned() } else { file.bytes.to_string() };
        files.add_row([std::slice::from_ref(&file.name), &header[..], &[bytes]].concat());
    }
    writeln!(out, "{partitions}")?;
    if !empty.is_empty() {
        writeln!(
            out,
            "\npartitions that are empty and left out: {} (--output json lists all)",
            empty.len()
        )?;
    }
    writeln!(out, "\n{files}")?;
    if found.early_bytes > 0 {
        let bytes = found.early_bytes;
        writeln!(
            out,
            "\nfiles in early/, in use or preallocated (large batches are written there instead of \
             to the WAL; the files then become segments): {bytes} bytes"
        )?;
    }
    if found.unneeded_bytes > 0 {
        let bytes = found.unneeded_bytes;
        writeln!(out, "\nfiles awaiting reuse or deletion: {bytes} bytes")?;
    }
    found.partitions.iter().try_for_each(|partition| damage_lines(out, partition, names))
}

/// Prints which reads and writes a damaged partition rejects.
fn damage_lines(
    out: &mut impl Write,
    partition: &wal::PartitionView,
    names: &BTreeMap<TopicId, String>,
) -> io::Result<()> {
    let name = partition_name(partition.id, names);
    if partition.is_suspect {
        let what = "refuses all reads and writes, because records may be missing";
        writeln!(out, "DAMAGED {name}: {what}")?;
    }
    for DamagedRange { offsets, location } in &partition.damaged {
        let (first, last) = (offsets.start.0, offsets.end.0 - 1);
        let location = match location {
            DamageLocation::InFile(file) => format!(", in {}", file.display()),
            DamageLocation::Gap { missing, after } => {
                let after = after.as_deref().and_then(Path::file_name);
                let after =
                    after.map(|name| format!(", and {} ends before these offsets", name.display()));
                format!(": there is no {}{}", missing.display(), after.unwrap_or_default())
            }
        };
        let offsets = match first == last {
            true => format!("offset {first}"),
            false => format!("offsets {first} to {last}"),
        };
        writeln!(out, "DAMAGED {name}: refuses reads of {offsets}{location}")?;
    }
    Ok(())
}

/// Formats a partition as `topic-N`, or with the topic id if the metadata log lacks the name.
pub(super) fn partition_name(id: TopicIdPartition, names: &BTreeMap<TopicId, String>) -> String {
    match names.get(&id.topic_id) {
        Some(name) => format!("{name}-{}", id.partition),
        None => id.to_string(),
    }
}

/// Returns whether a partition has neither records nor damage.
fn is_empty(partition: &wal::PartitionView) -> bool {
    partition.high_watermark == partition.log_start
        && partition.bytes == 0
        && partition.damaged.is_empty()
        && !partition.is_suspect
}

fn verified_text(
    out: &mut impl Write,
    found: &wal::VerifyReport,
    names: &BTreeMap<TopicId, String>,
) -> io::Result<()> {
    let wal::VerifyReport { frames, batches, segments, bytes, torn_frames, damage } = found;
    writeln!(out, "WAL frames           {frames}")?;
    writeln!(out, "segments             {segments}")?;
    writeln!(out, "batches in segments  {batches} ({bytes} bytes)")?;
    if *torn_frames > 0 {
        writeln!(
            out,
            "never synced         {torn_frames} entries at the end of the WAL, which the next \
             start truncates"
        )?;
    }
    for Damage { path, position, partition, description } in damage {
        let at_byte = position.map(|position| format!(" at byte {position}")).unwrap_or_default();
        let in_partition = partition.map(|id| format!(" ({})", partition_name(id, names)));
        let in_partition = in_partition.unwrap_or_default();
        writeln!(out, "DAMAGED {}{at_byte}{in_partition}: {description}", path.display())?;
    }
    let verdict = match damage.is_empty() {
        true => "no damage: all checksums match",
        false => "damaged: the section LogDamaged in docs/operations/runbooks.md says what to do",
    };
    writeln!(out, "{verdict}")
}

pub fn table(columns: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_preset(ASCII_MARKDOWN).set_header(columns.to_vec());
    table
}

pub fn print_json(out: &mut impl Write, result: &impl Serialize) -> io::Result<()> {
    out.write_all(format_json(result).as_bytes())
}
