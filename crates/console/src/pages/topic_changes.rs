//! The forms that create, alter and delete a topic.

use std::hash::Hash;

use maud::{Markup, html};
use serde::Serialize;
use tidelog_admin::{
    advice,
    advice::suggest,
    config::{
        preview::Row,
        requests::SettingRow,
        settings::{Change, Origin, check_one_value_each},
        units::parse_setting,
    },
    rights::{AclOperation, Rights},
    text::count,
    topic::{alter::Plan, counts::parse_count, create_delete::Deletion, describe::TopicSummary},
};
use tidelog_client::request_builders::NewTopic;

use super::topics::{header, setting_value};
use crate::{
    form::{self, Form},
    html::{
        cell::Cell,
        inputs::{checkbox, input, pairs, text_area},
        layout,
        table::{self, Column},
        text,
    },
    page::{PageError, PageResult},
    urls,
    visit::{Fields, Visit},
};

const SETTINGS_LABEL: &str = "Settings, one KEY=VALUE on each line";
const SETTINGS_HINT: &str = "such as retention.ms=7 days or retention.bytes=10 GiB";
/// The check box that allows a change which endangers the schema registry's topic.
const FORCE: &str = "force";
const FORCE_LABEL: &str = "I accept that records may lose their schemas";
/// The settings that the Alter form shows even if the topic doesn't set them.
const USUAL_SETTINGS: [&str; 5] = [
    "cleanup.policy",
    "max.message.bytes",
    "min.insync.replicas",
    "retention.bytes",
    "retention.ms",
];
const CURRENT: &[Column<SettingRow>] = &[
    ("key", "Setting", |it| Cell::Name(&it.key)),
    ("value", "Current value", setting_value),
    ("origin", "Set by", |it| Cell::Name(it.origin.name())),
];
const CHANGES: &[Column<Row>] = &[
    ("key", "Setting", |it| Cell::Name(&it.key)),
    ("old", "Old", |it| Cell::Name(&it.old_readable)),
    ("new", "New", |it| Cell::Name(&it.new_readable)),
];

#[derive(Serialize)]
struct CreateForm {}

#[derive(Serialize)]
struct AlterForm {
    topic: String,
    /// The topic's own settings and the usual ones, or `None` if the user may not describe them.
    settings: Option<Vec<SettingRow>>,
    #[serde(skip)]
    summary: TopicSummary,
}

#[derive(Serialize)]
struct DeleteForm {
    #[serde(flatten)]
    deletion: Deletion,
    #[serde(skip)]
    summary: TopicSummary,
}

pub(crate) async fn create(visit: &Visit) -> PageResult {
    form::serve(visit, CreateForm::TITLE, async || Ok(CreateForm {})).await
}

pub(crate) async fn alter(visit: &Visit, topic: &str) -> PageResult {
    form::serve(visit, topic, async || AlterForm::load(visit, topic).await).await
}

pub(crate) async fn delete(visit: &Visit, topic: &str) -> PageResult {
    form::serve(visit, topic, async || DeleteForm::load(visit, topic).await).await
}

impl Form for CreateForm {
    type Preview = ();

    const HAS_PREVIEW: bool = false;
    const TITLE: &str = "Create a topic";
    const BUTTON: &str = "Create the topic";
    const INPUTS: &[&str] = &["name", "partitions", "replicas", "settings"];

    async fn preview(&self, _: &Visit, _: &Fields) -> Result<(), PageError> {
        Ok(())
    }

    async fn apply(&self, visit: &Visit, fields: &Fields, (): &()) -> Result<String, PageError> {
        let settings = pairs(fields, "settings", parse_setting)?;
        check_one_value_each(&settings)?;
        let configs = Vec::from_iter(settings.iter().map(|(key, value)| (&**key, value.trim())));
        let partitions = fields.read("partitions", parse_count)?;
        let replicas = fields.read("replicas", parse_count)?;
        let mut session = visit.session().await?;
        let new = NewTopic {
            name: fields.get("name").trim(),
            partitions: partitions.unwrap_or(-1),
            replication_factor: session.replication_factor(replicas).await?.unwrap_or(-1),
            configs: &configs,
        };
        session.create_topic(&new).await?;
        let rights = session.topic_rights(new.name).await.unwrap_or(Rights::UNKNOWN);
        Ok(match rights.allows(AclOperation::Describe) {
            true => urls::topic(new.name) + "?done=create",
            false => urls::page("topics?done=create"),
        })
    }

    fn heading(&self, _: &Visit) -> Markup {
        html! { h1 { "Topics" } }
    }

    fn inputs(&self, _: &Visit, fields: &Fields) -> Markup {
        html! {
            (input(fields, "name", "Name", "letters, digits, . _ -"))
            (input(fields, "partitions", "Partitions", "the cluster's default"))
            (input(fields, "replicas", "Replicas", "the cluster's default"))
            (text_area(fields, "settings", SETTINGS_LABEL, SETTINGS_HINT))
        }
    }
}

impl AlterForm {
    async fn load(visit: &Visit, topic: &str) -> Result<AlterForm, PageError> {
        let mut session = visit.session().await?;
        let summary = session.topic_summary(topic).await?;
        let mut settings = match session.topic_settings(topic).await {
            // Adding partitions needs no right to the settings.
            Err(failure) if failure.is_refusal() => None,
            described => Some(described?),
        };
        if let Some(settings) = &mut settings {
            settings.retain(|it| it.origin == Origin::Topic || USUAL_SETTINGS.contains(&&*it.key));
        }
        Ok(AlterForm { topic: topic.to_owned(), settings, summary })
    }
}

impl Form for AlterForm {
    type Preview = Plan;

    const HAS_PREVIEW: bool = true;
    const TITLE: &str = "Alter the topic";
    const BUTTON: &str = "Apply the changes";
    const INPUTS: &[&str] = &["settings", "unset", "partitions"];
    const PREVIEW_FIELDS: &[&str] = &[FORCE];

    async fn preview(&self, visit: &Visit, fields: &Fields) -> Result<Plan, PageError> {
        let set = pairs(fields, "settings", parse_setting)?;
        let mut changes = Vec::from_iter(set.iter().map(|(key, it)| Change::set(key, it.trim())));
        let unset = fields.get("unset").split([' ', ',']).filter(|key| !key.is_empty());
        changes.extend(unset.map(Change::unset));
        let partitions = fields.read("partitions", parse_count)?;
        Ok(visit.session().await?.plan_alteration(&self.topic, &changes, partitions).await?)
    }

    async fn apply(
        &self,
        visit: &Visit,
        fields: &Fields,
        plan: &Plan,
    ) -> Result<String, PageError> {
        require_force(fields, plan.schemas_risk.as_deref())?;
        visit.session().await?.alter_topic(plan).await?;
        let page = if plan.has_settings() { "/settings?done=alter" } else { "?done=alter" };
        Ok(urls::topic(&self.topic) + page)
    }

    fn facts(&self) -> impl Hash {
        let settings = self.settings.iter().flatten().map(|it| (&it.key, &it.value));
        (self.summary.id, self.summary.partitions, Vec::from_iter(settings))
    }

    fn promise(plan: &Plan) -> impl Hash {
        plan.promise()
    }

    fn can_apply(_: &Visit, plan: &Plan) -> bool {
        plan.topics > 0
    }

    fn heading(&self, visit: &Visit) -> Markup {
        header(visit, &self.topic, self.summary.rights)
    }

    fn inputs(&self, visit: &Visit, fields: &Fields) -> Markup {
        let TopicSummary { partitions, replicas, .. } = self.summary;
        let change_replicas = advice![
            format!("the topic has {}. ", count(replicas as u64, "replica")),
            suggest("topic alter").operand(&self.topic).words("--replicas N"),
            " changes that"
        ];
        html! {
            @if let Some(settings) = &self.settings { (table::plain(CURRENT, settings)) }
            (text_area(fields, "settings", SETTINGS_LABEL, SETTINGS_HINT))
            (input(fields, "unset", "Settings to reset to their defaults", "none"))
            (input(fields, "partitions", "New number of partitions", &format!("{partitions} now")))
            p.soft { (text::advice(visit, &change_replicas)) }
        }
    }

    fn show_preview(&self, visit: &Visit, plan: &Plan) -> Markup {
        let rows = Vec::from_iter(plan.preview.rows.keys().cloned());
        html! {
            @if rows.is_empty() {
                p.box.warning role="status" { "Nothing would change. Enter a new value." }
            } @else {
                (table::plain(CHANGES, &rows))
                (layout::warnings(visit, plan.preview.warnings().map(|(warning, _)| warning)))
                @if plan.schemas_risk.is_some() {
                    (checkbox(&Fields::default(), FORCE, FORCE_LABEL))
                }
            }
        }
    }
}

impl DeleteForm {
    async fn load(visit: &Visit, topic: &str) -> Result<DeleteForm, PageError> {
        let mut session = visit.session().await?;
        let summary = session.topic_summary(topic).await?;
        let mut deletion = session.preview_deletion(topic).await?;
        deletion.warning = deletion.warning.map(|it| it.with_flags(&visit.connection_flags()));
        Ok(DeleteForm { deletion, summary })
    }
}

impl Form for DeleteForm {
    type Preview = ();

    const HAS_PREVIEW: bool = false;
    const TITLE: &str = "Delete the topic";
    const BUTTON: &str = "Delete the topic";
    const IS_DANGEROUS: bool = true;
    const INPUTS: &[&str] = &["name", FORCE];

    async fn preview(&self, _: &Visit, fields: &Fields) -> Result<(), PageError> {
        let Deletion { topic, schemas_risk, .. } = &self.deletion;
        if fields.get("name").trim() != topic {
            return Err(PageError::invalid("name", format!("type {topic} to delete this topic")));
        }
        require_force(fields, schemas_risk.as_deref())
    }

    async fn apply(&self, visit: &Visit, _: &Fields, (): &()) -> Result<String, PageError> {
        visit.session().await?.delete_topic(&self.deletion.topic).await?;
        Ok(urls::page("topics?done=delete"))
    }

    /// A topic that is being written must remain deletable, so only its first record counts.
    fn facts(&self) -> impl Hash {
        (self.summary.id, self.summary.partitions, self.deletion.records.known > 0)
    }

    fn heading(&self, visit: &Visit) -> Markup {
        header(visit, &self.deletion.topic, self.summary.rights)
    }

    fn inputs(&self, visit: &Visit, fields: &Fields) -> Markup {
        let Deletion { records, warning, schemas_risk, .. } = &self.deletion;
        html! {
            p {
                "This deletes the topic with " (records.words())
                @if records.known > 0 { ", and any that are written until you confirm" }
                ". It can't be undone."
            }
            (layout::warnings(visit, warning))
            (input(fields, "name", "Type the topic's name to confirm", ""))
            @if schemas_risk.is_some() { (checkbox(fields, FORCE, FORCE_LABEL)) }
        }
    }
}

fn require_force(fields: &Fields, risk: Option<&str>) -> Result<(), PageError> {
    match risk.filter(|_| !fields.is_on(FORCE)) {
        Some(risk) => {
            Err(PageError::invalid(FORCE, format!("{risk}. Tick the box to accept that")))
        }
        None => Ok(()),
    }
}
