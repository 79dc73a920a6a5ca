//! The form that deletes a group with its offsets.

use std::hash::Hash;

use maud::{Markup, html};
use serde::Serialize;

use crate::{
    form::{self, Form},
    html::{
        cell::{Cell, Unit},
        inputs::hidden,
        table::{self, Column},
    },
    page::{PageError, PageResult},
    urls,
    visit::{Fields, Visit},
};

/// Unlike a topic's name, a group id may have characters that the user can't type to confirm.
const CONFIRM: &str = "confirm";
const TOPICS: &[Column<TopicOffsets>] = &[
    ("topic", "Topic", |it| Cell::Topic(&it.topic)),
    ("partitions", "Partitions with an offset", |it| Unit::Count.of(it.partitions)),
];

#[derive(Serialize)]
struct DeleteGroup {
    group: String,
    topics: Vec<TopicOffsets>,
    members: usize,
    /// Whether a reset has just removed the members.
    awaits_members: bool,
}

#[derive(Serialize, Hash)]
struct TopicOffsets {
    topic: String,
    partitions: usize,
}

pub(crate) async fn page(visit: &Visit, group: &str) -> PageResult {
    let load = async || {
        let outline = visit.session().await?.group_outline(group).await?;
        let topics = outline.topics.into_iter().filter(|(_, partitions)| *partitions > 0);
        Ok(DeleteGroup {
            group: group.to_owned(),
            topics: topics.map(|(topic, partitions)| TopicOffsets { topic, partitions }).collect(),
            members: outline.members,
            awaits_members: outline.awaits_members,
        })
    };
    form::serve(visit, group, load).await
}

impl Form for DeleteGroup {
    type Preview = ();

    const HAS_PREVIEW: bool = false;
    const TITLE: &str = "Delete the group";
    const BUTTON: &str = "Delete the group";
    const IS_DANGEROUS: bool = true;
    const INPUTS: &[&str] = &[CONFIRM];

    async fn preview(&self, _: &Visit, fields: &Fields) -> Result<(), PageError> {
        if !fields.is_on(CONFIRM) {
            return Err(PageError::invalid(CONFIRM, "send confirm=1 to delete this group"));
        }
        Ok(())
    }

    async fn apply(&self, visit: &Visit, _: &Fields, (): &()) -> Result<String, PageError> {
        visit.session().await?.delete_group(&self.group).await?;
        Ok(urls::page("groups?done=delete-group"))
    }

    fn facts(&self) -> impl Hash {
        &self.topics
    }

    fn heading(&self, _: &Visit) -> Markup {
        html! { h1 { (Cell::Group(&self.group)) } }
    }

    fn inputs(&self, visit: &Visit, _: &Fields) -> Markup {
        html! {
            // After a submission, its error says the same.
            @if visit.form.is_none() && self.members > 0 {
                p.box.warning { "The group has members. Stop them first." }
            } @else if visit.form.is_none() && self.awaits_members {
                p.box.warning {
                    "The group was just reset, and its members are rejoining. Stop them first."
                }
            }
            p {
                "This deletes the group with all its offsets. It can't be undone. A consumer that \
                 joins later starts where its " code { "auto.offset.reset" } " says."
            }
            @if !self.topics.is_empty() { (table::plain(TOPICS, &self.topics)) }
            (hidden([(CONFIRM, "1")].into_iter()))
        }
    }
}
