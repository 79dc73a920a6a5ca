//! Plans the requests that read schemas and list subjects, versions and contexts.

use std::{borrow::Cow, collections::BTreeSet};

use serde::Serialize;
use serde_json::json;
use uuid::Uuid;

use super::{Plan, Planned, Planner, invalid, no_subject, respond};
use crate::{
    error::{ApiError, Code},
    job::Job,
    record::Schema,
    request::{Endpoint, IdView, Selector, Shape},
    state::{Version, VersionKey},
    subject::{self, DEFAULT_CONTEXT},
};

/// The prefix that selects subjects in all contexts.
const ALL_CONTEXTS: &str = ":*:";
/// The size limit of the schemas in one list.
const LISTED_BYTES_MAX: usize = 32 << 20;

/// A schema in a response. Each endpoint has its own choice of members.
#[derive(Serialize)]
pub(super) struct SchemaView<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<i32>,
    pub guid: Uuid,
    #[serde(flatten)]
    pub schema: Cow<'a, Schema>,
    #[serde(flatten)]
    pub history: Option<History>,
}

#[derive(Serialize)]
pub(super) struct History {
    ts: i64,
    deleted: bool,
}

impl<'a> SchemaView<'a> {
    pub fn of(version: &'a Version) -> SchemaView<'a> {
        SchemaView {
            subject: Some(&version.key.subject),
            version: Some(version.key.number),
            id: Some(version.id),
            guid: version.guid,
            schema: Cow::Borrowed(&version.schema),
            history: Some(History { ts: version.timestamp_ms, deleted: version.is_deleted }),
        }
    }

    fn respond(self, shape: Shape) -> Planned {
        match shape {
            Shape::Object => respond(self),
            Shape::Text => Ok(Plan { records: Vec::new(), body: self.schema.text.to_string() }),
        }
    }
}

impl<'a> Planner<'a> {
    pub(super) fn list_contexts(&self) -> Planned {
        let mut names = BTreeSet::from([DEFAULT_CONTEXT]);
        for (name, context) in &self.state.contexts {
            if context.is_listed {
                names.insert(name);
            }
        }
        let prefix = self.query.get("contextPrefix").unwrap_or_default();
        self.respond_page(
            names.into_iter().filter(|name| name.starts_with(prefix) && self.may_see_context(name)),
        )
    }

    fn may_see_context(&self, name: &str) -> bool {
        let scope = subject::qualify(name, "");
        name == DEFAULT_CONTEXT
            || self.may_see(&scope)
            || self.state.within(&scope).any(|version| self.may_see(&version.key.subject))
    }

    pub(super) fn list_subjects(&self) -> Planned {
        let default = if self.query.context.is_some() { "" } else { ALL_CONTEXTS };
        let subjects = self.selected_subjects(default).into_iter().filter(|subject| {
            let is_deleted = self.latest_version(subject).is_none();
            self.is_selected(is_deleted)
        });
        if self.query.is_on("summary") {
            return self.respond_page(subjects.filter_map(|subject| self.summary_of(subject)));
        }
        self.respond_page(subjects)
    }

    pub(super) fn list_schemas(&self) -> Planned {
        let mut versions = Vec::new();
        for subject in self.selected_subjects("") {
            let mut selected = self
                .state
                .versions_of(subject)
                .filter(|version| self.is_selected(version.is_deleted));
            if self.query.is_on("latestOnly") {
                versions.extend(selected.next_back());
            } else {
                versions.extend(selected);
            }
        }
        let page = self.query.page()?;
        let page = Vec::from_iter(versions.into_iter().skip(page.start).take(page.len()));
        if page.iter().map(|version| version.schema.bytes()).sum::<usize>() > LISTED_BYTES_MAX {
            let mebibytes = LISTED_BYTES_MAX >> 20;
            let why = format!("the list has over {mebibytes} MiB; read it with offset and limit");
            return Err(Code::NotPermitted.because(why).into());
        }
        respond(Vec::from_iter(page.into_iter().map(SchemaView::of)))
    }

    /// Returns the subjects that have `subjectPrefix` and that the user may see.
    fn selected_subjects(&self, default_prefix: &str) -> Vec<&'a str> {
        let prefix = self.query.get("subjectPrefix").unwrap_or(default_prefix);
        let qualified = self.query.qualify(prefix);
        // Without a context, the subjects of all contexts are selected.
        let (context, prefix) = match prefix.strip_prefix(ALL_CONTEXTS) {
            Some(prefix) => (self.query.context.as_deref(), prefix),
            None => {
                let (context, name) = subject::split(&qualified);
                (Some(context), name)
            }
        };
        let mut subjects = Vec::from_iter(self.state.versions.keys().map(|key| &*key.subject));
        subjects.dedup();
        subjects.retain(|subject| {
            let (own, name) = subject::split(subject);
            context.is_none_or(|wanted| wanted == own)
                && name.starts_with(prefix)
                && self.may_see(subject)
        });
        subjects
    }

    pub(super) fn list_versions(&self, subject: &str) -> Planned {
        let wants_deleted = self.query.is_on("deleted") || self.query.is_on("deletedOnly");
        let mut versions = self.existing_versions(subject, wants_deleted)?;
        versions.retain(|version| self.is_selected(version.is_deleted));
        let negates_deleted = self.query.is_on("deletedAsNegative");
        self.respond_page(versions.into_iter().map(|version| {
            let number = version.key.number;
            if version.is_deleted && negates_deleted { number.saturating_neg() } else { number }
        }))
    }

    pub(super) fn read_version(&self, subject: &str, selector: Selector, shape: Shape) -> Planned {
        let version = self.find_version(subject, selector, self.query.is_on("deleted"))?;
        self.formatted(version)?.respond(shape)
    }

    pub(super) fn read_by_metadata(&self, subject: &str) -> Planned {
        let has_all = |version: &&Version| {
            let Some(metadata) = &version.schema.metadata else { return false };
            let mut wanted = self.query.all("key").zip(self.query.all("value"));
            wanted.all(|(key, value)| metadata.properties.get(key).is_some_and(|own| own == value))
        };
        let versions = self.existing_versions(subject, self.query.is_on("deleted"))?;
        let Some(version) = versions.into_iter().rfind(has_all) else {
            let why = format!("no version of {subject} has this metadata");
            return Err(Code::NoSchema.because(why).into());
        };
        respond(self.formatted(version)?)
    }

    pub(super) fn list_referrers(&self, subject: &str, selector: Selector) -> Planned {
        let referrers = self.state.referrers_of(self.find_version(subject, selector, true)?);
        let referrers = referrers
            .filter(|referrer| !referrer.is_deleted && self.may_see(&referrer.key.subject));
        self.respond_page(BTreeSet::from_iter(referrers.map(|referrer| referrer.id)).into_iter())
    }

    /// Returns `None` if the request needs a full plan, after a read to the end of the log.
    pub(super) fn read_known_id(&self, endpoint: &Endpoint) -> Option<String> {
        let Endpoint::Id(id, IdView::Schema(shape)) = *endpoint else { return None };
        if self.query.is_on("fetchMaxId") {
            return None;
        }
        let scope = self.query.qualify(self.named_subject());
        let version = match subject::split(&scope) {
            (context, "") => self.state.with_id(context, id).next()?,
            _ => self.version_with_id(&scope, id)?,
        };
        // Another node may just have deleted a soft-deleted version permanently.
        if version.is_deleted || !self.may_see(&version.key.subject) {
            return None;
        }
        let view = SchemaView { id: None, ..self.formatted(version).ok()? };
        let plan = view.respond(shape).ok()?;
        Some(plan.body)
    }

    pub(super) fn read_id(&self, id: i32, view: IdView) -> Planned {
        let scope = self.query.qualify(self.named_subject());
        let preferred = self.find_id(&scope, id);
        self.check_not_lost(id, preferred)?;
        let context = preferred.map_or(subject::context_of(&scope), Version::context);
        let all = preferred.into_iter().chain(self.state.with_id(context, id));
        let Some(version) = self.first_visible(all.clone())? else {
            return Err(Code::NoSchema
                .because(format!("there is no schema with the id {id}"))
                .into());
        };
        if preferred.is_none() && context == DEFAULT_CONTEXT {
            self.check_not_deleted(id)?;
        }
        let listed = all.filter(|version| {
            self.is_selected(version.is_deleted) && self.may_see(&version.key.subject)
        });
        match view {
            IdView::Schema(shape) => self.read_schema_of_id(version, shape),
            IdView::Subjects => {
                let subjects = BTreeSet::from_iter(listed.map(|version| &*version.key.subject));
                self.respond_page(subjects.into_iter())
            }
            IdView::Versions => {
                let keys = BTreeSet::from_iter(listed.map(|version| &version.key));
                let entry =
                    |key: &VersionKey| json!({ "subject": &*key.subject, "version": key.number });
                self.respond_page(keys.into_iter().map(entry))
            }
        }
    }

    fn read_schema_of_id(&self, version: &'a Version, shape: Shape) -> Planned {
        let mut view = SchemaView { id: None, ..self.formatted(version)? };
        // The user may see the schema only because a visible subject refers to it.
        if !self.may_see(&version.key.subject) {
            view.subject = None;
            view.version = None;
        }
        if shape == Shape::Object && self.query.is_on("fetchMaxId") {
            let mut view = json!(view);
            view["maxId"] = self.state.highest_id(version.context()).into();
            return respond(view);
        }
        view.respond(shape)
    }

    /// Refuses to guess the context of an id that the subject may have lost in one of them. After a
    /// 404, a client might try the default context.
    fn check_not_lost(&self, id: i32, found: Option<&Version>) -> Result<(), ApiError> {
        let named = self.named_subject();
        let scope = self.query.qualify(named);
        let is_guess = !named.starts_with(":.")
            && subject::context_of(&scope) == DEFAULT_CONTEXT
            && found.is_none_or(|version| version.context() != DEFAULT_CONTEXT);
        let may_be_lost = self.state.awaits_gap || id <= self.state.gap.floor;
        if !may_be_lost || !is_guess {
            return Ok(());
        }
        let guessed = found.map_or(DEFAULT_CONTEXT, Version::context);
        for context in self.state.contexts.keys() {
            if context == guessed || self.state.has_id(context, id) {
                continue;
            }
            let has_subject =
                self.state.versions_of(&subject::qualify(context, &scope)).next().is_some();
            if has_subject {
                return Err(Code::NotPermitted.because(format!(
                    "a context of {scope} has no schema with the id {id}, and may have lost it; if \
                     the id is of another context, name that one"
                )));
            }
        }
        Ok(())
    }

    /// Refuses the default context's schema for an id that the subject had in another context.
    fn check_not_deleted(&self, id: i32) -> Result<(), ApiError> {
        let named = self.named_subject();
        for context in self.state.contexts.keys() {
            if self.state.deleted_ids.contains(&(subject::qualify(context, named), id)) {
                return Err(Code::NotPermitted.because(format!(
                    "the id {id} of {named} was deleted permanently in another context; if the id \
                     is of the default context, register its schema under {named} there"
                )));
            }
        }
        Ok(())
    }

    /// Returns the version in which a subject has an id. An unqualified subject may be in any
    /// context.
    fn find_id(&self, subject: &str, id: i32) -> Option<&'a Version> {
        let own = self.version_with_id(subject, id);
        if own.is_some() || subject::context_of(subject) != DEFAULT_CONTEXT {
            return own;
        }
        let mut contexts = self.state.contexts.keys();
        contexts.find_map(|context| self.version_with_id(&subject::qualify(context, subject), id))
    }

    fn version_with_id(&self, subject: &str, id: i32) -> Option<&'a Version> {
        self.state.versions_of(subject).rfind(|version| version.id == id)
    }

    /// Returns the subject that a read by id names, or nothing.
    fn named_subject(&self) -> &'a str {
        self.query.get("subject").unwrap_or_default()
    }

    pub(super) fn read_guid(&self, guid: Uuid) -> Planned {
        let view = self.formatted(self.find_guid(guid)?)?;
        respond(SchemaView { subject: None, version: None, id: None, guid, ..view })
    }

    pub(super) fn list_ids(&self, guid: Uuid) -> Planned {
        let guid = self.find_guid(guid)?.guid;
        let visible =
            self.state.with_guid(guid).filter(|version| self.may_see(&version.key.subject));
        let ids = BTreeSet::from_iter(visible.map(|version| (version.context(), version.id)));
        self.respond_page(ids.iter().map(|(context, id)| json!({ "context": context, "id": id })))
    }

    fn find_guid(&self, guid: Uuid) -> Result<&'a Version, ApiError> {
        if let Some(version) = self.first_visible(self.state.with_guid(guid))? {
            return Ok(version);
        }
        let had_guid =
            |version: &&Version| version.schema.earlier_guid(&version.others) == Some(guid);
        let earlier = self.first_visible(self.state.versions.values().filter(had_guid))?;
        earlier.ok_or_else(|| {
            Code::NoSchema.because(format!("there is no schema with the GUID {guid}"))
        })
    }

    /// Returns `None` if there is no version at all. Fails if the user may see none of them.
    fn first_visible(
        &self,
        mut versions: impl Iterator<Item = &'a Version> + Clone,
    ) -> Result<Option<&'a Version>, ApiError> {
        let Some(first) = versions.clone().next() else { return Ok(None) };
        if let Some(visible) = versions.clone().find(|version| self.may_see(&version.key.subject)) {
            return Ok(Some(visible));
        }
        match versions.find(|version| self.has_visible_referrer(version)) {
            Some(referenced) => Ok(Some(referenced)),
            None => Err(self.refuse_schema(first)),
        }
    }

    /// Returns a subject's versions. Fails if it has none.
    pub(super) fn existing_versions(
        &self,
        subject: &str,
        with_deleted: bool,
    ) -> Result<Vec<&'a Version>, ApiError> {
        let all = self.state.versions_of(subject);
        let versions = Vec::from_iter(all.filter(|version| with_deleted || !version.is_deleted));
        if versions.is_empty() { Err(no_subject(subject)) } else { Ok(versions) }
    }

    /// The latest version is never a soft-deleted one.
    pub(super) fn find_version(
        &self,
        subject: &str,
        selector: Selector,
        with_deleted: bool,
    ) -> Result<&'a Version, ApiError> {
        let versions = self.existing_versions(subject, with_deleted)?;
        let missing = |name: &str| Code::NoVersion.because(format!("{subject} has no {name}"));
        match selector {
            Selector::Latest => {
                self.latest_version(subject).ok_or_else(|| missing("latest version"))
            }
            Selector::Number(number) => {
                let found = versions.into_iter().find(|version| version.key.number == number);
                found.ok_or_else(|| missing(&format!("version {number}")))
            }
        }
    }

    /// Applies `format`. As in Confluent's registry, one that the type lacks is ignored.
    pub(super) fn formatted(&self, version: &'a Version) -> Planned<SchemaView<'a>> {
        let mut view = SchemaView::of(version);
        let is_rendered = matches!(
            (version.schema.schema_type.as_str(), self.query.get("format")),
            ("AVRO", Some("resolved")) | ("PROTOBUF", Some("serialized"))
        );
        if is_rendered {
            let document = self.document(version.context(), &version.schema).map_err(invalid)?;
            let output = self.outcome(Job::Render(document))?.as_ref().map_err(invalid)?;
            view.schema.to_mut().text = output.text.clone();
        }
        Ok(view)
    }

    /// Applies `deleted` and `deletedOnly`.
    fn is_selected(&self, is_deleted: bool) -> bool {
        match self.query.is_on("deletedOnly") {
            true => is_deleted,
            false => !is_deleted || self.query.is_on("deleted"),
        }
    }

    fn respond_page(&self, items: impl Iterator<Item = impl Serialize>) -> Planned {
        let page = self.query.page()?;
        respond(Vec::from_iter(items.skip(page.start).take(page.len())))
    }
}
