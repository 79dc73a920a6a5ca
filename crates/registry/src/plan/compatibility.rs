//! Applies a subject's compatibility level to a new schema.

use serde_json::json;

use super::{Planned, Planner, Stop, registration::Candidate, respond};
use crate::{
    error::Code,
    job::{Document, Job, NEW_SCHEMA, Sides},
    request::{Selector, Submission},
    state::Version,
};

/// How many problems a response lists.
const MESSAGES_MAX: usize = 20;

impl Planner<'_> {
    pub(super) fn check(
        &self,
        subject: &str,
        selector: Option<Selector>,
        sent: &Submission,
    ) -> Planned {
        let versions = self.checked_versions(subject, selector)?;
        let is_verbose = self.query.is_on("verbose");
        let mut messages = match self.parse_valid(subject, sent) {
            Ok(candidate) => self.problems(subject, &candidate, &versions)?,
            // A verbose check reports an invalid schema like an incompatible one.
            Err(Stop::Failed(error)) if is_verbose && error.code == Code::InvalidSchema as u16 => {
                vec![error.message]
            }
            Err(stop) => return Err(stop),
        };
        if messages.is_empty() && self.query.is_on("asRegistration") {
            messages.extend(self.refusal_of(subject, sent)?);
        }
        respond(match is_verbose {
            true => json!({ "is_compatible": messages.is_empty(), "messages": messages }),
            false => json!({ "is_compatible": messages.is_empty() }),
        })
    }

    pub(super) fn require_compatible(&self, subject: &str, candidate: &Candidate) -> Planned<()> {
        let problems = self.problems(subject, candidate, &self.compared_versions(subject))?;
        if problems.is_empty() {
            return Ok(());
        }
        let level = self.level_of(subject);
        let problems = problems.join("; ");
        let why = format!("the schema is incompatible with {subject} under {level}: {problems}");
        Err(Code::Incompatible.because(why).into())
    }

    fn parse_valid(&self, subject: &str, sent: &Submission) -> Planned<Candidate> {
        let candidate = self.parse(subject, &sent.schema)?;
        candidate.require_valid()?;
        Ok(candidate)
    }

    /// Returns the version that a check names, or else those that the level names.
    fn checked_versions(
        &self,
        subject: &str,
        selector: Option<Selector>,
    ) -> Planned<Vec<&Version>> {
        match selector {
            None => Ok(self.compared_versions(subject)),
            Some(Selector::Latest) => Ok(Vec::from_iter(self.latest_version(subject))),
            Some(Selector::Number(number)) => {
                let found =
                    self.live_versions(subject).find(|version| version.key.number == number);
                let missing =
                    || Code::NoVersion.because(format!("{subject} has no version {number}"));
                Ok(vec![found.ok_or_else(missing)?])
            }
        }
    }

    /// Returns the versions that the level names, latest first.
    fn compared_versions(&self, subject: &str) -> Vec<&Version> {
        let count = if self.level_of(subject).ends_with("_TRANSITIVE") { usize::MAX } else { 1 };
        self.live_versions(subject).rev().take(count).collect()
    }

    fn problems(
        &self,
        subject: &str,
        new: &Candidate,
        versions: &[&Version],
    ) -> Planned<Vec<String>> {
        let level = self.level_of(subject);
        if level == "NONE" {
            return Ok(Vec::new());
        }
        let mut problems = Vec::new();
        // The missing comparisons of all versions are collected, so that one more plan is enough.
        let mut jobs = Vec::new();
        for version in versions {
            let name = format!("version {}", version.key.number);
            let own = &new.schema.schema_type;
            let other = &version.schema.schema_type;
            if own != other {
                problems.push(format!(
                    "SCHEMA_TYPE_CHANGED: {NEW_SCHEMA} is {own}, but {name} is {other}"
                ));
                continue;
            }
            let old = match self.document(version.context(), &version.schema) {
                Ok(document) => document,
                Err(why) => {
                    problems.push(not_compared(&name, &why));
                    continue;
                }
            };
            for job in comparisons(level, &new.document, &old, &name) {
                match self.facts.outcomes.get(&job) {
                    Some(Ok(output)) => problems.extend(output.problems.iter().cloned()),
                    Some(Err(why)) => problems.push(not_compared(&name, why)),
                    None => jobs.push(job),
                }
            }
        }
        problems.truncate(MESSAGES_MAX);
        if jobs.is_empty() { Ok(problems) } else { Err(Stop::Needs(jobs)) }
    }
}

/// Returns the comparisons with one version that a level other than NONE demands.
fn comparisons(level: &str, new: &Document, old: &Document, old_name: &str) -> Vec<Job> {
    let mut jobs = Vec::new();
    // BACKWARD and FULL: the new schema must read old records.
    if !level.starts_with("FORWARD") {
        let sides = Sides { reader: NEW_SCHEMA.to_owned(), writer: old_name.to_owned() };
        jobs.push(Job::Compare { reader: new.clone(), writer: old.clone(), sides });
    }
    // FORWARD and FULL: the old schema must read new records.
    if !level.starts_with("BACKWARD") {
        let sides = Sides { reader: old_name.to_owned(), writer: NEW_SCHEMA.to_owned() };
        jobs.push(Job::Compare { reader: old.clone(), writer: new.clone(), sides });
    }
    jobs
}

fn not_compared(version: &str, why: &str) -> String {
    format!("NOT_COMPARED with {version}: {why}. Delete that version, or set the level NONE")
}
