//! `tidelog quota`: lists, sets and removes client quotas.

use std::{collections::BTreeMap, net::IpAddr};

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use kafka_protocol::{
    messages::{
        AlterClientQuotasRequest, DescribeClientQuotasRequest,
        alter_client_quotas_request::{EntityData, EntryData, OpData},
        describe_client_quotas_response::EntryData as DescribedEntry,
    },
    protocol::StrBytes,
};
use serde::Serialize;
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    config::units::{SIZE_UNITS, parse_bytes},
    text::{NONE, printable},
};
use tidelog_client::Cluster;
use tidelog_types::{
    client_quota::{QuotaEntity, QuotaKind},
    principal::GROUP,
};

use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    output::{self, Align},
};

/// The version of both quota APIs that the commands send.
const VERSION: i16 = 1;
/// The text that stands for a default entity, as in `kafka-configs`.
const DEFAULT: &str = "<default>";

const SET_EXAMPLES: &str = "\
Each broker applies a quota on its own. Quotas that are not named stay as they are.

Examples:
  tidelog quota set --user alice --produce 10MiB --fetch 20MiB
  tidelog quota set --default-user --request-time 50    for each user without a quota of its own
  tidelog quota set --ip 192.0.2.7 --connections 20";

/// The subcommands of `tidelog quota`.
#[derive(Debug, Subcommand)]
pub enum QuotaCommand {
    /// Lists all quotas
    List(ListArgs),
    /// Sets quotas of a user, a client id, both, or an address
    #[command(after_help = SET_EXAMPLES)]
    Set(SetArgs),
    /// Removes quotas of a user, a client id, both, or an address
    Unset(UnsetArgs),
}

/// Arguments of `tidelog quota list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog quota set`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("quotas").required(true).multiple(true))]
pub struct SetArgs {
    /// The clients.
    #[command(flatten)]
    pub entity: EntityArgs,
    /// Bytes produced per second, such as 500000 or 10MiB
    #[arg(long, value_name = "BYTES", group = "quotas", value_parser = parse_bytes)]
    pub produce: Option<f64>,
    /// Bytes fetched per second
    #[arg(long, value_name = "BYTES", group = "quotas", value_parser = parse_bytes)]
    pub fetch: Option<f64>,
    /// Time spent on requests, in percent of one thread
    #[arg(long, value_name = "PERCENT", group = "quotas")]
    pub request_time: Option<f64>,
    /// Partitions created or deleted per second
    #[arg(long, value_name = "RATE", group = "quotas")]
    pub mutations: Option<f64>,
    /// New connections per second; applies only to quotas of IP addresses
    #[arg(long, value_name = "RATE", group = "quotas")]
    pub connections: Option<f64>,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog quota unset`.
#[derive(Debug, Args)]
pub struct UnsetArgs {
    /// The clients.
    #[command(flatten)]
    pub entity: EntityArgs,
    /// The quotas to remove; all if none is named
    #[arg(value_name = "QUOTA", value_enum)]
    pub quotas: Vec<QuotaName>,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// The clients to which a quota applies.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct EntityArgs {
    /// A user's name, without "User:"
    #[arg(long, value_name = "NAME", conflicts_with = "default_user")]
    pub user: Option<String>,
    /// Select the default quota for users that have none of their own
    #[arg(long)]
    pub default_user: bool,
    /// A client.id
    #[arg(long, value_name = "ID", conflicts_with = "default_client_id")]
    pub client_id: Option<String>,
    /// Select the default quota for client ids that have none of their own
    #[arg(long)]
    pub default_client_id: bool,
    /// An IP address
    #[arg(long, value_name = "ADDRESS", conflicts_with = "default_ip")]
    pub ip: Option<IpAddr>,
    /// Select the default quota for IP addresses that have none of their own
    #[arg(long)]
    pub default_ip: bool,
}

/// The quotas, named like the flags of `set`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum QuotaName {
    Produce,
    Fetch,
    RequestTime,
    Mutations,
    Connections,
}

/// An entity's quotas, with Kafka's entity types and keys.
#[derive(Serialize)]
struct QuotaRow<'a> {
    /// A default entity has no name.
    entity: BTreeMap<&'a str, Option<&'a str>>,
    quotas: BTreeMap<&'a str, f64>,
}

pub(crate) async fn run(command: &QuotaCommand) -> Result<(), Failure> {
    match command {
        QuotaCommand::List(args) => list(args).await,
        QuotaCommand::Set(args) => set(args).await,
        QuotaCommand::Unset(args) => unset(args).await,
    }
}

async fn list(args: &ListArgs) -> Result<(), Failure> {
    let entries = describe(&connect(&args.brokers).await?).await?;
    let rows = Vec::from_iter(entries.iter().map(QuotaRow::of));
    if args.output == Output::Json {
        return output::json(&rows);
    }
    let columns = [
        ("user", Align::Left),
        ("client-id", Align::Left),
        ("ip", Align::Left),
        ("produce", Align::Right),
        ("fetch", Align::Right),
        ("request-time", Align::Right),
        ("mutations", Align::Right),
        ("connections", Align::Right),
    ];
    output::table(&columns, rows.iter().map(QuotaRow::cells))
}

async fn set(args: &SetArgs) -> Result<(), Failure> {
    args.entity.reject_misread_names()?;
    if let Some(name) = args.entity.user.as_ref().filter(|name| name.starts_with(GROUP)) {
        output::note(&format!(
            "warning: a group has no quota, so this limits only a user named {}; --default-user \
             limits each user who has no quota of their own",
            printable(name)
        ));
    }
    let entity = args.entity.parse()?;
    let values = [
        (QuotaKind::Produce, args.produce),
        (QuotaKind::Fetch, args.fetch),
        (QuotaKind::Request, args.request_time),
        (QuotaKind::ControllerMutation, args.mutations),
        (QuotaKind::ConnectionCreation, args.connections),
    ];
    let ops = values.into_iter().filter_map(|(kind, value)| Some(op(kind).with_value(value?)));
    alter(&connect(&args.brokers).await?, &entity, ops.collect(), "set").await
}

async fn unset(args: &UnsetArgs) -> Result<(), Failure> {
    let entity = args.entity.parse()?;
    let cluster = connect(&args.brokers).await?;
    let entries = describe(&cluster).await?;
    let entry = entries.iter().find(|entry| entity_of(entry).as_ref() == Ok(&entity));
    let is_named = |kind: &QuotaKind| {
        args.quotas.is_empty() || args.quotas.iter().any(|it| it.kind() == *kind)
    };
    let is_set = |kind: &QuotaKind| {
        entry.is_some_and(|entry| entry.values.iter().any(|it| &*it.key == kind.key()))
    };
    let kinds = QuotaKind::ALL.into_iter().filter(is_named).filter(is_set);
    let ops: Vec<OpData> = kinds.map(|kind| op(kind).with_remove(true)).collect();
    if ops.is_empty() {
        let failure = Failure::new(Exit::NotFound, format!("{entity} has no such quota"));
        return Err(failure.tip(advice![suggest("quota list"), " shows the quotas"]));
    }
    alter(&cluster, &entity, ops, "removed").await
}

async fn describe(cluster: &Cluster) -> Result<Vec<DescribedEntry>, Failure> {
    let response = cluster.send(&DescribeClientQuotasRequest::default(), VERSION).await?;
    if response.error_code != 0 {
        let message = response.error_message.as_deref();
        return Err(Failure::from_code(response.error_code, "cannot list the quotas", message));
    }
    let mut entries = response.entries.unwrap_or_default();
    entries.sort_by_cached_key(entity_of);
    Ok(entries)
}

/// Changes an entity's quotas, and prints `done` with their keys.
async fn alter(
    cluster: &Cluster,
    entity: &QuotaEntity,
    ops: Vec<OpData>,
    done: &str,
) -> Result<(), Failure> {
    let keys = ops.iter().map(|op| op.key.as_str()).collect::<Vec<_>>().join(", ");
    let components = entity.components().into_iter().map(|(entity_type, name)| {
        EntityData::default()
            .with_entity_type(StrBytes::from_static_str(entity_type))
            .with_entity_name(name.map(StrBytes::from_string))
    });
    let entry = EntryData::default().with_entity(components.collect()).with_ops(ops);
    let request = AlterClientQuotasRequest::default().with_entries(vec![entry]);
    let response = cluster.send(&request, VERSION).await?;
    if let Some(failed) = response.entries.iter().find(|entry| entry.error_code != 0) {
        let what = format!("cannot change the quotas of {entity}");
        return Err(Failure::from_code(failed.error_code, what, failed.error_message.as_deref()));
    }
    output::text(&format!("{done} {keys} for {}\n", printable(&entity.to_string())))
}

fn op(kind: QuotaKind) -> OpData {
    OpData::default().with_key(StrBytes::from_static_str(kind.key()))
}

fn entity_of(entry: &DescribedEntry) -> Result<QuotaEntity, String> {
    let components = entry.entity.iter();
    QuotaEntity::from_components(components.map(|it| (&*it.entity_type, it.entity_name.as_deref())))
}

impl QuotaRow<'_> {
    fn of(entry: &DescribedEntry) -> QuotaRow<'_> {
        let entity = entry.entity.iter().map(|it| (&*it.entity_type, it.entity_name.as_deref()));
        let quotas = entry.values.iter().map(|it| (&*it.key, it.value));
        QuotaRow { entity: entity.collect(), quotas: quotas.collect() }
    }

    fn cells(&self) -> Vec<String> {
        let name = |entity_type: &str| {
            self.entity.get(entity_type).map_or(NONE, |name| name.unwrap_or(DEFAULT)).to_owned()
        };
        let value = |kind: QuotaKind| match (kind, self.quotas.get(kind.key()).copied()) {
            (_, None) => NONE.to_owned(),
            (QuotaKind::Produce | QuotaKind::Fetch, Some(bytes)) => {
                format!("{}/s", format_bytes(bytes))
            }
            (QuotaKind::Request, Some(percent)) => format!("{percent}%"),
            (_, Some(rate)) => format!("{rate}/s"),
        };
        let names = [QuotaEntity::USER, QuotaEntity::CLIENT_ID, QuotaEntity::IP].map(name);
        names.into_iter().chain(QuotaKind::ALL.map(value)).collect()
    }
}

/// Formats bytes exactly, in the unit that gives the smallest whole number.
fn format_bytes(bytes: f64) -> String {
    let exact = SIZE_UNITS.into_iter().filter(|(_, size)| bytes % *size as f64 == 0.0);
    let (unit, size) = exact.max_by_key(|(_, size)| *size).unwrap_or(("B", 1));
    format!("{}{unit}", bytes / size as f64)
}

impl EntityArgs {
    /// Rejects the names that a broker would take literally, so that the quota limits no client.
    fn reject_misread_names(&self) -> Result<(), Failure> {
        for (flag, name) in [("user", &self.user), ("client-id", &self.client_id)] {
            if let Some(name @ ("*" | DEFAULT)) = name.as_deref() {
                let why = format!("--{flag} {name} would match only that very name");
                return Err(Failure::new(Exit::Usage, why).tip(format!("use --default-{flag}")));
            }
        }
        match self.user.as_ref().is_some_and(|name| name.starts_with("User:")) {
            true => Err(Failure::new(Exit::Usage, "--user: expected the name without User:")),
            false => Ok(()),
        }
    }

    fn parse(&self) -> Result<QuotaEntity, Failure> {
        let ip = self.ip.map(|address| address.to_string());
        let components = [
            (QuotaEntity::USER, self.user.as_deref(), self.default_user),
            (QuotaEntity::CLIENT_ID, self.client_id.as_deref(), self.default_client_id),
            (QuotaEntity::IP, ip.as_deref(), self.default_ip),
        ];
        let given = components.into_iter().filter(|(_, name, default)| name.is_some() || *default);
        QuotaEntity::from_components(given.map(|(entity_type, name, _)| (entity_type, name)))
            .map_err(|reason| Failure::new(Exit::Usage, reason))
    }
}

impl QuotaName {
    fn kind(self) -> QuotaKind {
        match self {
            QuotaName::Produce => QuotaKind::Produce,
            QuotaName::Fetch => QuotaKind::Fetch,
            QuotaName::RequestTime => QuotaKind::Request,
            QuotaName::Mutations => QuotaKind::ControllerMutation,
            QuotaName::Connections => QuotaKind::ConnectionCreation,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_rates_are_parsed_with_units_and_printed_exactly() {
        for (text, printed) in [
            ("500000", Some("500kB")),
            ("10MiB/s", Some("10MiB")),
            ("1.5 mb", Some("1500kB")),
            ("1025", Some("1025B")),
            ("0", None),
            ("-1MB", None),
            ("10M", None),
            ("inf", None),
        ] {
            assert_eq!(parse_bytes(text).ok().map(format_bytes).as_deref(), printed, "{text}");
        }
    }
}
