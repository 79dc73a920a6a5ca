//! `tidelog mirror verify`.

use std::hash::{BuildHasher as _, RandomState};

use serde_json::json;
use tidelog_admin::{
    command_error::{Exit, Failure},
    text::{bytes, count, printable},
};
use tidelog_protocol::mirror_tagged_field::{
    MirrorProblemKind as Kind, MirrorRequest, Verification,
};
use tokio::time::sleep;

use super::{POLL_DELAY, VerifyArgs, call, connect, describe_one, required};
use crate::{common_args::Output, output, progress_display::ProgressDisplay};

/// The most differences and failures that the message names.
const NAMED_MAX: usize = 20;

pub(super) async fn run(args: &VerifyArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let run = RandomState::new().hash_one(&args.name);
    let request = MirrorRequest::Verify { name: args.name.clone(), run };
    let mut display = ProgressDisplay::new(None);
    let mut result = loop {
        let state = required(call(&mut cluster, &request).await?.verification)?;
        if state.is_finished {
            break state;
        }
        let (done, total) =
            ((state.equal + state.differences.len()) as u64, state.partitions as u64);
        let (all, read) = (count(total, "partition"), bytes(state.bytes));
        if state.bytes > 0 {
            display.show(&format!("compared {done} of {all}; read {read}"), (done, total), None);
        }
        sleep(POLL_DELAY).await;
    };
    drop(display);
    // The comparison covers only the offsets that both clusters have.
    let mirror = describe_one(&mut cluster, &args.name).await?;
    let is_gap = |kind| matches!(kind, Kind::Stopped | Kind::Missing | Kind::SourceWritten);
    let gaps = mirror.problems.into_iter().filter(|problem| is_gap(problem.kind));
    let mut gaps = Vec::from_iter(gaps.map(|problem| problem.detail));
    gaps.extend((result.partitions == 0).then(|| "the mirror has no topic".to_owned()));
    let is_equal =
        result.equal == result.partitions && result.differences.is_empty() && gaps.is_empty();
    result.failures.append(&mut gaps);
    match args.output {
        Output::Json => output::json(&json!(result))?,
        Output::Table if is_equal => output::text(&format!(
            "the records that the mirror {} has copied equal the source's: compared {} in {}\n",
            printable(&args.name),
            bytes(result.bytes),
            count(result.partitions as u64, "partition"),
        ))?,
        Output::Table => {}
    }
    if is_equal { Ok(()) } else { Err(unequal(&args.name, &result)) }
}

fn unequal(name: &str, result: &Verification) -> Failure {
    let Verification { partitions, equal, differences, failures, .. } = result;
    let (all, different) = (count(*partitions as u64, "partition"), differences.len());
    let (text, tip) = match different {
        0 if equal == partitions => (
            format!("the mirror {name} lacks a part of its source"),
            "remove the cause, and run the command again",
        ),
        0 => (
            format!("could compare only {equal} of {all} of the mirror {name}"),
            "remove the cause, and run the command again",
        ),
        _ => (
            format!("the mirror {name} differs from its source in {different} of {all}"),
            "if the source is right, delete a topic here before its promotion, and the mirror \
             copies it again",
        ),
    };
    let named = differences.iter().chain(failures).take(NAMED_MAX);
    let failure = named.fold(Failure::new(Exit::Failed, text), |it, line| it.detail(line)).tip(tip);
    match (different + failures.len()).saturating_sub(NAMED_MAX) {
        0 => failure,
        more => failure.detail(&format!("and {more} more; -o json has all")),
    }
}
