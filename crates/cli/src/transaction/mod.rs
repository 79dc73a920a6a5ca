//! `tidelog transaction`: lists, describes and aborts transactions.

mod abort;

use clap::{Args, Subcommand};
use tidelog_admin::{
    command_error::{Exit, Failure},
    offset_argument::local_time,
    text::{NONE, printable},
    transaction::{
        partition_names,
        queries::{self, Filter, Listing, Transaction},
        show_age, show_partitions,
    },
};

use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    output::{self, Align},
};

const ABORT_EXAMPLES: &str = "\
The producer gets a fatal error, and its application must create a new producer. Without --yes, the
command asks for confirmation.

Examples:
  tidelog transaction abort billing-7
  tidelog transaction abort --topic orders --partition 3   if no coordinator knows the transaction";

/// The subcommands of `tidelog transaction`.
#[derive(Debug, Subcommand)]
pub enum TransactionCommand {
    /// Lists the open transactions, oldest first
    List(ListArgs),
    /// Shows the state, producer, timeout and partitions of a transactional id
    Describe(DescribeArgs),
    /// Aborts an open transaction, so that read_committed consumers can continue
    #[command(after_help = ABORT_EXAMPLES)]
    Abort(AbortArgs),
}

/// Arguments of `tidelog transaction list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Also list the transactional ids that have no open transaction
    #[arg(long, short)]
    pub all: bool,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog transaction describe`.
#[derive(Debug, Args)]
pub struct DescribeArgs {
    /// The transactional ids
    #[arg(value_name = "ID", required = true, value_parser = parse_id)]
    pub ids: Vec<String>,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog transaction abort`.
#[derive(Debug, Args)]
pub struct AbortArgs {
    /// The transactional id, whose producer is fenced
    #[arg(value_name = "ID", required_unless_present = "topic", conflicts_with = "topic")]
    #[arg(value_parser = parse_id)]
    pub id: Option<String>,
    /// Instead of an id: abort the transactions that no coordinator knows in a partition of this
    /// topic
    #[arg(long, short, value_name = "TOPIC", requires = "partition")]
    pub topic: Option<String>,
    /// The partition of --topic
    #[arg(long, short, value_name = "NUMBER", requires = "topic", conflicts_with = "id")]
    pub partition: Option<i32>,
    /// Don't ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

pub(crate) async fn run(command: &TransactionCommand) -> Result<(), Failure> {
    match command {
        TransactionCommand::List(args) => list(args).await,
        TransactionCommand::Describe(args) => describe(args).await,
        TransactionCommand::Abort(args) => abort::run(args).await,
    }
}

fn parse_id(text: &str) -> Result<String, &'static str> {
    match text {
        "" => Err("a transactional id can't be empty"),
        id => Ok(id.to_owned()),
    }
}

/// Lists the transactions of all reachable brokers. The exit code shows whether the list is
/// complete.
async fn list(args: &ListArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let filter = if args.all { Filter::All } else { Filter::Open };
    let Listing { transactions, gaps } = queries::list(&mut cluster, filter).await?;
    gaps.iter().for_each(|gap| output::note(&format!("some transactions may be missing: {gap}")));
    match args.output {
        Output::Json => output::json(&transactions)?,
        Output::Table if !transactions.is_empty() => print_table(&transactions)?,
        Output::Table if !gaps.is_empty() => {}
        Output::Table if args.all => {
            output::note("no transactional id yet: one appears when its first producer starts");
        }
        Output::Table => output::note("no open transaction; --all also lists idle ids"),
    }
    match gaps.is_empty() {
        true => Ok(()),
        false => Err(Failure::Silent(Exit::Unavailable)),
    }
}

/// Describes the ids that exist, and then reports those that don't.
async fn describe(args: &DescribeArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let (mut transactions, mut unknown) = (Vec::new(), Vec::new());
    for id in &args.ids {
        match queries::describe(&mut cluster, id).await {
            Ok(transaction) => transactions.push(transaction),
            Err(failure @ Failure::Message { exit: Exit::NotFound, .. }) => unknown.push(failure),
            Err(failure) => return Err(failure),
        }
    }
    match args.output {
        _ if transactions.is_empty() => {}
        Output::Json => output::json(&transactions)?,
        Output::Table => {
            output::text(&transactions.iter().map(to_text).collect::<Vec<_>>().join("\n"))?;
        }
    }
    unknown.iter().for_each(|failure| output::note(failure.to_string().trim_end()));
    match unknown.is_empty() {
        true => Ok(()),
        false => Err(Failure::Silent(Exit::NotFound)),
    }
}

fn print_table(transactions: &[Transaction]) -> Result<(), Failure> {
    let columns = [
        ("id", Align::Left),
        ("state", Align::Left),
        ("age", Align::Right),
        ("producer", Align::Right),
        ("partitions", Align::Left),
    ];
    let row = |transaction: &Transaction| {
        vec![
            transaction.id.clone(),
            transaction.state.clone(),
            transaction.age.map_or(NONE.to_owned(), show_age),
            transaction.producer_id.to_string(),
            show_partitions(&transaction.partitions),
        ]
    };
    output::table(&columns, transactions.iter().map(row))
}

fn to_text(transaction: &Transaction) -> String {
    let Transaction { id, state, producer_id, producer_epoch, partitions, .. } = transaction;
    let mut text = match transaction.age {
        Some(age) => format!("{}: open for {}, {state}\n", printable(id), show_age(age)),
        None => format!("{}: no open transaction, {state}\n", printable(id)),
    };
    text += &format!("producer    {producer_id}, epoch {producer_epoch}\n");
    text += &format!("timeout     {}\n", humantime::format_duration(transaction.timeout));
    if let Some(start_ms) = transaction.start_ms {
        text += &format!("started     {}\n", local_time(start_ms));
    }
    if !partitions.is_empty() {
        text += &format!("partitions  {}\n", partition_names(partitions).join(", "));
    }
    text
}
