//! `tidelog mirror verify`.

use std::{
    hash::{BuildHasher as _, RandomState},
    time::Instant,
};

use serde::Serialize;
use tidelog_admin::{
    command_error::{Exit, Failure},
    text::{abbreviated_list, bytes, count, printable},
};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::mirror::{
    GroupReport, GroupState, MirrorProblemKind as Kind, MirrorReport, MirrorRequest, TopicState,
    Verification,
};
use tokio::time::sleep;

use super::{
    POLL_DELAY, VerifyArgs, call, connect, definition::groups_text, describe_one, line, node_line,
    required,
};
use crate::{common_args::Output, output, progress_display::ProgressDisplay};

/// The most differences and failures that the message names.
const NAMED_MAX: usize = 20;

/// The result of a comparison. That of one group has no records.
#[derive(Serialize)]
struct Comparison<'a> {
    #[serde(flatten)]
    records: Option<&'a Verification>,
    groups: &'a [GroupReport],
}

pub(super) async fn run(args: &VerifyArgs) -> Result<(), Failure> {
    let (mut cluster, began_at) = (connect(&args.brokers).await?, Instant::now());
    if let Some(group) = &args.group {
        return await_group(&mut cluster, args, group).await;
    }
    let mut result = compare_records(&mut cluster, args).await?;
    let selects = |topic: &String| args.topics.is_none() || result.topics.contains(topic);
    let waits_for = |mirror: &MirrorReport| {
        let mut copying = mirror.topics.iter().filter(|it| it.state != TopicState::Promoted);
        let has_groups = copying.any(|topic| result.topics.contains(&topic.name));
        if !has_groups || !result.differences.is_empty() {
            return None;
        }
        // The offsets of a running group are never equal, so a round since the start must do.
        let behind =
            mirror.groups.iter().find(|it| it.state == GroupState::Behind && selects(&it.topic));
        let behind = behind.filter(|_| !is_newer(mirror.round_age_ms, began_at));
        let behind = behind.filter(|_| gaps_of(mirror, selects).is_empty());
        outdated(mirror, began_at).or(behind.map(|it| describe(it, mirror)))
    };
    let (mut mirror, late) = wait(&mut cluster, args, waits_for).await?;
    let mut failures = gaps_of(&mirror, selects);
    let is_promoted =
        mirror.topics.iter().any(|it| it.state == TopicState::Promoted && selects(&it.name));
    mirror.groups.retain(|group| selects(&group.topic));
    let differing = mirror.groups.iter().filter(|it| it.state > GroupState::Behind);
    failures.extend(differing.map(|it| describe(it, &mirror)).chain(late));
    failures.extend((result.partitions == 0).then(|| "the mirror has no topic".to_owned()));
    result.failures.append(&mut failures);
    let is_equal = result.equal == result.partitions
        && result.differences.is_empty()
        && result.failures.is_empty();
    match args.output {
        Output::Json => {
            output::json(&Comparison { records: Some(&result), groups: &mirror.groups })?
        }
        Output::Table if is_equal => output::text(&equal_text(&args.name, &result, &mirror))?,
        Output::Table => {}
    }
    if is_equal { Ok(()) } else { Err(unequal(&args.name, &result, is_promoted)) }
}

/// Names the stopped and missing topics. The comparison covers only what both clusters have.
fn gaps_of(mirror: &MirrorReport, selects: impl Fn(&String) -> bool) -> Vec<String> {
    let missing = mirror
        .problems
        .iter()
        .filter(|it| it.kind == Kind::Missing && it.topic.as_ref().is_none_or(&selects));
    // The list of problems has only the first few, which may all be in other topics.
    let stopped =
        mirror.topics.iter().filter(|it| it.state == TopicState::Stopped && selects(&it.name));
    let stopped = stopped.flat_map(|topic| {
        let partitions = topic.partitions.iter();
        partitions.filter_map(|it| {
            Some(format!("{}-{}: {}", topic.name, it.partition, it.problem.as_ref()?))
        })
    });
    stopped.chain(missing.map(|it| it.detail.clone())).collect()
}

async fn compare_records(
    cluster: &mut Cluster,
    args: &VerifyArgs,
) -> Result<Verification, Failure> {
    let (name, run) = (args.name.clone(), RandomState::new().hash_one(&args.name));
    let request = match args.topics.clone() {
        Some(topics) => MirrorRequest::VerifyTopics { name, run, topics },
        None => MirrorRequest::Verify { name, run },
    };
    let mut display = ProgressDisplay::new(None);
    loop {
        let state = required(call(cluster, &request).await?.verification)?;
        if state.is_finished {
            return Ok(state);
        }
        let (done, total) =
            ((state.equal + state.differences.len()) as u64, state.partitions as u64);
        let (all, read) = (count(total, "partition"), bytes(state.bytes));
        if state.bytes > 0 {
            display.show(&format!("compared {done} of {all}; read {read}"), (done, total), None);
        }
        sleep(POLL_DELAY).await;
    }
}

/// Waits until a group can start in this cluster, and continue exactly.
async fn await_group(cluster: &mut Cluster, args: &VerifyArgs, group: &str) -> Result<(), Failure> {
    let began_at = Instant::now();
    let waits_for = |mirror: &MirrorReport| {
        let mut own = mirror.groups.iter().filter(|it| it.group == group);
        let waiting = own.find(|it| {
            it.is_running || matches!(it.state, GroupState::Behind | GroupState::Unknown)
        });
        outdated(mirror, began_at)
            .filter(|_| !mirror.is_promoted)
            .or(waiting.map(|it| describe(it, mirror)))
    };
    let (mut mirror, late) = wait(cluster, args, waits_for).await?;
    mirror.groups.retain(|it| it.group == group);
    if args.output == Output::Json {
        output::json(&Comparison { records: None, groups: &mirror.groups })?;
    }
    let conflict = mirror.groups.iter().find(|it| it.state == GroupState::Conflict);
    let unknown = "the group has no offsets in a topic that the mirror still copies, or the \
                   mirror's user may not describe the group";
    let reason = late
        .or(conflict.map(|it| describe(it, &mirror)))
        .or(mirror.groups.is_empty().then(|| unknown.to_owned()));
    let (group, topics) =
        (printable(group), Vec::from_iter(mirror.groups.iter().map(|it| &it.topic)));
    match reason {
        Some(reason) => {
            Err(Failure::new(Exit::Failed, format!("the group {group} is not ready to move:"))
                .detail(&reason))
        }
        None if args.output == Output::Json => Ok(()),
        None => output::text(&format!(
            "the group {group} has stopped at the source, and can continue in this cluster, where \
             it has offsets for {}\n",
            printable(&abbreviated_list(&topics))
        )),
    }
}

/// Describes the mirror until it waits for nothing. After the timeout, also returns that reason.
async fn wait(
    cluster: &mut Cluster,
    args: &VerifyArgs,
    waits_for: impl Fn(&MirrorReport) -> Option<String>,
) -> Result<(MirrorReport, Option<String>), Failure> {
    let began_at = Instant::now();
    loop {
        let mirror = describe_one(cluster, &args.name).await?;
        let reason = waits_for(&mirror);
        if reason.is_none() || began_at.elapsed() >= args.brokers.timeout {
            return Ok((mirror, reason));
        }
        sleep(POLL_DELAY / 2).await;
    }
}

fn is_newer(age_ms: Option<u64>, than: Instant) -> bool {
    age_ms.is_some_and(|age_ms| u128::from(age_ms) <= than.elapsed().as_millis())
}

/// Returns the reason why the groups have not been compared since this time.
fn outdated(mirror: &MirrorReport, since: Instant) -> Option<String> {
    let failure = mirror.problems.iter().find(|it| it.kind == Kind::Failing);
    let cause = failure.map_or("the source is slow", |it| &it.detail);
    (!is_newer(mirror.groups_age_ms, since))
        .then(|| format!("the group offsets were not compared: {cause}"))
}

fn describe(report: &GroupReport, mirror: &MirrorReport) -> String {
    let GroupReport { group, topic, state, detail, .. } = report;
    match (detail.as_ref().filter(|_| *state > GroupState::Moved), &mirror.round_waits_for) {
        (None, _) => format!("the group {group} still reads {topic} at the source"),
        (Some(detail), Some(cause)) if *state == GroupState::Behind => {
            format!("the group {group} has {detail}, because {cause}")
        }
        (Some(detail), _) => format!("the group {group} has {detail}"),
    }
}

fn equal_text(name: &str, result: &Verification, mirror: &MirrorReport) -> String {
    let mut text = format!(
        "the records that the mirror {} has copied equal the source's: compared {} in {}\n",
        printable(name),
        bytes(result.bytes),
        count(result.partitions as u64, "partition"),
    );
    let groups = |selects: fn(&GroupReport) -> bool| {
        let mut ids = Vec::from_iter(
            mirror.groups.iter().filter(|it| selects(it)).map(|it| it.group.clone()),
        );
        ids.dedup();
        Some(ids).filter(|ids| !ids.is_empty()).map(|ids| groups_text(&ids))
    };
    for (label, groups) in [
        (
            "copied",
            groups(|it| it.state != GroupState::Moved).map(|it| format!("the offsets of {it}")),
        ),
        ("moved", groups(|it| it.state == GroupState::Moved)),
        ("running", groups(|it| it.is_running).map(|it| format!("still at the source: {it}"))),
    ] {
        text.extend(groups.map(|groups| line(label, &groups)));
    }
    text.extend(mirror.differences.iter().map(|it| node_line("differs", it)));
    text
}

fn unequal(name: &str, result: &Verification, is_promoted: bool) -> Failure {
    let Verification { partitions, equal, differences, failures, .. } = result;
    let (all, different) = (count(*partitions as u64, "partition"), differences.len());
    let (text, tip) = match different {
        _ if is_promoted => (
            format!("the source of the mirror {name} may have data that this cluster lacks"),
            "keep the promoted topics in both clusters until this command succeeds",
        ),
        0 if equal == partitions => (
            format!(
                "the records that the mirror {name} has copied equal the source's, but other \
                checks failed"
            ),
            "remove the cause, and run the command again",
        ),
        0 => (
            format!("could compare only {equal} of {all} of the mirror {name}"),
            "remove the cause, and run the command again",
        ),
        _ => (
            format!("the mirror {name} differs from its source in {different} of {all}"),
            "if the source is right, delete each differing topic in this cluster before you \
             promote it, and the mirror copies it again",
        ),
    };
    let named = differences.iter().chain(failures).take(NAMED_MAX);
    let failure = named.fold(Failure::new(Exit::Failed, text), |it, line| it.detail(line)).tip(tip);
    match (different + failures.len()).saturating_sub(NAMED_MAX) {
        0 => failure,
        more => failure.detail(&format!("and {more} more; -o json has all")),
    }
}
