//! `tidelog group reset`: shows the planned offsets, asks for confirmation, and commits them.

use std::time::Duration;

use serde::Serialize;
use tidelog_admin::{
    advice,
    advice::{ConnectionFlags, suggest},
    command_error::{Exit, Failure},
    group::{
        reset::{OffsetChange, ResetPlan, ResetSpec, Target},
        running_reset,
    },
    offset_lookup::Offsets,
    text::{NONE, printable},
};
use tidelog_client::Cluster;
use tokio::time::{Instant, sleep};

use super::ResetArgs;
use crate::{
    cluster_connection::connect,
    common_args::Output,
    connection_flags::for_this_cluster,
    output::{self, Align, format_table},
    prompt::confirm,
};

/// How long the command watches a running group after its reset: two usual commit intervals.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Serialize)]
struct Previewed<'a> {
    dry_run: bool,
    #[serde(flatten)]
    plan: &'a ResetPlan,
}

pub(super) async fn run(args: &ResetArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let target = args.to.map(Target::Position).or(args.skip.map(Target::Skip));
    let offsets = || Target::Offsets(args.offsets.iter().flat_map(Offsets::clone).collect());
    let spec = ResetSpec {
        group: &args.group,
        topics: &args.topic,
        partitions: &args.partition,
        target: target.unwrap_or_else(offsets),
        may_create: args.create,
        may_remove_members: args.running,
    };
    let plan = ResetPlan::new(&mut cluster, &spec).await?;
    match args.output {
        Output::Json => output::json(&Previewed { dry_run: args.dry_run, plan: &plan })?,
        Output::Table => output::text(&to_text(&plan))?,
    }
    plan.warnings.iter().for_each(|it| output::note(&format!("warning: {}", printable(it))));
    if args.dry_run {
        return Ok(());
    }
    if !args.yes {
        confirm(&format!("Reset the offsets of group {}?", args.group), "nothing is changed")?;
        cluster = connect(&args.brokers).await?;
        plan.check_unchanged(&mut cluster, &spec).await?;
    }
    apply(&mut cluster, args, &plan).await
}

/// Parses `TOPIC:PARTITION=OFFSET,PARTITION=OFFSET`.
pub(super) fn parse_offsets(text: &str) -> Result<Offsets, &'static str> {
    let parsed = text.split_once(':').and_then(|(topic, pairs)| {
        let pair = |pair: &str| {
            let (index, offset) = pair.split_once('=')?;
            Some((
                (topic.to_owned(), index.parse().ok()?),
                offset.parse().ok().filter(|it| *it >= 0)?,
            ))
        };
        pairs.split(',').map(pair).collect()
    });
    parsed.ok_or("expected TOPIC:PARTITION=OFFSET, as in orders:0=120,1=98")
}

async fn apply(cluster: &mut Cluster, args: &ResetArgs, plan: &ResetPlan) -> Result<(), Failure> {
    let mut members = None;
    if plan.is_running() {
        members = Some(running_reset::describe(cluster, &args.group).await?.members);
    }
    let last_reset = plan.apply(cluster, args.skip.is_some()).await?;
    let mut lines = vec![format!("reset the offsets of group {}", printable(&args.group))];
    if let Some(undo) = last_reset.as_ref().and_then(|reset| reset.undo.clone()) {
        // The user may keep this command for another shell, so it relies on no variable.
        let flags = ConnectionFlags {
            servers: args.brokers.bootstrap_servers.clone(),
            command_config: args.brokers.command_config.as_ref().map(|it| it.display().to_string()),
        };
        lines.push(format!("to go back: {}", undo.with_flags(&flags)));
    }
    match args.output {
        Output::Table => output::text(&(lines.join("\n") + "\n"))?,
        Output::Json if last_reset.is_some() => lines.iter().for_each(|line| output::note(line)),
        Output::Json => {}
    }
    match members {
        Some(members) => watch(cluster, &args.group, members).await,
        None => Ok(()),
    }
}

/// Waits until the removed members are back, and fails if another client undoes the reset.
async fn watch(cluster: &mut Cluster, group: &str, removed: usize) -> Result<(), Failure> {
    let deadline = Instant::now() + WATCH_TIMEOUT;
    output::note(&format!("checking for up to {WATCH_TIMEOUT:?} that the reset holds"));
    // The reset is stored, so a failed check must not make a script repeat it.
    while Instant::now() < deadline
        && let Ok(report) = running_reset::describe(cluster, group).await
    {
        if let Some(problem) = running_reset::problem(&report) {
            return Err(Failure::new(Exit::Failed, problem));
        }
        if removed > 0 && report.members >= removed {
            output::note("the members have rejoined");
            return Ok(());
        }
        sleep(WATCH_INTERVAL).await;
    }
    if removed > 0 {
        output::note("not all members have rejoined yet. Restart those that don't poll any more");
    }
    let describe = suggest("group describe").operand(group);
    output::note(&for_this_cluster(advice![describe, " shows if a later commit undoes the reset"]));
    Ok(())
}

fn to_text(plan: &ResetPlan) -> String {
    let time = match &plan.time {
        Some(time) => format!("Resetting to the first record at or after {time}:\n"),
        None => String::new(),
    };
    let columns = [
        ("topic", Align::Left),
        ("partition", Align::Right),
        ("from", Align::Right),
        ("to", Align::Right),
        ("change", Align::Left),
    ];
    let row = |moved: &OffsetChange| {
        vec![
            moved.topic.clone(),
            moved.partition.to_string(),
            moved.from.map_or(NONE.to_owned(), |from| from.to_string()),
            moved.to.to_string(),
            moved.change.clone(),
        ]
    };
    time + &format_table(&columns, plan.partitions.iter().map(row))
}
