//! `tidelog backup check`, `list` and `release`.

use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    text::{NONE, printable},
};
use tidelog_protocol::extensions::backup::{BackupRequest, PointReport, PrefixReport, PrefixRole};

use super::{CheckArgs, ListArgs, ReleaseArgs, call, exact_time};
use crate::{
    cluster_connection::connect,
    common_args::Output,
    output::{self, Align},
};

pub(super) async fn check(args: &CheckArgs) -> Result<(), Failure> {
    call(&connect(&args.brokers).await?, &BackupRequest::Check).await?;
    output::text(
        "the remote store works: listings, writes, conditional writes, copies, reads and batch \
         deletes\n",
    )
}

pub(super) async fn list(args: &ListArgs) -> Result<(), Failure> {
    let prefixes = call(&connect(&args.brokers).await?, &BackupRequest::List).await?.prefixes;
    if args.output == Output::Json {
        return output::json(&prefixes);
    }
    if prefixes.is_empty() {
        output::note(
            "the remote store is empty: no cluster has had backups or tiered topics in it",
        );
        return Ok(());
    }
    if args.points {
        let columns = [("PREFIX", Align::Left), ("TIME", Align::Left), ("STATE", Align::Left)];
        let rows = prefixes.iter().flat_map(|prefix| {
            prefix.points.iter().map(|point| {
                let state = if point.complete { "complete" } else { "partial" };
                vec![prefix.prefix.clone(), exact_time(point.time_ms), state.to_owned()]
            })
        });
        return output::table(&columns, rows);
    }
    let columns = [
        ("PREFIX", Align::Left),
        ("ROLE", Align::Left),
        ("RESTORE-POINTS", Align::Right),
        ("OLDEST", Align::Left),
        ("NEWEST", Align::Left),
        ("HELD-BY", Align::Left),
    ];
    output::table(&columns, prefixes.iter().map(row))
}

fn row(prefix: &PrefixReport) -> Vec<String> {
    let role = match prefix.role {
        PrefixRole::Own => "own",
        PrefixRole::Source => "source",
        PrefixRole::Other => "other",
    };
    let time = |point: Option<&PointReport>| match point {
        Some(point) if point.complete => exact_time(point.time_ms),
        Some(point) => format!("{} (partial)", exact_time(point.time_ms)),
        None => NONE.to_owned(),
    };
    vec![
        prefix.prefix.clone(),
        role.to_owned(),
        prefix.points.len().to_string(),
        time(prefix.points.first()),
        time(prefix.points.last()),
        if prefix.holds.is_empty() { NONE.to_owned() } else { prefix.holds.join(",") },
    ]
}

pub(super) async fn release(args: &ReleaseArgs) -> Result<(), Failure> {
    let (cluster, holder) = (connect(&args.brokers).await?, printable(&args.holder));
    let prefixes = call(&cluster, &BackupRequest::List).await?.prefixes;
    let own = prefixes.iter().find(|it| it.role == PrefixRole::Own);
    let Some(own) = own.filter(|own| own.holds.contains(&args.holder)) else {
        let tip = match prefixes.iter().find(|it| it.holds.contains(&args.holder)) {
            Some(other) => format!(
                "the hold is on the prefix {}; release it in the cluster that owns that prefix",
                other.prefix
            )
            .into(),
            None => advice![suggest("backup list"), " shows the holds"],
        };
        let text = format!("{holder} has no hold on this cluster's prefix");
        return Err(Failure::new(Exit::NotFound, text).tip(tip));
    };
    output::text(&format!(
        "Cluster {holder} restores records from {}. To keep them available, it has put a hold \
         there, so this cluster deletes nothing from the remote store.\n\
         If you release the hold while that cluster runs, or it starts again, it loses the records \
         that it has not restored yet.\n",
        printable(&own.prefix)
    ))?;
    if args.change.should_apply("Release the hold?")? {
        call(&cluster, &BackupRequest::Release { holder: args.holder.clone() }).await?;
        output::text(&format!("released the hold of {holder}\n"))?;
    }
    Ok(())
}
