//! Diagnoses mirrors: their problems and differences, old group offsets, and their ways back.

use std::time::Duration;

use tidelog_protocol::extensions::{
    mirror::{MirrorProblem, MirrorProblemKind as Kind, MirrorReport, WayBack},
    problem_kinds::ProblemKind,
};

use super::{Finding, StatusFacts};
use crate::{
    advice,
    advice::{Advice, SuggestedCommand, suggest},
    mirror::show_ms,
};

/// The age from which a round is a problem. One transaction at the source may delay it that long:
/// it is the default of `transaction.max.timeout.ms`.
const ROUND_AGE_MAX: Duration = Duration::from_mins(15);

pub(super) fn findings(facts: &StatusFacts) -> Vec<Finding> {
    let mut findings = Vec::new();
    for mirror in &facts.mirrors {
        let unlisted = mirror.problems.iter().filter(|it| !is_recorded_loss(facts, it));
        let unlisted = Vec::from_iter(unlisted.cloned());
        let by_kind = unlisted.chunk_by(|a, b| a.kind == b.kind);
        findings.extend(by_kind.map(|problems| of_one_kind(mirror, problems)));
        findings.extend(old_round(mirror, facts.stalled_after));
        let mut differences = Vec::from_iter(&mirror.differences);
        if let Some(way_back) = &mirror.way_back {
            findings.extend(of_way_back(mirror, way_back, facts.stalled_after));
            differences.extend(way_back.current_report().iter().flat_map(|it| &it.differences));
        }
        findings.extend(differences.into_iter().map(|difference| {
            let text =
                format!("mirror {} differs from its source: {difference}", mirror.definition.name);
            let finding = Finding::new(
                ProblemKind::MirrorDiffers,
                text,
                "remove the difference between the two clusters, unless it is intended",
            );
            finding.with_command(command("describe", mirror))
        }));
    }
    findings
}

/// Returns whether a node reports the problem among the recorded losses.
fn is_recorded_loss(facts: &StatusFacts, problem: &MirrorProblem) -> bool {
    let mut reported = facts.cluster.nodes.values().flat_map(|node| node.problems());
    problem.is_recorded_loss && reported.any(|loss| loss.kind == ProblemKind::MirrorSourceWritten)
}

fn of_one_kind(mirror: &MirrorReport, problems: &[MirrorProblem]) -> Finding {
    let kind = problems[0].kind;
    let (problem_kind, what) = match kind {
        Kind::Stopped => (ProblemKind::MirrorStopped, "has stopped copying a partition"),
        Kind::Missing => (ProblemKind::MirrorTopicMissing, "has a topic in only one cluster"),
        Kind::Unverified => (
            ProblemKind::MirrorUnverified,
            "must be verified before it is promoted (failover to this cluster)",
        ),
        Kind::SourceWritten => (
            ProblemKind::MirrorSourceWritten,
            "is promoted (failed over), but clients have written to its source cluster since",
        ),
        Kind::Failing => (ProblemKind::MirrorFailing, "is failing"),
    };
    let MirrorProblem { cause, remedy, .. } = &problems[0];
    let remedy = remedy.as_deref().unwrap_or("remove the cause; the mirror keeps trying");
    let more = if problems.len() > 1 { " (and more)" } else { "" };
    let text = format!("mirror {} {what}: {cause}{more}", mirror.definition.name);
    let is_unverified = kind == Kind::Unverified;
    let command = command(if is_unverified { "verify" } else { "describe" }, mirror);
    Finding::new(problem_kind, text, Advice::of_node(remedy)).with_command(command)
}

/// Reports group offsets that are old, unless a failure explains that. Lag also delays the rounds.
fn old_round(mirror: &MirrorReport, stalled_after: Duration) -> Option<Finding> {
    let blocks_rounds = |it: &MirrorProblem| it.kind == Kind::Failing;
    let age = Duration::from_millis(mirror.round_age_ms.unwrap_or(mirror.lag_ms));
    if mirror.is_promoted || age < stalled_after || mirror.problems.iter().any(blocks_rounds) {
        return None;
    }
    let name = &mirror.definition.name;
    let mut text = match mirror.round_age_ms {
        Some(age_ms) => format!("the group offsets of mirror {name} are {} old", show_ms(age_ms)),
        None => format!("mirror {name} has not caught up, and has copied no group offsets yet"),
    };
    text.extend(mirror.round_waits_for.iter().map(|reason| format!(": {reason}")));
    let remedy = advice![
        "end a long transaction at the source, or fix the topic that ",
        command("describe", mirror),
        " reports as not being copied. If the lag doesn't shrink, raise \
         mirror.max.bytes.per.second or the bandwidth"
    ];
    let finding = Finding::new(ProblemKind::MirrorBehind, text, remedy);
    // The first copy may take days.
    let is_expected = mirror.round_age_ms.is_none() || age < ROUND_AGE_MAX;
    Some(finding.with_command(command("describe", mirror)).warning_if(is_expected))
}

/// Reports a way back's first problem, or else its lag. A partition that lacks records holds back
/// all group offsets, so the problem explains their age.
fn of_way_back(
    mirror: &MirrorReport,
    way_back: &WayBack,
    stalled_after: Duration,
) -> Option<Finding> {
    let name = &mirror.definition.name;
    let problems = way_back.problems(name);
    if let Some(MirrorProblem { cause, remedy, .. }) = problems.iter().min_by_key(|it| it.kind) {
        let more = if problems.len() > 1 { " (and more)" } else { "" };
        let text = format!("the way back of mirror {name} is broken: {cause}{more}");
        let retries = advice!["remove the cause; ", command("copy-back", mirror), " keeps trying"];
        let remedy = remedy.as_deref().map_or(retries, Advice::of_node);
        let finding = Finding::new(ProblemKind::WayBackBroken, text, remedy);
        return Some(finding.with_command(command("describe", mirror)));
    }
    let report = way_back.current_report()?;
    let age = Duration::from_millis(report.lag_ms.max(report.round_age_ms));
    if report.topics == 0 || age < stalled_after {
        return None;
    }
    let mut text = format!(
        "the way back of mirror {name} is behind: the source's records are {} old, and its group \
         offsets {}",
        show_ms(report.lag_ms),
        show_ms(report.round_age_ms)
    );
    text.extend(report.round_waits_for.iter().map(|reason| format!(": {reason}")));
    let remedy = advice![
        "end a long transaction in this cluster. If the lag doesn't shrink, give ",
        command("copy-back", mirror),
        " more bandwidth, or higher quotas in both clusters"
    ];
    let finding = Finding::new(ProblemKind::WayBackBehind, text, remedy);
    Some(finding.with_command(command("describe", mirror)).warning_if(age < ROUND_AGE_MAX))
}

fn command(subcommand: &str, mirror: &MirrorReport) -> SuggestedCommand {
    suggest("mirror").words(subcommand).operand(&mirror.definition.name)
}
