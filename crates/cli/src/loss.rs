//! `tidelog loss`: lists and acknowledges the cluster's recorded losses.

use clap::{Args, Subcommand, builder::PossibleValuesParser};
use kafka_protocol::messages::{BrokerId, DescribeClusterRequest};
use tidelog_admin::{
    advice,
    advice::{Advice, suggest},
    command_error::{Exit, Failure},
    group::losses::{carrier, note_advice, reset_command},
    offset_argument::local_time,
    text::{NONE, count, printable},
};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::loss::{IDS_MAX, ListedLoss, LossRequest, TAG, decode, totals};
use tidelog_types::{
    ErrorCode,
    recorded_loss::{LossKey, LossKind},
};

use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    connection_flags::{self, for_this_cluster},
    output::{self, Align, format_table},
    prompt::ChangeArgs,
};

/// The flags that select entries in place of ids.
const SELECTORS: [&str; 4] = ["all", "group", "topic", "kind"];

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
    /// The entries.
    #[command(flatten)]
    pub selection: LossSelection,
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
    #[arg(value_name = "ID", required_unless_present_any = SELECTORS)]
    #[arg(conflicts_with_all = SELECTORS)]
    pub ids: Vec<String>,
    /// Acknowledge every entry that the preview shows
    #[arg(long)]
    pub all: bool,
    /// The entries.
    #[command(flatten)]
    pub selection: LossSelection,
    /// The confirmation.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// The flags that select entries.
#[derive(Debug, Args)]
pub struct LossSelection {
    /// Only the entries of this group
    #[arg(long, short)]
    pub group: Option<String>,
    /// Only the entries of this topic
    #[arg(long, short)]
    pub topic: Option<String>,
    /// Only the entries of this kind
    #[arg(long, value_parser = PossibleValuesParser::new(LossKind::ALL.map(|it| it.2)))]
    pub kind: Option<String>,
}

impl LossSelection {
    async fn list(&self, brokers: &BrokerArgs) -> Result<Vec<ListedLoss>, Failure> {
        let mut losses = send(brokers, &LossRequest::List).await?;
        losses.retain(|loss| {
            self.group.as_ref().is_none_or(|it| loss.group() == Some(LossKey::group_subject(it)))
                && (self.topic.is_none() || self.topic == loss.topic)
                && self.kind.as_ref().is_none_or(|it| *it == loss.kind)
        });
        Ok(losses)
    }
}

pub(crate) async fn run(command: &LossCommand) -> Result<(), Failure> {
    match command {
        LossCommand::List(args) => {
            let losses = args.selection.list(&args.brokers).await?;
            match args.output {
                Output::Json => output::json(&losses),
                Output::Table => print(&losses),
            }
        }
        LossCommand::Acknowledge(args) => acknowledge(args).await,
    }
}

/// Lets the leader of trimmed partitions give up a missing store, and prints what it has done.
/// Apache Kafka ignores the request.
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
    let mut losses = args.selection.list(&args.brokers).await?;
    losses.retain(|loss| {
        args.ids.is_empty() || loss.id.as_ref().is_some_and(|id| args.ids.contains(id))
    });
    let ids = Vec::from_iter(losses.iter().filter_map(|loss| loss.id.clone()));
    if let Some(id) = args.ids.iter().find(|id| !ids.contains(id)) {
        let text = format!("no entry has the id {id}, so nothing was changed");
        return Err(Failure::new(Exit::NotFound, text).tip(changed_tip()));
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
            .tip("connect to a node of Tidelog")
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
            Err(Failure::new(Exit::NotFound, text).tip(changed_tip()))
        }
        _ => Err(Failure::from_code(response.error_code, context, message)),
    }
}

fn changed_tip() -> Advice {
    let why = "an id changes with its entry: stop what adds to the loss, and run ";
    advice![why, suggest("loss list"), " again"]
}

fn print(losses: &[ListedLoss]) -> Result<(), Failure> {
    if losses.is_empty() {
        output::note("no loss is recorded");
    }
    let (of_groups, others): (Vec<_>, Vec<_>) =
        totals(losses).into_iter().partition(|it| it.group().is_some());
    let table = (!of_groups.is_empty()).then(|| group_table(&of_groups));
    output::text(&Vec::from_iter(others.iter().map(to_text).chain(table)).join("\n"))?;
    if losses.iter().any(|it| it.loss_kind().is_note()) {
        let kinds = "deleted_unread_idle and offset_expired are notes: ";
        output::note(&for_this_cluster(advice![kinds, note_advice()]));
    }
    Ok(())
}

/// Formats one line for each group and topic, and then the resets.
fn group_table(totals: &[ListedLoss]) -> String {
    let columns = ["kind", "last", "detail"].map(|name| (name, Align::Left));
    let row = |it: &ListedLoss| {
        vec![it.kind.clone(), it.last_ms.map_or(NONE.to_owned(), local_time), it.detail.clone()]
    };
    let flags = connection_flags::current();
    let resets = totals.iter().filter_map(reset_command).map(|it| it.with_flags(&flags));
    let resets = String::from_iter(resets.map(|it| format!("reset      {it}\n")));
    format_table(&columns, totals.iter().map(row)) + &resets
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
    ];
    let line = |(name, value): (&str, Option<String>)| {
        Some(format!("{name:<11}{}\n", printable(&value.filter(|it| !it.is_empty())?)))
    };
    lines.into_iter().filter_map(line).collect()
}
