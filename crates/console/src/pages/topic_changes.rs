//! The forms that create, alter and delete a topic.

use maud::{Markup, html};
use serde_json::{Value, json};
use tidelog_admin::session::{Change, Mode, parse_setting};
use tidelog_client::request_builders::NewTopic;

use super::topics::header;
use crate::{
    html::{
        forms::{self, CONFIRM, Form, Submitted, input, text_area},
        items, layout, string,
        table::{self, Cell, Column},
        text::sentence,
    },
    page::{PageError, PageResult},
    urls,
    visit::{Fields, Visit},
};

const SETTINGS_LABEL: &str = "Settings, one KEY=VALUE on each line";
const SETTINGS_HINT: &str = "such as retention.ms=7d or retention.bytes=10GiB";
/// The check box that allows a change which endangers the schema registry's topic.
const FORCE: &str = "force";
const FORCE_LABEL: &str = "I accept that records may lose their schemas";
const CHANGES: [Column; 3] =
    [("key", "Setting", Cell::Name), ("old", "Old", Cell::Name), ("new", "New", Cell::Name)];

pub(crate) async fn create(visit: &Visit) -> PageResult {
    let submit = async |form: &Fields| {
        let settings = forms::pairs(form, "settings", parse_setting)?;
        let new = NewTopic {
            name: form.get("name").trim(),
            partitions: form.number("partitions", 1)?.unwrap_or(-1),
            replication_factor: form.number("replicas", 1)?.unwrap_or(-1),
            configs: &Vec::from_iter(settings.iter().map(|(key, value)| (&**key, value.trim()))),
        };
        visit.session().await?.create_topic(&new).await?;
        Ok(Submitted::Done(urls::topic(new.name) + "?done=create"))
    };
    let form = Form { fields: &["name", "partitions", "replicas", "settings"], view: create_view };
    forms::serve(visit, "Create a topic", json!({}), form, submit).await
}

fn create_view(visit: &Visit, data: &Value) -> Markup {
    let form = &forms::submitted(visit);
    let content = html! {
        (input(form, "name", "Name", "letters, digits, . _ -"))
        (input(form, "partitions", "Partitions", "the cluster's default"))
        (input(form, "replicas", "Replicas", "the cluster's default"))
        (text_area(form, "settings", SETTINGS_LABEL, SETTINGS_HINT))
        button.primary { "Create the topic" }
    };
    html! { h1 { "Topics" } (forms::form(visit, "Create a topic", data, content)) }
}

pub(crate) async fn alter(visit: &Visit, topic: &str) -> PageResult {
    let submit = async |form: &Fields| {
        let set = forms::pairs(form, "settings", parse_setting)?.into_iter();
        let mut changes = Vec::from_iter(set.map(|(key, value)| Change::set(&key, value.trim())));
        changes.extend(
            form.get("unset").split([' ', ',']).filter(|key| !key.is_empty()).map(Change::unset),
        );
        let partitions = form.number("partitions", 1)?;
        let mut session = visit.session().await?;
        let preview = session.alter_topic(topic, &changes, partitions, Mode::ValidateOnly).await?;
        if !form.is_on(CONFIRM) {
            return Ok(Submitted::Preview(preview));
        }
        require_force(form, &preview["schemas_risk"])?;
        session.alter_topic(topic, &changes, partitions, Mode::Apply).await?;
        let page = if changes.is_empty() { "?done=alter" } else { "/settings?done=alter" };
        Ok(Submitted::Done(urls::topic(topic) + page))
    };
    let form =
        Form { fields: &["settings", "unset", "partitions", FORCE, CONFIRM], view: alter_view };
    forms::serve(visit, topic, json!({ "topic": topic }), form, submit).await
}

fn alter_view(visit: &Visit, data: &Value) -> Markup {
    let (form, preview) = (&forms::submitted(visit), &data["preview"]);
    let changes = html! {
        (table::plain(&CHANGES, &preview["changes"]))
        (layout::warnings(&preview["warnings"]))
        (force_box(&preview["schemas_risk"]))
    };
    let content = html! {
        (text_area(form, "settings", SETTINGS_LABEL, SETTINGS_HINT))
        (input(form, "unset", "Settings to reset to their defaults", "none"))
        (input(form, "partitions", "New number of partitions", "unchanged"))
        p.soft { code { "tidelog topic alter --replicas" } " changes the number of replicas." }
        button.primary[preview.is_null()] { "Preview" }
    };
    html! {
        (header(visit, data))
        @if !items(&preview["changes"]).is_empty() {
            (forms::confirmation(visit, "Apply the changes", changes))
        } @else if !preview.is_null() {
            p.box.warning role="status" { "Nothing would change. Enter a new value." }
        }
        (forms::form(visit, "Alter the topic", data, content))
    }
}

pub(crate) async fn delete(visit: &Visit, topic: &str) -> PageResult {
    let mut session = visit.session().await?;
    let data = session.preview_deletion(topic).await?;
    let risk = data["schemas_risk"].clone();
    let submit = async |form: &Fields| {
        if form.get("name").trim() != topic {
            return Err(PageError::invalid("name", format!("type {topic} to delete this topic")));
        }
        require_force(form, &risk)?;
        session.delete_topic(topic).await?;
        Ok(Submitted::Done(urls::page("topics?done=delete")))
    };
    let form = Form { fields: &["name", FORCE], view: delete_view };
    forms::serve(visit, topic, data, form, submit).await
}

fn delete_view(visit: &Visit, data: &Value) -> Markup {
    let content = html! {
        p { "This deletes the topic with " (string(&data["records"])) ". It can't be undone." }
        @if !data["warning"].is_null() { p.box.warning { (sentence(&data["warning"])) } }
        (input(&forms::submitted(visit), "name", "Type the topic's name to confirm", ""))
        (force_box(&data["schemas_risk"]))
        button.danger { "Delete the topic" }
    };
    html! { (header(visit, data)) (forms::form(visit, "Delete the topic", data, content)) }
}

fn force_box(risk: &Value) -> Markup {
    html! { @if !risk.is_null() { (forms::checkbox(&Fields::default(), FORCE, FORCE_LABEL)) } }
}

fn require_force(form: &Fields, risk: &Value) -> Result<(), PageError> {
    match risk.as_str().filter(|_| !form.is_on(FORCE)) {
        Some(risk) => {
            Err(PageError::invalid(FORCE, format!("{risk}. Tick the box to accept that")))
        }
        None => Ok(()),
    }
}
