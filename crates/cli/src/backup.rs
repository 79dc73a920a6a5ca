//! `tidelog backup`: lists the prefixes, points and holds in the remote store, and releases holds.

use chrono::{DateTime, SecondsFormat};
use clap::{Args, Subcommand};
use kafka_protocol::messages::DescribeClusterRequest;
use serde_json::json;
use tidelog_admin::{
    command_error::{Exit, Failure},
    text::{NONE, bytes, printable},
};
use tidelog_client::Cluster;
use tidelog_protocol::backup_tagged_field::{
    BackupReport, BackupRequest, PrefixReport, PrefixRole, from_tagged_fields, to_tagged_fields,
};

use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    output::{self, Align},
    prompt::ChangeArgs,
};

/// The subcommands of `tidelog backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Lists the prefixes in the remote store, with their points and holds
    List(ListArgs),
    /// Drops the hold with which a copy of this cluster keeps it from deleting objects
    Release(ReleaseArgs),
}

/// Arguments of `tidelog backup list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog backup release`.
#[derive(Debug, Args)]
pub struct ReleaseArgs {
    /// The prefix of the copy, as `backup list` shows it under HELD-BY
    pub holder: String,
    /// Preview and confirmation.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

pub(crate) async fn run(command: &BackupCommand) -> Result<(), Failure> {
    match command {
        BackupCommand::List(args) => list(args).await,
        BackupCommand::Release(args) => release(args).await,
    }
}

async fn list(args: &ListArgs) -> Result<(), Failure> {
    let report = call(&connect(&args.brokers).await?, &BackupRequest::List).await?;
    if args.output == Output::Json {
        return output::json(&json!(report.prefixes));
    }
    if report.prefixes.is_empty() {
        output::note("the remote store is empty: no cluster has had a tiered topic in it");
        return Ok(());
    }
    let columns = [
        ("PREFIX", Align::Left),
        ("ROLE", Align::Left),
        ("POINTS", Align::Right),
        ("NEWEST-POINT", Align::Left),
        ("SIZE AT POINT", Align::Right),
        ("HELD-BY", Align::Left),
    ];
    output::table(&columns, report.prefixes.iter().map(row))
}

fn row(prefix: &PrefixReport) -> Vec<String> {
    let role = match prefix.role {
        PrefixRole::Own => "own",
        PrefixRole::Source => "source",
        PrefixRole::Other => "other",
    };
    let newest = prefix.points.iter().rfind(|point| point.time_ms.is_some());
    let time = newest.and_then(|point| DateTime::from_timestamp_millis(point.time_ms?));
    let or_none = |cell: Option<String>| cell.unwrap_or_else(|| NONE.to_owned());
    vec![
        prefix.prefix.clone(),
        role.to_owned(),
        prefix.points.len().to_string(),
        or_none(time.map(|time| time.to_rfc3339_opts(SecondsFormat::Secs, true))),
        or_none(newest.and_then(|point| point.bytes).map(bytes)),
        or_none((!prefix.holds.is_empty()).then(|| prefix.holds.join(","))),
    ]
}

async fn release(args: &ReleaseArgs) -> Result<(), Failure> {
    let (cluster, holder) = (connect(&args.brokers).await?, printable(&args.holder));
    let prefixes = call(&cluster, &BackupRequest::List).await?.prefixes;
    let own = prefixes.iter().find(|it| it.role == PrefixRole::Own);
    let Some(own) = own.filter(|own| own.holds.contains(&args.holder)) else {
        let tip = match prefixes.iter().find(|it| it.holds.contains(&args.holder)) {
            Some(other) => format!("it holds {}; release it in that cluster", other.prefix),
            None => "`tidelog backup list` shows the holds".to_owned(),
        };
        let text = format!("{holder} has no hold on this cluster's prefix");
        return Err(Failure::new(Exit::NotFound, text).tip(tip));
    };
    output::text(&format!(
        "{holder} holds {}, so this cluster deletes nothing from the remote store.\n\
         If that copy of the cluster still runs, or starts again, it loses the records that it \
         has not copied yet.\n",
        printable(&own.prefix)
    ))?;
    if args.change.should_apply("Release the hold?")? {
        call(&cluster, &BackupRequest::Release { holder: args.holder.clone() }).await?;
        output::text(&format!("released the hold of {holder}\n"))?;
    }
    Ok(())
}

async fn call(cluster: &Cluster, request: &BackupRequest) -> Result<BackupReport, Failure> {
    let context = match request {
        BackupRequest::List => "cannot show the prefixes",
        BackupRequest::Release { .. } => "cannot release the hold",
    };
    let fields = to_tagged_fields(request);
    let request = DescribeClusterRequest::default().with_unknown_tagged_fields(fields);
    let response = cluster.send(&request, 0).await?;
    if response.error_code != 0 {
        let message = response.error_message.as_deref();
        return Err(Failure::from_code(response.error_code, context, message));
    }
    from_tagged_fields(&response.unknown_tagged_fields).ok_or_else(|| {
        let text = format!("{context}: {} doesn't know this request", cluster.server);
        Failure::new(Exit::Failed, text).tip("it needs a release of Tidelog with tiered storage")
    })
}
