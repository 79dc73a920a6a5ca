//! Turns a request into its response and the records that must be stored first.
//!
//! Architecture invariant: pure. A plan that needs a parsed schema stops and names its jobs. The
//! caller runs them, and plans again with the results.

mod compatibility;
mod deletion;
mod extensions;
mod old_java;
mod reads;
mod registration;
mod rights;
mod settings;

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::json;
use tidelog_types::acl::AclOperation;

pub use self::rights::Caller;
use crate::{
    error::{ApiError, Code},
    job::{Document, Job, Outcome, SchemaType},
    record::{Key, Record, Reference, Schema},
    request::{Endpoint, Query, Request, SubjectAction},
    state::{State, Version, VersionKey, target_of},
    subject,
};

/// The limits of a schema's references, direct and indirect.
const REFERENCES_MAX: usize = 200;
const REFERENCED_BYTES_MAX: usize = 8 << 20;

/// What a plan depends on, apart from the state.
pub(crate) struct Facts<'a> {
    pub caller: &'a dyn Caller,
    pub outcomes: &'a BTreeMap<Job, Outcome>,
    pub cluster_id: &'a str,
    pub memory_bytes_max: usize,
}

pub(crate) struct Plan {
    pub records: Vec<Record>,
    pub body: String,
}

/// Why there is no plan.
pub(crate) enum Stop {
    Failed(ApiError),
    Needs(Vec<Job>),
}

type Planned<T = Plan> = Result<T, Stop>;

struct Planner<'a> {
    state: &'a State,
    facts: &'a Facts<'a>,
    query: &'a Query,
}

pub(crate) fn plan(state: &State, request: &Request, facts: &Facts<'_>) -> Planned {
    let planner = Planner { state, facts, query: &request.query };
    let mut plan = match &request.endpoint {
        Endpoint::Constant(value) => respond(value),
        Endpoint::ClusterId => {
            let clusters =
                json!({ "kafka-cluster": facts.cluster_id, "schema-registry-cluster": "tidelog" });
            respond(json!({ "scope": { "path": [], "clusters": clusters }, "id": "" }))
        }
        Endpoint::Contexts => planner.list_contexts(),
        Endpoint::Subjects => planner.list_subjects(),
        Endpoint::Schemas => planner.list_schemas(),
        Endpoint::Id(id, view) => planner.read_id(*id, *view),
        Endpoint::Guid(guid) => planner.read_guid(*guid),
        Endpoint::IdsOfGuid(guid) => planner.list_ids(*guid),
        Endpoint::Subject(subject, action) => planner.on_subject(subject, action),
        Endpoint::Setting(key, action) => planner.on_setting(key, action),
    }?;
    plan.records.extend(planner.highest_ids(&plan.records));
    plan.body = old_java::adapt(request, plan.body);
    Ok(plan)
}

/// Responds to a read of an id that memory has. No later record can change its schema.
pub(crate) fn read_known_id(state: &State, request: &Request, facts: &Facts<'_>) -> Option<String> {
    let body = Planner { state, facts, query: &request.query }.read_known_id(&request.endpoint)?;
    Some(old_java::adapt(request, body))
}

impl<'a> Planner<'a> {
    fn on_subject(&self, named: &str, action: &SubjectAction) -> Planned {
        let subject = &self.alias_of(named).unwrap_or_else(|| named.to_owned());
        let operation = match action {
            SubjectAction::Register(_) => AclOperation::Write,
            SubjectAction::Delete | SubjectAction::DeleteVersion(_) => AclOperation::Delete,
            _ => AclOperation::Describe,
        };
        if named != subject {
            self.require(operation, named)?;
        }
        if !self.is_visible_as_reference(subject, action) {
            self.require(operation, subject)?;
        }
        match action {
            SubjectAction::ListVersions => self.list_versions(subject),
            SubjectAction::Get(selector, shape) => self.read_version(subject, *selector, *shape),
            SubjectAction::GetByMetadata => self.read_by_metadata(subject),
            SubjectAction::ListReferrers(selector) => self.list_referrers(subject, *selector),
            SubjectAction::LookUp(submission) => self.look_up(subject, submission),
            SubjectAction::Register(submission) => self.register(subject, submission),
            SubjectAction::Check(selector, submission) => {
                self.check(subject, *selector, submission)
            }
            SubjectAction::DeleteVersion(selector) => self.delete_version(subject, *selector),
            SubjectAction::Delete => self.delete_subject(subject),
        }
    }

    /// Returns the records that keep compaction from removing the last trace of a highest id.
    fn highest_ids(&self, records: &[Record]) -> Vec<Record> {
        let mut highest_ids = BTreeMap::new();
        for (key, value) in records {
            let Key::Schema(subject, _) = key else { continue };
            let name = subject::context_of(subject);
            let Some(context) = self.state.contexts.get(name) else { continue };
            // Another registry leaves no such record when it deletes the highest id.
            let is_at_risk = value.is_null() || !self.state.has_id(name, context.highest_id);
            if is_at_risk && context.recorded_highest_id < context.highest_id {
                highest_ids.insert(name, context.highest_id);
            }
        }
        highest_ids
            .into_iter()
            .map(|(name, id)| (Key::HighestId(name.to_owned()), id.into()))
            .collect()
    }

    fn outcome(&self, job: Job) -> Planned<&'a Outcome> {
        self.facts.outcomes.get(&job).ok_or_else(|| Stop::Needs(vec![job]))
    }

    /// Collects the texts that parsing a schema in this context needs.
    fn document(&self, context: &str, schema: &Schema) -> Result<Document, String> {
        let schema_type = SchemaType::parse(&schema.schema_type)?;
        let text = schema.text.clone();
        let mut document = Document { schema_type, text, references: Vec::new() };
        self.add_references(context, &schema.references, &mut document, &mut BTreeSet::new())?;
        if document.referenced_bytes() > REFERENCED_BYTES_MAX {
            return Err(format!("its references have over {} MiB", REFERENCED_BYTES_MAX >> 20));
        }
        Ok(document)
    }

    /// Adds each reference once, after its own references.
    fn add_references(
        &self,
        context: &str,
        references: &'_ [Reference],
        document: &mut Document,
        visited: &mut BTreeSet<(String, VersionKey)>,
    ) -> Result<(), String> {
        for reference in references {
            let name = &reference.name;
            let key = target_of(context, reference);
            let Some(target) = self.state.versions.get(&key) else {
                return Err(format!(
                    "its reference {name} names version {} of {}, which doesn't exist; register \
                     that first",
                    key.number, key.subject
                ));
            };
            if !visited.insert((name.clone(), key)) {
                continue;
            }
            if visited.len() > REFERENCES_MAX {
                return Err(format!("it has over {REFERENCES_MAX} references, with indirect ones"));
            }
            self.add_references(target.context(), &target.schema.references, document, visited)?;
            document.references.push((name.clone(), target.schema.text.clone()));
        }
        Ok(())
    }

    fn live_versions(
        &self,
        subject: &str,
    ) -> impl DoubleEndedIterator<Item = &'a Version> + use<'a> {
        self.state.versions_of(subject).filter(|version| !version.is_deleted)
    }

    /// Returns the highest version that is not soft-deleted.
    fn latest_version(&self, subject: &str) -> Option<&'a Version> {
        self.live_versions(subject).next_back()
    }

    /// Refuses a change that needs more memory.
    fn check_memory(&self, schema_bytes: usize) -> Result<(), ApiError> {
        let used = self.state.memory_bytes;
        let max = self.facts.memory_bytes_max;
        let why = if used >= max {
            format!(
                "the registry is full: it uses {used} bytes, and registry.memory.max.bytes is {max}"
            )
        } else if let Some(user) = self.facts.caller.principal()
            && let Some(refusal) = self.state.shares.refusal(user, schema_bytes, max - used)
        {
            refusal
        } else {
            return Ok(());
        };
        let message = format!("{why}. Raise that setting, or delete subjects permanently");
        Err(Code::NotPermitted.because(message))
    }
}

impl From<ApiError> for Stop {
    fn from(error: ApiError) -> Stop {
        Stop::Failed(error)
    }
}

fn respond(body: impl Serialize) -> Planned {
    respond_after(Vec::new(), body)
}

fn respond_after(records: Vec<Record>, body: impl Serialize) -> Planned {
    Ok(Plan { records, body: serde_json::to_string(&body).expect("a response must be JSON") })
}

fn no_subject(subject: &str) -> ApiError {
    Code::NoSubject.because(format!("there is no subject {subject}"))
}

fn invalid(why: impl std::fmt::Display) -> ApiError {
    Code::InvalidSchema.because(format!("the schema is invalid: {why}"))
}
