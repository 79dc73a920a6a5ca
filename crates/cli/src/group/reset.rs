//! `tidelog group reset`: shows the planned offsets, asks for confirmation, and commits them.

use chrono::Utc;
use serde_json::{Value, json};
use tidelog_admin::{
    command_error::{Exit, Failure},
    group::reset::{EmptyGroup, OffsetChange},
    offset_argument::{Position, show_time},
    text::{NONE, printable},
};

use super::ResetArgs;
use crate::{
    cluster_connection::connect,
    common_args::Output,
    output::{self, Align, format_table},
    prompt::confirm,
};

pub(super) async fn run(args: &ResetArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let found = EmptyGroup::find(&mut cluster, &args.group, args.create).await;
    let group = found.map_err(|failure| match failure {
        Failure::Message { exit: Exit::NotFound, .. } => failure.append_tip("--create creates it"),
        _ => failure,
    })?;
    let moves = group.plan(&mut cluster, &args.topic, &args.partition, args.to).await?;
    if args.output == Output::Json {
        output::json(&to_json(args, &moves))?;
    } else {
        output::text(&to_text(args, &moves))?;
    }
    warn_if_out_of_range(args.to, &moves);
    if args.dry_run {
        return Ok(());
    }
    if !args.yes {
        confirm(&format!("Reset the offsets of group {}?", args.group), "nothing is changed")?;
        cluster = connect(&args.brokers).await?;
    }
    let offsets = moves.into_iter().map(|moved| (moved.partition, moved.to)).collect();
    group.commit(&mut cluster, &offsets).await?;
    if args.output == Output::Table {
        output::text(&format!("reset the offsets of group {}\n", printable(&args.group)))?;
    }
    Ok(())
}

fn warn_if_out_of_range(position: Position, moves: &[OffsetChange]) {
    match position {
        Position::Offset(offset) if moves.iter().any(|moved| moved.to < offset) => output::note(
            &format!("warning: a partition that ends before offset {offset} is reset to its end"),
        ),
        Position::Time(time) if time > Utc::now() => {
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
        Position::Time(time) => {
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
