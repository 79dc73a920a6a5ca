//! `tidelog loss`: lists and acknowledges the cluster's recorded losses.

use clap::{Args, Subcommand};
use kafka_protocol::messages::{BrokerId, DescribeClusterRequest};
use serde_json::json;
use tidelog_admin::{
    command_error::{Exit, Failure},
    group::losses::{carrier, reset_command},
    offset_argument::local_time,
    text::{count, printable},
};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::loss::{IDS_MAX, ListedLoss, LossRequest, TAG, decode};
use tidelog_types::ErrorCode;

use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    output,
    prompt::ChangeArgs,
};

const CHANGED_TIP: &str =
    "an id changes with its entry: stop what adds to the loss, and run `tidelog loss list` again";

/// The subcommands of `tidelog loss`.
#[derive(Debug, Subcommand)]
pub enum LossCommand {
    /// Lists the losses that are neither repaired nor acknowledged
    List(ListArgs),
    /// Ends the reports of losses that you have dealt with
    Acknowledge(AcknowledgeArgs),
}

/// Arguments of `tidelog loss list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog loss acknowledge`.
#[derive(Debug, Args)]
pub struct AcknowledgeArgs {
    /// The ids that `tidelog loss list` shows
    #[arg(value_name = "ID", required_unless_present = "all", conflicts_with = "all")]
    pub ids: Vec<String>,
    /// Acknowledge every entry that the preview shows
    #[arg(long)]
    pub all: bool,
    /// The confirmation.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

pub(crate) async fn run(command: &LossCommand) -> Result<(), Failure> {
    match command {
        LossCommand::List(args) => {
            let losses = send(&args.brokers, &LossRequest::List).await?;
            match args.output {
                Output::Json => output::json(&json!(losses)),
                Output::Table => print(&losses),
            }
        }
        LossCommand::Acknowledge(args) => acknowledge(args).await,
    }
}

/// Lets the leader of trimmed partitions give up a missing store, and prints what it has done.
/// Apache Kafka and earlier releases ignore the request.
pub(crate) async fn give_up_store(
    cluster: &mut Cluster,
    leader: BrokerId,
    topic: &str,
    partitions: &[i32],
) -> Result<(), Failure> {
    let Some(version) = cluster.version::<DescribeClusterRequest>(0..=0) else { return Ok(()) };
    for partitions in partitions.chunks(IDS_MAX).map(<[i32]>::to_vec) {
        let request = carrier(&LossRequest::GiveUpStore { topic: topic.to_owned(), partitions });
        let response = cluster.broker(leader).await?.call(&request, version).await;
        let response = response.map_err(|error| cluster.request_failure(leader, &error))?;
        if response.error_code != 0 {
            let context = "the records are deleted, but the missing remote store is not given up";
            return Err(Failure::from_code(
                response.error_code,
                context,
                response.error_message.as_deref(),
            ));
        }
        let notes: Option<Vec<String>> =
            response.unknown_tagged_fields.get(&TAG).and_then(|it| decode(it));
        notes.iter().flatten().for_each(|note| output::note(&printable(note)));
    }
    Ok(())
}

async fn acknowledge(args: &AcknowledgeArgs) -> Result<(), Failure> {
    let mut losses = send(&args.brokers, &LossRequest::List).await?;
    losses.retain(|loss| args.all || loss.id.as_ref().is_some_and(|id| args.ids.contains(id)));
    let ids = Vec::from_iter(losses.iter().filter_map(|loss| loss.id.clone()));
    if let Some(id) = args.ids.iter().find(|id| !ids.contains(id)) {
        let text = format!("no entry has the id {id}, so nothing was changed");
        return Err(Failure::new(Exit::NotFound, text).tip(CHANGED_TIP));
    }
    print(&losses)?;
    if !ids.is_empty() && args.change.should_apply("Stop reporting these losses?")? {
        for ids in ids.chunks(IDS_MAX) {
            send(&args.brokers, &LossRequest::Acknowledge(ids.to_vec())).await?;
            output::text(&format!("acknowledged {}\n", ids.join(", ")))?;
        }
    }
    if ids.len() < losses.len() {
        let rest = count((losses.len() - ids.len()) as u64, "report");
        let failure =
            Failure::new(Exit::Failed, format!("cannot acknowledge {rest} without an id"));
        return Err(failure.tip("it must be stored first, and you need Describe on its topic"));
    }
    Ok(())
}

/// Connects for each request, because a prompt may outlast a connection.
async fn send(brokers: &BrokerArgs, request: &LossRequest) -> Result<Vec<ListedLoss>, Failure> {
    let cluster = connect(brokers).await?;
    let unsupported = || {
        Failure::new(Exit::Failed, format!("{} has no list of losses", cluster.server))
            .tip("connect to a node of Tidelog 0.4.0 or later")
    };
    let version = cluster.version::<DescribeClusterRequest>(0..=0).ok_or_else(unsupported)?;
    let response = cluster.send(&carrier(request), version).await?;
    let message = response.error_message.as_deref();
    let context = match request {
        LossRequest::List => "cannot list the losses",
        _ => "cannot acknowledge the losses",
    };
    match ErrorCode::from_wire(response.error_code) {
        Some(ErrorCode::None) => response
            .unknown_tagged_fields
            .get(&TAG)
            .and_then(|it| decode(it))
            .ok_or_else(unsupported),
        Some(ErrorCode::ResourceNotFound) => {
            let text = format!("{context}: {}", message.unwrap_or_default());
            Err(Failure::new(Exit::NotFound, text).tip(CHANGED_TIP))
        }
        _ => Err(Failure::from_code(response.error_code, context, message)),
    }
}

fn print(losses: &[ListedLoss]) -> Result<(), Failure> {
    if losses.is_empty() {
        output::note("no loss is recorded");
    }
    output::text(&Vec::from_iter(losses.iter().map(to_text)).join("\n"))
}

fn to_text(loss: &ListedLoss) -> String {
    let lines = [
        ("id", loss.id.clone()),
        ("kind", Some(loss.kind.clone())),
        ("topic", loss.topic.clone()),
        ("partition", loss.partition.map(|it| it.to_string())),
        ("subject", Some(loss.subject.clone())),
        ("offsets", Some(loss.show_offsets())),
        ("count", (loss.count > 0).then(|| loss.count.to_string())),
        ("first", loss.first_ms.map(local_time)),
        ("last", loss.last_ms.map(local_time)),
        ("detail", Some(loss.detail.clone())),
        ("reset", reset_command(loss)),
    ];
    let line = |(name, value): (&str, Option<String>)| {
        Some(format!("{name:<11}{}\n", printable(&value.filter(|it| !it.is_empty())?)))
    };
    lines.into_iter().filter_map(line).collect()
}
