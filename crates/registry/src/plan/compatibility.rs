//! Applies a subject's compatibility level to a new schema.

use serde_json::json;

use super::{Planned, Planner, Stop, invalid, registration::Candidate, respond};
use crate::{
    error::Code,
    job::{Job, NEW_SCHEMA, Sides},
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
        let mut live = self.live_versions(subject);
        let versions = match selector {
            None => self.compared_versions(subject),
            Some(Selector::Latest) => Vec::from_iter(live.next_back()),
            Some(Selector::Number(number)) => {
                let missing =
                    || Code::NoVersion.because(format!("{subject} has no version {number}"));
                vec![live.find(|version| version.key.number == number).ok_or_else(missing)?]
            }
        };
        let candidate = self.parse(subject, &sent.schema).and_then(|candidate| {
            match &candidate.validation_error {
                Some(validation_error) => Err(invalid(validation_error).into()),
                None => Ok(candidate),
            }
        });
        let is_verbose = self.query.is_on("verbose");
        let mut messages = match candidate {
            Err(Stop::Failed(error)) if is_verbose && error.code == Code::InvalidSchema as u16 => {
                vec![error.message]
            }
            candidate => self.problems(subject, &candidate?, &versions)?,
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
        let (level, problems) = (self.level_of(subject), problems.join("; "));
        let why = format!("the schema is incompatible with {subject} under {level}: {problems}");
        Err(Code::Incompatible.because(why).into())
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
        let (level, mut jobs, mut problems) = (self.level_of(subject), Vec::new(), Vec::new());
        for version in versions.iter().filter(|_| level != "NONE") {
            let name = format!("version {}", version.key.number);
            let (own, other) = (&new.schema.schema_type, &version.schema.schema_type);
            if own != other {
                problems.push(format!(
                    "SCHEMA_TYPE_CHANGED: {NEW_SCHEMA} is {own}, but {name} is {other}"
                ));
                continue;
            }
            let old = match self.document(version.context(), &version.schema) {
                Ok(document) => (name, document),
                Err(why) => {
                    problems.push(not_compared(&name, &why));
                    continue;
                }
            };
            let new = (NEW_SCHEMA.to_owned(), new.document.clone());
            let backward = (!level.starts_with("FORWARD")).then(|| (new.clone(), old.clone()));
            let forward = (!level.starts_with("BACKWARD")).then(|| (old.clone(), new));
            for (reader, writer) in backward.into_iter().chain(forward) {
                let sides = Sides { reader: reader.0, writer: writer.0 };
                let job = Job::Compare { reader: reader.1, writer: writer.1, sides };
                match self.facts.outcomes.get(&job) {
                    Some(Ok(output)) => problems.extend(output.problems.iter().cloned()),
                    Some(Err(why)) => problems.push(not_compared(&old.0, why)),
                    None => jobs.push(job),
                }
            }
        }
        problems.truncate(MESSAGES_MAX);
        if jobs.is_empty() { Ok(problems) } else { Err(Stop::Needs(jobs)) }
    }
}

fn not_compared(version: &str, why: &str) -> String {
    format!("NOT_COMPARED with {version}: {why}. Delete that version, or set the level NONE")
}
