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
    state::Version,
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
        let is_visible = |name: &&str| {
            let scope = subject::qualify(name, "");
            *name == DEFAULT_CONTEXT
                || self.may_see(&scope)
                || self.state.within(&scope).any(|it| self.may_see(&it.key.subject))
        };
        let listed = self.state.contexts.iter().filter(|it| it.1.is_listed).map(|it| &**it.0);
        let prefix = self.query.get("contextPrefix").unwrap_or_default();
        let names = BTreeSet::from_iter(listed.chain([DEFAULT_CONTEXT]));
        self.respond_page(names.into_iter().filter(|it| it.starts_with(prefix)).filter(is_visible))
    }

    pub(super) fn list_subjects(&self) -> Planned {
        let default = if self.query.context.is_some() { "" } else { ALL_CONTEXTS };
        let subjects = self.selected_subjects(default).into_iter().filter(|subject| {
            let is_deleted = self.live_versions(subject).next().is_none();
            self.is_selected(is_deleted)
        });
        if self.query.is_on("summary") {
            return self.respond_page(subjects.filter_map(|it| self.summary_of(it)));
        }
        self.respond_page(subjects)
    }

    pub(super) fn list_schemas(&self) -> Planned {
        let versions = self.selected_subjects("").into_iter().flat_map(|subject| {
            let versions =
                self.state.versions_of(subject).filter(|it| self.is_selected(it.is_deleted));
            let skipped = if self.query.is_on("latestOnly") { versions.clone().count() } else { 0 };
            versions.skip(skipped.saturating_sub(1))
        });
        let page = self.query.page()?;
        let page = Vec::from_iter(versions.skip(page.start).take(page.len()));
        if page.iter().map(|it| it.schema.bytes()).sum::<usize>() > LISTED_BYTES_MAX {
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
        let (context, prefix) = match prefix.strip_prefix(ALL_CONTEXTS) {
            Some(prefix) => (self.query.context.as_deref(), prefix),
            None => (Some(subject::split(&qualified).0), subject::split(&qualified).1),
        };
        let mut subjects = Vec::from_iter(self.state.versions.keys().map(|key| &*key.subject));
        subjects.dedup();
        subjects.retain(|subject| {
            let (own, name) = subject::split(subject);
            context.is_none_or(|it| it == own) && name.starts_with(prefix) && self.may_see(subject)
        });
        subjects
    }

    pub(super) fn list_versions(&self, subject: &str) -> Planned {
        let wants_deleted = self.query.is_on("deleted") || self.query.is_on("deletedOnly");
        self.existing_versions(subject, wants_deleted)?;
        let versions = self.state.versions_of(subject).filter(|it| self.is_selected(it.is_deleted));
        let is_negated = |it: &Version| it.is_deleted && self.query.is_on("deletedAsNegative");
        self.respond_page(
            versions.map(|it| {
                if is_negated(it) { it.key.number.saturating_neg() } else { it.key.number }
            }),
        )
    }

    pub(super) fn read_version(&self, subject: &str, selector: Selector, shape: Shape) -> Planned {
        let version = self.find_version(subject, selector, self.query.is_on("deleted"))?;
        self.formatted(version)?.respond(shape)
    }

    pub(super) fn read_by_metadata(&self, subject: &str) -> Planned {
        let has_all = |version: &&Version| {
            let properties = version.schema.metadata.as_ref().map(|it| &it.properties);
            let mut wanted = self.query.all("key").zip(self.query.all("value"));
            properties.is_some_and(|it| {
                wanted.all(|(key, value)| it.get(key).is_some_and(|it| it == value))
            })
        };
        let versions = self.existing_versions(subject, self.query.is_on("deleted"))?;
        let missing =
            || Code::NoSchema.because(format!("no version of {subject} has this metadata"));
        respond(self.formatted(versions.into_iter().rfind(has_all).ok_or_else(missing)?)?)
    }

    pub(super) fn list_referrers(&self, subject: &str, selector: Selector) -> Planned {
        let referrers = self.state.referrers_of(self.find_version(subject, selector, true)?);
        let referrers = referrers.filter(|it| !it.is_deleted && self.may_see(&it.key.subject));
        self.respond_page(BTreeSet::from_iter(referrers.map(|it| it.id)).into_iter())
    }

    pub(super) fn read_known_id(&self, endpoint: &Endpoint) -> Option<String> {
        let Endpoint::Id(id, IdView::Schema(shape)) = *endpoint else { return None };
        let scope = self.query.qualify(self.query.get("subject").unwrap_or_default());
        let version = match subject::split(&scope) {
            (context, "") => self.state.with_id(context, id).next(),
            _ => self.state.versions_of(&scope).rfind(|version| version.id == id),
        };
        // Another node may just have deleted a soft-deleted version permanently.
        let version = version.filter(|it| !it.is_deleted && self.may_see(&it.key.subject))?;
        let view = SchemaView { id: None, ..self.formatted(version).ok()? };
        Some(view.respond(shape).ok()?.body).filter(|_| !self.query.is_on("fetchMaxId"))
    }

    pub(super) fn read_id(&self, id: i32, view: IdView) -> Planned {
        let (context, preferred) = self.find_id(id);
        self.check_not_lost(id, preferred)?;
        let all = preferred.into_iter().chain(self.state.with_id(&context, id));
        let missing = || Code::NoSchema.because(format!("there is no schema with the id {id}"));
        let version = self.first_visible(all.clone()).ok_or_else(missing)??;
        if preferred.is_none() && context == DEFAULT_CONTEXT {
            self.check_not_deleted(id)?;
        }
        let listed =
            all.filter(|it| self.is_selected(it.is_deleted) && self.may_see(&it.key.subject));
        let keys = listed.map(|version| (&*version.key.subject, version.key.number));
        let shape = match view {
            IdView::Schema(shape) => shape,
            IdView::Subjects => {
                return self.respond_page(BTreeSet::from_iter(keys.map(|it| it.0)).iter());
            }
            IdView::Versions => {
                let pair = |(subject, version)| json!({ "subject": subject, "version": version });
                return self.respond_page(BTreeSet::from_iter(keys).into_iter().map(pair));
            }
        };
        let mut view = SchemaView { id: None, ..self.formatted(version)? };
        if !self.may_see(&version.key.subject) {
            view.subject = None;
            view.version = None;
        }
        if shape == Shape::Object && self.query.is_on("fetchMaxId") {
            let mut view = json!(view);
            view["maxId"] = self.state.contexts[&context].highest_id.into();
            return respond(view);
        }
        view.respond(shape)
    }

    /// Refuses to guess the context of an id that the subject may have lost in one of them. After a
    /// 404, a client might try the default context.
    fn check_not_lost(&self, id: i32, found: Option<&Version>) -> Result<(), ApiError> {
        let named = self.query.get("subject").unwrap_or_default();
        let scope = self.query.qualify(named);
        let is_guess = !named.starts_with(":.")
            && subject::split(&scope).0 == DEFAULT_CONTEXT
            && found.is_none_or(|it| it.context() != DEFAULT_CONTEXT);
        let may_be_lost = self.state.awaits_gap || id <= self.state.gap.floor;
        if !may_be_lost || !is_guess {
            return Ok(());
        }
        let guessed = found.map_or(DEFAULT_CONTEXT, Version::context);
        let others = self.state.contexts.keys().filter(|context| *context != guessed);
        let lacking = others.filter(|context| self.state.with_id(context, id).next().is_none());
        let mut subjects = lacking.map(|context| subject::qualify(context, &scope));
        match subjects.any(|it| self.state.versions_of(&it).next().is_some()) {
            false => Ok(()),
            true => Err(Code::NotPermitted.because(format!(
                "a context of {scope} has no schema with the id {id}, and may have lost it; if \
                 the id is of another context, name that one"
            ))),
        }
    }

    /// Refuses the default context's schema for an id that the subject had in another context.
    fn check_not_deleted(&self, id: i32) -> Result<(), ApiError> {
        let named = self.query.get("subject").unwrap_or_default();
        let mut subjects = self.state.contexts.keys().map(|it| subject::qualify(it, named));
        match subjects.any(|it| self.state.deleted_ids.contains(&(it, id))) {
            false => Ok(()),
            true => Err(Code::NotPermitted.because(format!(
                "the id {id} of {named} was deleted permanently in another context; if the id is \
                 of the default context, register its schema under {named} there"
            ))),
        }
    }

    /// Returns the context of an id, and the version in which the request's subject has it. An
    /// unqualified subject may be in any context.
    fn find_id(&self, id: i32) -> (String, Option<&'a Version>) {
        let scope = self.query.qualify(self.query.get("subject").unwrap_or_default());
        let others =
            self.state.contexts.keys().filter(|_| subject::split(&scope).0 == DEFAULT_CONTEXT);
        let subjects =
            [scope.clone()].into_iter().chain(others.map(|it| subject::qualify(it, &scope)));
        let found =
            subjects.filter_map(|it| self.state.versions_of(&it).rfind(|it| it.id == id)).next();
        (found.map_or(subject::split(&scope).0, Version::context).to_owned(), found)
    }

    pub(super) fn read_guid(&self, guid: Uuid) -> Planned {
        let view = self.formatted(self.find_guid(guid)?)?;
        respond(SchemaView { subject: None, version: None, id: None, guid, ..view })
    }

    pub(super) fn list_ids(&self, guid: Uuid) -> Planned {
        let guid = self.find_guid(guid)?.guid;
        let visible = self.state.with_guid(guid).filter(|it| self.may_see(&it.key.subject));
        let ids = BTreeSet::from_iter(visible.map(|it| (it.context(), it.id)));
        self.respond_page(ids.iter().map(|(context, id)| json!({ "context": context, "id": id })))
    }

    fn find_guid(&self, guid: Uuid) -> Result<&'a Version, ApiError> {
        let missing = || Code::NoSchema.because(format!("there is no schema with the GUID {guid}"));
        let had_it = |it: &&Version| it.schema.earlier_guid(&it.others) == Some(guid);
        self.first_visible(self.state.with_guid(guid))
            .or_else(|| self.first_visible(self.state.versions.values().filter(had_it)))
            .ok_or_else(missing)?
    }

    /// Returns `None` if there is no version at all.
    fn first_visible(
        &self,
        mut versions: impl Iterator<Item = &'a Version> + Clone,
    ) -> Option<Result<&'a Version, ApiError>> {
        let first = versions.clone().next()?;
        let visible = versions.clone().find(|version| self.may_see(&version.key.subject));
        let visible = visible.or_else(|| versions.find(|it| self.has_visible_referrer(it)));
        Some(visible.ok_or_else(|| self.refuse_schema(first)))
    }

    /// Returns a subject's versions. Fails if it has none.
    pub(super) fn existing_versions(
        &self,
        subject: &str,
        with_deleted: bool,
    ) -> Result<Vec<&'a Version>, ApiError> {
        let versions = self.state.versions_of(subject).filter(|it| with_deleted || !it.is_deleted);
        Some(Vec::from_iter(versions))
            .filter(|it| !it.is_empty())
            .ok_or_else(|| no_subject(subject))
    }

    /// The latest version is never a soft-deleted one.
    pub(super) fn find_version(
        &self,
        subject: &str,
        selector: Selector,
        with_deleted: bool,
    ) -> Result<&'a Version, ApiError> {
        let versions = self.existing_versions(subject, with_deleted)?;
        let (found, name) = match selector {
            Selector::Latest => {
                (versions.iter().rfind(|it| !it.is_deleted), "latest version".into())
            }
            Selector::Number(number) => {
                (versions.iter().find(|it| it.key.number == number), format!("version {number}"))
            }
        };
        found.copied().ok_or_else(|| Code::NoVersion.because(format!("{subject} has no {name}")))
    }

    /// Applies `format`. As in Confluent's registry, one that the type lacks is ignored.
    pub(super) fn formatted(&self, version: &'a Version) -> Planned<SchemaView<'a>> {
        let (mut view, format) = (SchemaView::of(version), self.query.get("format"));
        if let ("AVRO", Some("resolved")) | ("PROTOBUF", Some("serialized")) =
            (&*version.schema.schema_type, format)
        {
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
