//! `tidelog group reset`: shows the planned offsets, asks for confirmation, and commits them.

use std::time::Duration;

use chrono::Utc;
use serde_json::{Value, json};
use tidelog_admin::{
    command_error::{Exit, Failure},
    group::{
        reset::{GroupToReset, OffsetChange, ResetOptions, Target},
        running_reset,
    },
    offset_argument::{Position, show_time},
    offset_lookup::Offsets,
    text::{NONE, printable},
};
use tidelog_client::Cluster;
use tokio::time::{Instant, sleep};

use super::ResetArgs;
use crate::{
    cluster_connection::connect,
    common_args::Output,
    output::{self, Align, format_table},
    prompt::confirm,
    status::render::with_connection_flags,
};

/// How long the command watches a running group after its reset: two usual commit intervals.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
const CREATE_TIP: &str = "--create creates it, but not as a share group: start and stop a share \
    consumer instead. A group in retention.groups needs no reset before its first start";

pub(super) async fn run(args: &ResetArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let options = ResetOptions { may_create: args.create, may_remove_members: args.running };
    let found = GroupToReset::find(&mut cluster, &args.group, options).await;
    let group = found.map_err(|failure| match failure {
        Failure::Message { exit: Exit::NotFound, .. } => failure.append_tip(CREATE_TIP),
        _ => failure,
    })?;
    let target = args.to.map(Target::Position).or(args.skip.map(Target::Skip));
    let target = target
        .unwrap_or_else(|| Target::Offsets(args.offsets.iter().flat_map(Offsets::clone).collect()));
    let moves = group.plan(&mut cluster, &args.topic, &args.partition, &target).await?;
    let warnings = group.warnings(&mut cluster, &target, &moves).await?;
    if args.output == Output::Json {
        output::json(&to_json(args, &moves))?;
    } else {
        output::text(&to_text(args, &moves))?;
    }
    warn_if_out_of_range(&target, &moves);
    warnings.iter().for_each(|warning| output::note(&format!("warning: {}", printable(warning))));
    if args.dry_run {
        return Ok(());
    }
    if !args.yes {
        confirm(&format!("Reset the offsets of group {}?", args.group), "nothing is changed")?;
        cluster = connect(&args.brokers).await?;
    }
    if group.is_running {
        return reset_running(&mut cluster, args, &moves).await;
    }
    let offsets = moves.into_iter().map(|moved| (moved.partition, moved.to)).collect();
    group.commit(&mut cluster, &offsets).await?;
    if args.output == Output::Table {
        output::text(&format!("reset the offsets of group {}\n", printable(&args.group)))?;
    }
    Ok(())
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

async fn reset_running(
    cluster: &mut Cluster,
    args: &ResetArgs,
    moves: &[OffsetChange],
) -> Result<(), Failure> {
    let members = running_reset::describe(cluster, &args.group).await?.members;
    let report = running_reset::reset(cluster, &args.group, moves, args.skip.is_some()).await?;
    let mut lines = vec![format!("reset the offsets of group {}", printable(&args.group))];
    if let Some(undo) = running_reset::undo_command(&args.group, &report) {
        lines.push(format!("to go back: {}", with_connection_flags(&undo, &args.brokers)));
    }
    match args.output {
        Output::Table => output::text(&(lines.join("\n") + "\n"))?,
        Output::Json => lines.iter().for_each(|line| output::note(line)),
    }
    watch(cluster, &args.group, members).await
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
    output::note("`tidelog group describe` shows if a later commit undoes the reset");
    Ok(())
}

fn warn_if_out_of_range(target: &Target, moves: &[OffsetChange]) {
    match *target {
        Target::Offsets(ref offsets) if moves.iter().any(|it| it.to != offsets[&it.partition]) => {
            output::note("warning: an offset outside its partition becomes the start or the end");
        }
        Target::Position(Position::Offset(offset))
            if moves.iter().any(|moved| moved.to < offset) =>
        {
            output::note(&format!(
                "warning: a partition that ends before offset {offset} is reset to its end"
            ))
        }
        Target::Position(Position::Offset(offset)) if moves.iter().any(|it| it.to > offset) => {
            output::note(&format!("warning: offset {offset} is deleted, so the start applies"));
        }
        Target::Position(Position::Time(time)) if time > Utc::now() => {
            output::note("warning: this time is in the future");
        }
        _ => {}
    }
}

fn to_json(args: &ResetArgs, moves: &[OffsetChange]) -> Value {
    let partitions: Vec<Value> = moves.iter().map(OffsetChange::to_json).collect();
    json!({ "group": args.group, "dry_run": args.dry_run, "partitions": partitions })
}

fn to_text(args: &ResetArgs, moves: &[OffsetChange]) -> String {
    let time = match args.to {
        Some(Position::Time(time)) => {
            format!("Resetting to the first record at or after {}:\n", show_time(&time))
        }
        _ => String::new(),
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
            moved.partition.0.clone(),
            moved.partition.1.to_string(),
            moved.from.map_or(NONE.to_owned(), |from| from.to_string()),
            moved.to.to_string(),
            moved.change(),
        ]
    };
    time + &format_table(&columns, moves.iter().map(row))
}
