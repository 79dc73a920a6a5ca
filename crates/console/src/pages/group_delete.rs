//! The form that deletes a group with its offsets.

use std::collections::BTreeMap;

use maud::{Markup, html};
use serde_json::{Value, json};

use crate::{
    html::{
        forms::{self, CONFIRM, Form, Submitted},
        items, string,
        table::{self, Cell, Column},
    },
    page::{PageError, PageResult},
    urls,
    visit::{Fields, Visit},
};

const TOPICS: [Column; 2] =
    [("topic", "Topic", Cell::Topic), ("partitions", "Partitions with an offset", Cell::Count)];

pub(crate) async fn page(visit: &Visit, group: &str) -> PageResult {
    let mut session = visit.session().await?;
    let described = session.group(group).await?;
    let mut offsets: BTreeMap<&str, u64> = BTreeMap::new();
    for partition in items(&described["partitions"]).iter().filter(|it| !it["committed"].is_null())
    {
        *offsets.entry(string(&partition["topic"])).or_default() += 1;
    }
    let topics =
        offsets.iter().map(|(topic, count)| json!({ "topic": topic, "partitions": count }));
    let members = items(&described["members"]).len();
    let data = json!({ "group": group, "topics": Value::from_iter(topics), "members": members });
    // Unlike a topic's name, a group id may have characters that the user can't type to confirm.
    let submit = async |form: &Fields| {
        if !form.is_on(CONFIRM) {
            return Err(PageError::invalid(CONFIRM, "send confirm=1 to delete this group"));
        }
        session.delete_group(group).await?;
        Ok(Submitted::Done(urls::page("groups?done=delete-group")))
    };
    forms::serve(visit, group, data, Form { fields: &[CONFIRM], view }, submit).await
}

fn view(visit: &Visit, data: &Value) -> Markup {
    let content = html! {
        @if data["members"] != 0 && data["error"].is_null() {
            p.box.warning { "The group has members. Stop them first." }
        }
        p {
            "This deletes the group with all its offsets. It can't be undone. A consumer that \
             joins later starts where its " code { "auto.offset.reset" } " says."
        }
        @if !items(&data["topics"]).is_empty() { (table::plain(&TOPICS, &data["topics"])) }
        button.danger name=(CONFIRM) value="1" { "Delete the group" }
    };
    html! {
        h1 { (Cell::Group.show(&data["group"])) }
        (forms::form(visit, "Delete the group", data, content))
    }
}
