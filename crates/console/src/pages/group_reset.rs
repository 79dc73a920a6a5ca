//! The form that resets a group's offsets in one topic, after a preview.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};
use serde_json::{Value, json};
use tidelog_admin::session::{Isolation, OffsetChange, Position, Session, Target, parse_position};

use crate::{
    html::{
        forms::{self, CONFIRM, Form, Submitted, checkbox, input},
        items, layout, string,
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
        let topic = form.read("topic", |name| Ok(name.to_owned()))?.ok_or(missing("topic"))?;
        if !form.is_on(CONFIRM) {
            return Ok(Submitted::Preview(preview(&mut session, group, &topic, form).await?));
        }
        let changes = previewed_changes(&mut session, &topic, form).await?;
        match form.is_on("running") {
            true => session.reset_running(group, &changes, skipped(form)?.is_some()).await?,
            false => session.reset(group, &changes).await?,
        }
        Ok(Submitted::Done(urls::group(group) + "?done=reset"))
    };
    let fields = &["topic", "to", "skip", "partition", "running", "from", "offsets", CONFIRM];
    forms::serve(visit, group, data, Form { fields, view }, submit).await
}

async fn preview(
    session: &mut Session,
    group: &str,
    topic: &str,
    form: &Fields,
) -> Result<Value, PageError> {
    let is_running = form.is_on("running");
    let target = match (form.read("to", parse_position)?, skipped(form)?) {
        (Some(to), None) => Target::Position(to),
        (None, Some(offset)) if is_running => Target::Skip(offset),
        (None, None) => return Err(missing("to")),
        _ => {
            return Err(PageError::invalid("skip", "leave To empty, and choose \"While it runs\""));
        }
    };
    let partition = form.number("partition", 0)?;
    let mut preview = session.preview_reset(group, topic, partition, &target, is_running).await?;
    for (field, column) in [("from", "from"), ("offsets", "to")] {
        let known = items(&preview["partitions"]).iter().filter(|it| !it[column].is_null());
        let encoded = urls::encode_offsets(known.map(|it| (&it["partition"], &it[column])));
        preview[field] = encoded.into();
    }
    Ok(preview)
}

/// The previewed offsets apply, even if `end` or `-1h` means other ones by now.
async fn previewed_changes(
    session: &mut Session,
    topic: &str,
    form: &Fields,
) -> Result<Vec<OffsetChange>, PageError> {
    let from: BTreeMap<i32, i64> = form.read("from", urls::parse_offsets)?.unwrap_or_default();
    let offsets: BTreeMap<i32, i64> =
        form.read("offsets", urls::parse_offsets)?.ok_or(missing("offsets"))?;
    let partition = form.number("partition", 0)?;
    let ends = session.locate(topic, partition, Position::End, Isolation::ReadUncommitted).await?;
    if offsets.iter().any(|(index, offset)| ends.get(index).is_none_or(|(_, end)| offset > end)) {
        let why = "some of these partitions don't exist; preview again";
        return Err(PageError::invalid("offsets", why));
    }
    let change = |(index, to)| OffsetChange {
        partition: (topic.to_owned(), index),
        from: from.get(&index).copied(),
        to,
    };
    Ok(offsets.into_iter().map(change).collect())
}

fn skipped(form: &Fields) -> Result<Option<i64>, PageError> {
    form.read("skip", |text| text.parse().map_err(|_| "expected an offset".to_owned()))
}

fn missing(field: &str) -> PageError {
    PageError::invalid(field, "this field needs a value")
}

fn view(visit: &Visit, data: &Value) -> Markup {
    let (form, preview) = (&forms::submitted(visit), &data["preview"]);
    let topic = match (form.get("topic"), items(&data["topics"])) {
        ("", [only]) => string(only),
        (typed, _) => typed,
    };
    let changes = html! {
        (table::plain(&CHANGES, &preview["partitions"]))
        (layout::warnings(&preview["warnings"]))
        input type="hidden" name="from" value=(string(&preview["from"]));
        input type="hidden" name="offsets" value=(string(&preview["offsets"]));
    };
    let content = html! {
        @if data["members"] != 0 && data["error"].is_null() && preview.is_null() {
            p.box.warning { "The group has members. Stop them first, or reset it while it runs." }
        }
        label { "Topic" input name="topic" value=(topic) list="topics" spellcheck="false"; }
        datalist #topics {
            @for topic in items(&data["topics"]) { option value=(string(topic)) {} }
        }
        (input(form, "to", "To", "start, end, an offset, -1h, 2026-12-22T12:00"))
        (input(form, "skip", "Or skip the record at", "its offset, in one partition"))
        (input(form, "partition", "Partition", "all"))
        (checkbox(form, "running", "While it runs: the members rejoin at the new offsets"))
        button.primary[preview.is_null()] { "Preview" }
    };
    html! {
        h1 { (Cell::Group.show(&data["group"])) }
        @if !preview.is_null() { (forms::confirmation(visit, "Reset the offsets", changes)) }
        (forms::form(visit, "Reset offsets", data, content))
    }
}
