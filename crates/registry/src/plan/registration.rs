//! Plans the lookup, the registration and the import of a schema.

use std::borrow::Cow;

use serde_json::{Value, json};
use tidelog_types::acl::AclOperation;

use super::{
    Planned, Planner, Stop, invalid, reads::SchemaView, respond, respond_after, settings::VALIDATE,
};
use crate::{
    error::{ApiError, Code},
    job::{Document, Fingerprint, Job},
    record::{Key, Members, Metadata, Record, Reference, Schema},
    request::{Selector, Submission},
    state::{Version, VersionKey, target_of},
    subject::{self, DEFAULT_CONTEXT, GLOBAL_CONTEXT},
};

/// The property of metadata that repeats a version's number.
const VERSION_PROPERTY: &str = "confluent:version";
/// The version with which a reference names its subject's latest one.
const LATEST_REFERENCE: i32 = -1;
/// How many stored schemas are parsed before the next plan, which caches their fingerprints.
const FINGERPRINTS_PER_PLAN: usize = 64;

/// A submitted schema that the child has parsed.
pub(super) struct Candidate {
    /// With the text to store, and with the number of each latest reference.
    pub schema: Schema,
    pub document: Document,
    fingerprint: Fingerprint,
    /// Why it is invalid as a new schema.
    validation_error: Option<String>,
}

/// The version that a submitted schema is.
struct Match<'a> {
    version: &'a Version,
    /// Whether the texts are equal too.
    is_exact: bool,
}

/// A version that a plan adds.
struct NewVersion<'a> {
    subject: &'a str,
    number: i32,
    id: i32,
    schema: Schema,
}

/// What a plan knows about the fingerprint of a stored schema.
enum StoredFingerprint {
    Known(Fingerprint),
    /// The schema can't be parsed, so only its exact text matches it.
    Unavailable,
    Needs(Box<Job>),
}

impl<'a> Planner<'a> {
    pub(super) fn look_up(&self, subject: &str, submission: &Submission) -> Planned {
        let sent = &submission.schema;
        let versions = self.existing_versions(subject, self.query.is_on("deleted"));
        // An invalid text comes before a missing subject. References may have been lost with it.
        if versions.is_err() && sent.references.is_empty() {
            self.parse(subject, sent)?;
        }
        if let Some(found) = self.find(subject, sent, &versions?)? {
            return respond(self.view_of(&found)?);
        }
        self.parse(subject, sent)?.require_valid()?;
        Err(Code::NoSchema.because(format!("{subject} doesn't have this schema")).into())
    }

    pub(super) fn register(&self, subject: &str, submission: &Submission) -> Planned {
        let is_import = self.mode_of(subject) == "IMPORT";
        let mut schema = submission.schema.clone();
        let eligible = Vec::from_iter(
            self.live_versions(subject).filter(|version| submission.allows(version)),
        );
        let mut found = self.find(subject, &schema, &eligible)?;
        // A schema without metadata inherits the latest version's, and may match with that.
        if found.is_none()
            && schema.metadata.is_none()
            && !is_import
            && let Some(latest) = self.latest_version(subject)
            && let Some(inherited) = &latest.schema.metadata
        {
            schema.metadata = Some(without_version(inherited));
            found = self.find(subject, &schema, &eligible)?;
        }
        // A known schema changes nothing, so it succeeds in every mode.
        if let Some(found) = found {
            return respond(SchemaView { subject: None, ..self.view_of(&found)? });
        }
        check_new_subject(subject)?;
        self.check_changeable(subject)?;
        let candidate = self.parse(subject, &schema)?;
        self.check_rules(subject, &candidate.schema)?;
        match (submission.id, is_import) {
            (Some(id), true) => self.import(subject, id, submission, candidate.schema),
            (None, false) => self.add_version(subject, submission, candidate),
            (Some(_), false) => {
                let why =
                    format!("only an import chooses an id, and {subject} is not in IMPORT mode");
                Err(Code::NotPermitted.because(why).into())
            }
            (None, true) => {
                let why = format!("{subject} is in IMPORT mode; send an id, or set READWRITE");
                Err(Code::NotPermitted.because(why).into())
            }
        }
    }

    fn add_version(&self, subject: &str, submission: &Submission, candidate: Candidate) -> Planned {
        candidate.require_valid()?;
        let number = self.next_version(subject)?;
        if let Some(wanted) = submission.wanted_version()
            && wanted != number
        {
            let why = format!("the next version of {subject} is {number}, not {wanted}");
            return Err(Code::InvalidSchema.because(why).into());
        }
        self.require_compatible(subject, &candidate)?;
        let mut schema = candidate.schema;
        // Once a version has its number in its metadata, the next one gets its own.
        let latest_has_version =
            self.latest_version(subject).is_some_and(|latest| has_version(&latest.schema));
        if submission.version.is_some() || has_version(&schema) || latest_has_version {
            let properties = &mut schema.metadata.get_or_insert_default().properties;
            properties.insert(VERSION_PROPERTY.to_owned(), number.to_string());
        }
        if schema.metadata == Some(Metadata::default()) {
            schema.metadata = None;
        }
        let id = self.id_for(subject, &schema)?;
        // The schema moves from its soft-deleted version, unless another schema refers to that.
        let mut tombstones = Vec::new();
        for version in self.state.versions_of(subject) {
            let is_same = version.id == id && version.guid == schema.guid();
            if is_same && version.is_deleted && self.state.referrers_of(version).next().is_none() {
                tombstones.push((Key::Schema(subject.to_owned(), version.key.number), Value::Null));
            }
        }
        self.store(tombstones, NewVersion { subject, number, id, schema })
    }

    fn import(&self, subject: &str, id: i32, sent: &Submission, mut schema: Schema) -> Planned {
        self.require_cluster("an import")?;
        let number = match sent.version {
            Some(Selector::Number(number)) => number,
            _ => self.next_version(subject)?,
        };
        if let Some(owner) = self.state.with_id(subject::context_of(subject), id).next() {
            // Another registry may have printed the schema differently.
            if *owner.schema != schema && *owner.schema != sent.schema {
                let why =
                    format!("the id {id} belongs to another schema, in {}", owner.key.subject);
                return Err(Code::NotPermitted.because(why).into());
            }
            schema = Schema::clone(&owner.schema);
        }
        if let Some(other) = self.state.versions.get(&VersionKey::new(subject, number))
            && other.id != id
        {
            return Err(Stop::Failed(Code::NotPermitted.because(format!(
                "version {number} of {subject} has the id {}; import without the member \
                 \"version\" to add the schema as the next version",
                other.id
            ))));
        }
        self.store(Vec::new(), NewVersion { subject, number, id, schema })
    }

    /// Plans the records of a new version, after the given ones.
    fn store(&self, mut records: Vec<Record>, new: NewVersion<'_>) -> Planned {
        let NewVersion { subject, number, id, schema } = new;
        self.check_memory(schema.bytes())?;
        let context = subject::context_of(subject);
        assert!(
            self.state.with_id(context, id).all(|owner| *owner.schema == schema)
                || self.state.has_conflict(context, id),
            "the id {id} of {context} belongs to another schema"
        );
        let is_listed = self.state.contexts.get(context).is_some_and(|known| known.is_listed);
        if context != DEFAULT_CONTEXT && !is_listed {
            let value = json!({ "tenant": "default", "context": context });
            records.push((Key::Context(context.to_owned()), value));
        }
        records.push(schema.record(subject, number, id, &Members::new()));
        let view = SchemaView {
            subject: None,
            version: Some(number),
            id: Some(id),
            guid: schema.guid(),
            schema: Cow::Owned(schema),
            history: None,
        };
        respond_after(records, view)
    }

    /// Returns the id that a schema has in the subject's context, or else a new one.
    fn id_for(&self, subject: &str, schema: &Schema) -> Result<i32, ApiError> {
        let context = subject::context_of(subject);
        // The subject's own versions come first. Their stored GUID may not be the computed one.
        for version in self.state.versions_of(subject).chain(self.state.with_guid(schema.guid())) {
            let is_same = version.context() == context && *version.schema == *schema;
            if is_same && !self.state.has_conflict(context, version.id) {
                return Ok(version.id);
            }
        }
        self.state.last_id(context).checked_add(1).ok_or_else(|| {
            let why = format!("an import of a high id has left no id for the context {context}");
            Code::NotPermitted.because(why)
        })
    }

    fn next_version(&self, subject: &str) -> Result<i32, ApiError> {
        let last = match self.state.versions_of(subject).next_back() {
            Some(version) => version.key.number.max(0),
            None => 0,
        };
        let exhausted = || format!("an import has taken the last version of {subject}");
        last.checked_add(1).ok_or_else(|| Code::NotPermitted.because(exhausted()))
    }

    /// Refuses a version that would ignore the rules or settings which another registry has stored.
    fn check_rules(&self, subject: &str, schema: &Schema) -> Result<(), ApiError> {
        if schema.rule_set.is_some() {
            return Err(Code::InvalidSchema.unsupported("rule sets, such as field encryption"));
        }
        if self.latest_version(subject).is_some_and(|latest| latest.schema.rule_set.is_some()) {
            return Err(Code::InvalidSchema.because(format!(
                "{subject} has a rule set, which this registry doesn't support and a new version \
                 would lose; use another subject"
            )));
        }
        self.check_config_is_supported(subject)
    }

    /// Returns the latest of these versions that is the same schema.
    fn find(
        &self,
        subject: &str,
        sent: &Schema,
        versions: &[&'a Version],
    ) -> Planned<Option<Match<'a>>> {
        // A stored text needs no parser, so it matches even if this registry can't parse it.
        let as_sent = find_exact(sent, versions);
        if as_sent.is_some() && !self.normalizes(subject) {
            return Ok(as_sent);
        }
        let candidate = match self.parse(subject, sent) {
            Ok(candidate) => candidate,
            Err(Stop::Failed(_)) if as_sent.is_some() => return Ok(as_sent),
            Err(stop) => return Err(stop),
        };
        if let Some(as_printed) = find_exact(&candidate.schema, versions) {
            return Ok(Some(as_printed));
        }
        let equivalent = self.find_equivalent(subject, &candidate, versions)?;
        Ok(equivalent.map(|version| Match { version, is_exact: false }))
    }

    /// Returns the latest of these versions that has the candidate's fingerprint.
    fn find_equivalent(
        &self,
        subject: &str,
        candidate: &Candidate,
        versions: &[&'a Version],
    ) -> Planned<Option<&'a Version>> {
        let references = &candidate.schema.references;
        let mut fingerprints = Vec::new();
        let mut jobs = Vec::new();
        for version in versions.iter().copied().rev() {
            // Avro's serializers send the types of references in place.
            let has_references = references.is_empty() || *references == version.schema.references;
            if !fits(&candidate.schema, &version.schema) || !has_references {
                continue;
            }
            match self.fingerprint(version) {
                StoredFingerprint::Known(fingerprint) => fingerprints.push((version, fingerprint)),
                StoredFingerprint::Unavailable => {}
                StoredFingerprint::Needs(job) => jobs.push(*job),
            }
            if jobs.len() == FINGERPRINTS_PER_PLAN {
                break;
            }
        }
        if !jobs.is_empty() {
            return Err(Stop::Needs(jobs));
        }
        // A subject may have several spellings as versions, and each keeps its id.
        let wanted = candidate.fingerprint;
        let mut same = fingerprints.iter().find(|(_, stored)| stored.strict == wanted.strict);
        if same.is_none() && self.normalizes(subject) {
            same = fingerprints.iter().find(|(_, stored)| stored.loose == wanted.loose);
        }
        Ok(same.map(|(version, _)| *version))
    }

    /// Returns the fingerprint of a stored schema, and caches it in the version.
    fn fingerprint(&self, version: &Version) -> StoredFingerprint {
        if let Some(known) = version.fingerprint.get() {
            return StoredFingerprint::Known(*known);
        }
        let Ok(document) = self.document(version.context(), &version.schema) else {
            return StoredFingerprint::Unavailable;
        };
        let job = Job::Fingerprint(document);
        match self.facts.outcomes.get(&job) {
            // A failure of the child says nothing about the next attempt, so it isn't cached.
            Some(Err(_)) => StoredFingerprint::Unavailable,
            Some(Ok(output)) => {
                StoredFingerprint::Known(*version.fingerprint.get_or_init(|| output.fingerprint))
            }
            None => StoredFingerprint::Needs(job.into()),
        }
    }

    pub(super) fn parse(&self, subject: &str, sent: &Schema) -> Planned<Candidate> {
        let mut schema = sent.clone();
        let context = subject::context_of(subject);
        let mut validation_error = None;
        for reference in &mut schema.references {
            let target = target_of(context, reference).subject;
            self.require(AclOperation::Describe, &target)?;
            if reference.version == LATEST_REFERENCE
                && let Some(latest) = self.latest_version(&target)
            {
                reference.version = latest.key.number;
            }
            let Reference { name, version, .. } = reference;
            let key = VersionKey::new(target, *version);
            if self.state.versions.get(&key).is_some_and(|referenced| referenced.is_deleted) {
                validation_error = Some(format!("its reference {name} names a deleted version"));
            }
        }
        let document = self.document(context, &schema).map_err(invalid)?;
        let job = Job::Parse { document: document.clone(), normalize: self.normalizes(subject) };
        let output = self.outcome(job)?.as_ref().map_err(invalid)?;
        schema.text = output.text.clone();
        let document = Document { text: output.text.clone(), ..document };
        if validation_error.is_none()
            && self.validates(subject)
            && let Some(why) = output.problems.first()
        {
            validation_error = Some(format!(
                "{why}. To allow it, send {{\"{VALIDATE}\":false}} to PUT /config/{subject}"
            ));
        }
        Ok(Candidate { schema, document, fingerprint: output.fingerprint, validation_error })
    }

    /// Confluent's registry adds the time only if the texts differ, or the schema has a later id.
    fn view_of(&self, found: &Match<'a>) -> Planned<SchemaView<'a>> {
        let mut view = self.formatted(found.version)?;
        let copies = self.state.with_guid(found.version.guid);
        let copies = copies.filter(|copy| copy.context() == found.version.context());
        let last_id = copies.max_by_key(|copy| copy.offset).map(|copy| copy.id);
        if found.is_exact && last_id == Some(found.version.id) {
            view.history = None;
        }
        Ok(view)
    }
}

impl Candidate {
    pub(super) fn require_valid(&self) -> Result<(), ApiError> {
        match &self.validation_error {
            Some(why) => Err(invalid(why)),
            None => Ok(()),
        }
    }
}

impl Submission {
    /// Returns whether a version has the id and the number that the request names, if any.
    fn allows(&self, version: &Version) -> bool {
        let has_number = match self.version {
            Some(Selector::Number(number)) => number == version.key.number,
            Some(Selector::Latest) | None => true,
        };
        has_number && self.id.is_none_or(|id| id == version.id)
    }

    fn wanted_version(&self) -> Option<i32> {
        if let Some(Selector::Number(number)) = self.version {
            return Some(number);
        }
        let property = self.schema.metadata.as_ref()?.properties.get(VERSION_PROPERTY)?;
        property.parse().ok().filter(|number| *number > 0)
    }
}

fn check_new_subject(subject: &str) -> Result<(), ApiError> {
    if subject::is_context(subject) || subject.starts_with(GLOBAL_CONTEXT) {
        return Err(
            Code::InvalidSubject.because(format!("{subject:?} names a context, not a subject"))
        );
    }
    subject::check_name(subject)
}

/// Returns the latest of these versions that has the schema's very text and references.
fn find_exact<'a>(schema: &Schema, versions: &[&'a Version]) -> Option<Match<'a>> {
    let version = versions.iter().rfind(|version| {
        let stored = &version.schema;
        stored.references == schema.references && stored.text == schema.text && fits(schema, stored)
    })?;
    Some(Match { version, is_exact: true })
}

/// Returns whether two schemas agree in all but their texts and references.
fn fits(sent: &Schema, stored: &Schema) -> bool {
    // The version's number in the metadata counts only if the client has sent one.
    let metadata = |schema: &Schema| match &schema.metadata {
        Some(metadata) if has_version(sent) => metadata.clone(),
        Some(metadata) => without_version(metadata),
        None => Metadata::default(),
    };
    sent.schema_type == stored.schema_type
        && (sent.rule_set.is_none() || sent.rule_set == stored.rule_set)
        && metadata(sent) == metadata(stored)
}

fn has_version(schema: &Schema) -> bool {
    schema
        .metadata
        .as_ref()
        .is_some_and(|metadata| metadata.properties.contains_key(VERSION_PROPERTY))
}

fn without_version(metadata: &Metadata) -> Metadata {
    let mut metadata = metadata.clone();
    metadata.properties.remove(VERSION_PROPERTY);
    metadata
}
