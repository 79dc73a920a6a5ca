//! `tidelog backup`: creates, lists, verifies and restores restore points, cancels restores, and
//! releases holds.

pub(crate) mod cancel;
mod create_verify;
pub(crate) mod deletion;
mod list_release;
pub(crate) mod restore;

use chrono::{DateTime, SecondsFormat};
use clap::{Args, Subcommand};
use kafka_protocol::messages::DescribeClusterRequest;
use tidelog_admin::{
    command_error::{Exit, Failure},
    offset_argument::{self, Position},
    text::{bytes, count, printable},
};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::backup::{
    BackupReport, BackupRequest, PointQuery, PointSummary, from_tagged_fields, to_tagged_fields,
};
use tidelog_types::ErrorCode;

use crate::{
    common_args::{BrokerArgs, Output},
    prompt::ChangeArgs,
};

const RESTORE_EXAMPLES: &str = "\
Run it on a new cluster that has no topics, and the same remote.storage.* settings as the old one.
The command shows what it will restore, asks for confirmation, and waits until the restore has
finished. Run it again to follow a restore that is in progress.

Examples:
  tidelog backup list
  tidelog backup restore --from PREFIX
  tidelog backup restore --from PREFIX --skip-damaged
  tidelog backup restore --from PREFIX --at \"yesterday 18:00\"";

/// The subcommands of `tidelog backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Checks that the remote store allows every kind of request that Tidelog needs
    Check(CheckArgs),
    /// Takes a restore point now, and waits until it is complete
    Create(CreateArgs),
    /// Lists the clusters in the remote store, with their restore points and holds
    List(ListArgs),
    /// Reads all records of a restore point, and checks them
    Verify(VerifyArgs),
    /// Restores a whole cluster into this new one
    #[command(after_help = RESTORE_EXAMPLES)]
    Restore(RestoreArgs),
    /// Cancels the restore in progress, and deletes the topics that it has not finished
    Cancel(CancelArgs),
    /// Drops the hold with which another cluster keeps this one from deleting objects
    Release(ReleaseArgs),
}

/// Arguments of `tidelog backup check`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog backup create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog backup list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// List each restore point
    #[arg(long)]
    pub points: bool,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog backup verify`.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// The prefix of the backup, as `backup list` shows it [default: this cluster's]
    #[arg(long, value_name = "PREFIX")]
    pub from: Option<String>,
    /// The point.
    #[command(flatten)]
    pub time: TimeArgs,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog backup restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The prefix of the old cluster, as `backup list` shows it
    #[arg(long, value_name = "PREFIX")]
    pub from: String,
    /// What both kinds of restore take.
    #[command(flatten)]
    pub common: restore::CommonArgs,
}

/// Arguments of `tidelog backup cancel`.
#[derive(Debug, Args)]
pub struct CancelArgs {
    /// Preview and confirmation.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog backup release`.
#[derive(Debug, Args)]
pub struct ReleaseArgs {
    /// The hold, as `backup list` shows it under HELD-BY
    pub holder: String,
    /// Preview and confirmation.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// The choice of a restore point by its time.
#[derive(Debug, Clone, Copy, Args)]
pub struct TimeArgs {
    /// Use the last complete restore point up to this time, such as -1h or 2026-12-22T12:00. The
    /// exact time of a partial one chooses that one [default: the newest]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = parse_time_ms)]
    pub at: Option<i64>,
}

pub(crate) async fn run(command: &BackupCommand) -> Result<(), Failure> {
    match command {
        BackupCommand::Check(args) => list_release::check(args).await,
        BackupCommand::Create(args) => create_verify::create(args).await,
        BackupCommand::List(args) => list_release::list(args).await,
        BackupCommand::Verify(args) => create_verify::verify(args).await,
        BackupCommand::Restore(args) => restore::run(Some(&args.from), None, &args.common).await,
        BackupCommand::Cancel(args) => cancel::run(args).await,
        BackupCommand::Release(args) => list_release::release(args).await,
    }
}

fn parse_time_ms(text: &str) -> Result<i64, String> {
    match offset_argument::parse(text) {
        Ok(Position::Time(time)) => Ok(time.timestamp_millis()),
        _ => Err("expected a time, such as -1h, \"yesterday noon\" or 2026-12-22T12:00".to_owned()),
    }
}

/// Formats a point's time so that `--at` chooses exactly that point.
fn exact_time(time_ms: i64) -> String {
    let time = DateTime::from_timestamp_millis(time_ms);
    time.map_or(format!("@{time_ms}"), |time| time.to_rfc3339_opts(SecondsFormat::Millis, true))
}

/// Returns the numbers of topics and partitions, and the size of their records.
fn contents(point: &PointSummary) -> String {
    let (topics, partitions) = (count(point.topics, "topic"), count(point.partitions, "partition"));
    let tiered = match point.tiered_bytes {
        0 => String::new(),
        tiered => format!(" and {} in tiered storage", bytes(tiered)),
    };
    let lacking = match point.unrestored_topics.join(", ") {
        names if names.is_empty() => names,
        names => format!(" (without {}, whose restore had not finished)", printable(&names)),
    };
    format!("{topics}, {partitions}, {} of records{tiered}{lacking}", bytes(point.bytes))
}

/// Returns one line for each partition that a partial point names, and one for the others.
fn failed_lines(point: &PointSummary) -> Vec<String> {
    let more = point.failed_count.saturating_sub(point.failed.len() as u64);
    let more = (more > 0).then(|| format!("and {}", count(more, "more partition")));
    point.failed.iter().map(|line| printable(line)).chain(more).collect()
}

/// Returns the failure that names a partial point.
fn partial(point: &PointSummary) -> Failure {
    let (time, partitions) = (exact_time(point.time_ms), count(point.failed_count, "partition"));
    let text = format!(
        "the restore point of {time} is partial: it lacks the newest records of {partitions}"
    );
    failed_lines(point).iter().fold(Failure::new(Exit::Failed, text), |it, line| it.detail(line))
}

async fn choose(cluster: &Cluster, query: PointQuery) -> Result<PointSummary, Failure> {
    let report = call(cluster, &BackupRequest::Preview(query)).await?;
    report
        .point
        .ok_or_else(|| Failure::new(Exit::Failed, "the broker's response has no restore point"))
}

async fn call(cluster: &Cluster, request: &BackupRequest) -> Result<BackupReport, Failure> {
    let context = match request {
        BackupRequest::Check => "the check of the remote store failed",
        BackupRequest::List => "cannot list the backups",
        BackupRequest::Release { .. } => "cannot release the hold",
        BackupRequest::Create { .. } => "cannot take a restore point",
        BackupRequest::Preview(_) => "cannot choose a restore point",
        BackupRequest::Verify { .. } => "cannot read the restore point",
        BackupRequest::Restore(_) | BackupRequest::RestoreIntact { .. } => {
            "cannot begin the restore"
        }
        BackupRequest::Cancel(_) => "cannot cancel the restore",
        BackupRequest::Progress => "cannot follow the restore",
    };
    let fields = to_tagged_fields(request);
    let request = DescribeClusterRequest::default().with_unknown_tagged_fields(fields);
    let response = cluster.send(&request, 0).await?;
    let message = response.error_message.as_deref();
    let own = |exit| Failure::of_node(exit, &format!("{context}: {}", message.unwrap_or_default()));
    match ErrorCode::from_wire(response.error_code) {
        Some(ErrorCode::None) => {}
        Some(ErrorCode::ResourceNotFound) => return Err(own(Exit::NotFound)),
        Some(ErrorCode::KafkaStorageError | ErrorCode::CorruptMessage) => {
            return Err(own(Exit::Failed));
        }
        _ => return Err(Failure::from_code(response.error_code, context, message)),
    }
    from_tagged_fields(&response.unknown_tagged_fields).ok_or_else(|| {
        let text = format!("{context}: {} doesn't know this request", cluster.server);
        Failure::new(Exit::Failed, text)
            .tip("only Tidelog has backups; its nodes must run the release of this command")
    })
}
