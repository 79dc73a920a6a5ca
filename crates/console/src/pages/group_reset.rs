//! The form that resets a group's offsets in one topic, after a preview.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};
use serde_json::{Value, json};
use tidelog_admin::session::{Isolation, Position, parse_position};

use crate::{
    html::{
        forms::{self, CONFIRM, Form, Submitted, input},
        items, string,
        table::{self, Cell, Column},
    },
    page::{PageError, PageResult},
    urls,
    visit::{Fields, Visit},
};

const CHANGES: [Column; 5] = [
    ("topic", "Topic", Cell::Name),
    ("partition", "Partition", Cell::Id),
    ("from", "From", Cell::Id),
    ("to", "To", Cell::Id),
    ("change", "Effect", Cell::Name),
];

pub(crate) async fn page(visit: &Visit, group: &str) -> PageResult {
    let mut session = visit.session().await?;
    let described = session.group(group).await?;
    let topics =
        BTreeSet::from_iter(items(&described["partitions"]).iter().map(|it| string(&it["topic"])));
    let members = items(&described["members"]).len();
    let data = json!({ "group": group, "topics": topics, "members": members });
    let submit = async |form: &Fields| {
        let missing = |field| PageError::invalid(field, "this field needs a value");
        let topic = form.read("topic", |name| Ok(name.to_owned()))?.ok_or(missing("topic"))?;
        // The previewed offsets apply, even if `end` or `-1h` means other ones by now.
        if form.is_on(CONFIRM) {
            let offsets: BTreeMap<i32, i64> =
                form.read("offsets", urls::parse_offsets)?.ok_or(missing("offsets"))?;
            let ends = session
                .locate(
                    &topic,
                    form.number("partition", 0)?,
                    Position::End,
                    Isolation::ReadUncommitted,
                )
                .await?;
            if offsets
                .iter()
                .any(|(index, offset)| ends.get(index).is_none_or(|(_, end)| offset > end))
            {
                return Err(PageError::invalid(
                    "offsets",
                    "some of these partitions don't exist; preview again",
                ));
            }
            session.reset(group, &topic, offsets).await?;
            return Ok(Submitted::Done(urls::group(group) + "?done=reset"));
        }
        let to = form.read("to", parse_position)?.ok_or(missing("to"))?;
        let changes =
            session.preview_reset(group, &topic, form.number("partition", 0)?, to).await?;
        let offsets =
            urls::encode_offsets(items(&changes).iter().map(|it| (&it["partition"], &it["to"])));
        Ok(Submitted::Preview(json!({ "partitions": changes, "offsets": offsets })))
    };
    let form = Form { fields: &["topic", "to", "partition", "offsets", CONFIRM], view };
    forms::serve(visit, group, data, form, submit).await
}

fn view(visit: &Visit, data: &Value) -> Markup {
    let (form, preview) = (&forms::submitted(visit), &data["preview"]);
    let topic = match (form.get("topic"), items(&data["topics"])) {
        ("", [only]) => string(only),
        (typed, _) => typed,
    };
    let changes = html! {
        (table::plain(&CHANGES, &preview["partitions"]))
        input type="hidden" name="offsets" value=(string(&preview["offsets"]));
    };
    let content = html! {
        @if data["members"] != 0 && data["error"].is_null() {
            p.box.warning { "The group has members. Stop them first." }
        }
        label { "Topic" input name="topic" value=(topic) list="topics" spellcheck="false"; }
        datalist #topics {
            @for topic in items(&data["topics"]) { option value=(string(topic)) {} }
        }
        (input(form, "to", "To", "start, end, an offset, -1h, 2026-12-22T12:00"))
        (input(form, "partition", "Partition", "all"))
        button.primary[preview.is_null()] { "Preview" }
    };
    html! {
        h1 { (Cell::Group.show(&data["group"])) }
        @if !preview.is_null() { (forms::confirmation(visit, "Reset the offsets", changes)) }
        (forms::form(visit, "Reset offsets", data, content))
    }
}
