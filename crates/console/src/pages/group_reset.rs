//! The form that resets a group's offsets, after a preview.

use std::hash::Hash;

use chrono::Local;
use maud::{Markup, html};
use serde::Serialize;
use tidelog_admin::{
    group::reset::{OffsetChange, ResetPlan, ResetSpec, Target},
    offset_argument,
    offset_lookup::Offsets,
};

use crate::{
    form::{self, Form},
    html::{
        cell::Cell,
        inputs::{checkbox, hidden, input},
        table::{self, Column},
        text::literal_sentence,
    },
    page::{PageError, PageResult},
    urls,
    visit::{Fields, Visit},
};

const RUNNING_LABEL: &str = "While it runs: the members rejoin at the new offsets";
const CHANGES: &[Column<OffsetChange>] = &[
    ("topic", "Topic", |it| Cell::Name(&it.topic)),
    ("partition", "Partition", |it| Cell::id(it.partition)),
    ("from", "From", |it| Cell::Id(it.from)),
    ("to", "To", |it| Cell::id(it.to)),
    ("change", "Effect", |it| Cell::Name(&it.change)),
];

#[derive(Serialize)]
struct ResetGroup {
    group: String,
    topics: Vec<String>,
    members: usize,
    #[serde(skip)]
    is_share_group: bool,
}

#[derive(Serialize)]
struct ResetPreview {
    #[serde(flatten)]
    plan: ResetPlan,
    /// The committed and the new offsets, as the fields of the confirmation. The new ones apply
    /// even if `end` or `-1h` means others by then.
    from: String,
    offsets: String,
    /// Whether the reset is refused after a commit. The members of a running group keep committing,
    /// but a record is skipped only while they are stuck at it.
    #[serde(skip)]
    requires_unchanged: bool,
}

pub(crate) async fn page(visit: &Visit, group: &str) -> PageResult {
    let load = async || {
        let outline = visit.session().await?.group_outline(group).await?;
        Ok(ResetGroup {
            group: group.to_owned(),
            topics: outline.topics.into_keys().collect(),
            members: outline.members,
            is_share_group: outline.is_share_group,
        })
    };
    form::serve(visit, group, load).await
}

impl Form for ResetGroup {
    type Preview = ResetPreview;

    const HAS_PREVIEW: bool = true;
    const TITLE: &str = "Reset offsets";
    const BUTTON: &str = "Reset the offsets";
    const IS_DANGEROUS: bool = true;
    const INPUTS: &[&str] = &["topic", "to", "skip", "partition", "running"];
    const PREVIEW_FIELDS: &[&str] = &["from", "offsets"];

    async fn preview(&self, visit: &Visit, fields: &Fields) -> Result<ResetPreview, PageError> {
        let topic = named_topic(fields);
        let fixed = fields.read("offsets", |text| parse_offsets(text, topic))?;
        let spec = ResetSpec {
            group: &self.group,
            topics: &Vec::from_iter(topic.map(str::to_owned)),
            partitions: &Vec::from_iter(fields.partition()?),
            target: fixed.map_or_else(|| target(fields), |fixed| Ok(Target::Offsets(fixed)))?,
            may_create: false,
            may_remove_members: fields.is_on("running"),
        };
        let plan = visit.session().await?.plan_reset(&spec).await?;
        if let Target::Offsets(fixed) = &spec.target
            && let Some(why) = plan.beyond_end(fixed)
        {
            return Err(PageError::invalid("offsets", format!("{why}; preview again")));
        }
        Ok(ResetPreview {
            from: encode_offsets(&plan.partitions, topic, |change| change.from),
            offsets: encode_offsets(&plan.partitions, topic, |change| Some(change.to)),
            requires_unchanged: plan.members == 0 || skipped(fields)?.is_some(),
            plan,
        })
    }

    async fn apply(
        &self,
        visit: &Visit,
        fields: &Fields,
        preview: &ResetPreview,
    ) -> Result<String, PageError> {
        if fields.get("offsets").trim().is_empty() {
            return Err(PageError::invalid("offsets", "this field needs the value of a preview"));
        }
        // A script may send these offsets without the digest of its preview.
        let from = fields.read("from", |text| parse_offsets(text, named_topic(fields)))?;
        if let Some(from) = from.filter(|_| preview.requires_unchanged) {
            preview.plan.check_previewed(&from)?;
        }
        visit.session().await?.reset(&preview.plan, skipped(fields)?.is_some()).await?;
        Ok(urls::group(&self.group) + "?done=reset")
    }

    fn promise(preview: &ResetPreview) -> impl Hash {
        (&preview.offsets, preview.requires_unchanged.then_some(&preview.from))
    }

    fn heading(&self, _: &Visit) -> Markup {
        html! { h1 { (Cell::Group(&self.group)) } }
    }

    fn inputs(&self, visit: &Visit, fields: &Fields) -> Markup {
        let topic = match &self.topics[..] {
            [only] if visit.form.is_none() => only.as_str(),
            _ => fields.get("topic"),
        };
        html! {
            @if visit.form.is_none() && self.members > 0 {
                p.box.warning {
                    "The group has members. Stop them first"
                    @if self.is_share_group { ": a share group can't be reset while it runs." }
                    @else { ", or reset it while it runs." }
                }
            }
            label {
                "Topic"
                input name="topic" value=(topic) list="topics" spellcheck="false"
                    placeholder="all topics in which the group has offsets";
            }
            datalist #topics { @for topic in &self.topics { option value=(topic) {} } }
            (input(fields, "to", "To", "start, end, an offset, -1h, 2026-12-22T12:00"))
            p.soft { "A time without a zone is in UTC" (Local::now().format("%:z")) "." }
            @if !self.is_share_group {
                (input(fields, "skip", "Or skip the record at", "its offset, in one partition"))
            }
            (input(fields, "partition", "Partition", "all"))
            @if !self.is_share_group {
                (checkbox(fields, "running", RUNNING_LABEL))
            }
        }
    }

    fn show_preview(&self, _: &Visit, preview: &ResetPreview) -> Markup {
        let plan = &preview.plan;
        html! {
            @if let Some(time) = &plan.time {
                p { "Resetting to the first record at or after " strong { (time) } "." }
            }
            @for warning in &plan.warnings { p.box.warning { (literal_sentence(warning)) } }
            (table::plain(CHANGES, &plan.partitions))
            @if !preview.requires_unchanged {
                p.soft { "The members commit until you confirm, so the effect may differ." }
            }
            (hidden([("from", &*preview.from), ("offsets", &*preview.offsets)].into_iter()))
        }
    }
}

fn named_topic(fields: &Fields) -> Option<&str> {
    Some(fields.get("topic").trim()).filter(|topic| !topic.is_empty())
}

fn target(fields: &Fields) -> Result<Target, PageError> {
    match (fields.read("to", offset_argument::parse)?, skipped(fields)?) {
        (Some(to), None) => Ok(Target::Position(to)),
        (None, Some(offset)) if fields.is_on("running") => Ok(Target::Skip(offset)),
        (None, None) => Err(PageError::invalid("to", "this field needs a value")),
        _ => Err(PageError::invalid("skip", "leave To empty, and choose \"While it runs\"")),
    }
}

fn skipped(fields: &Fields) -> Result<Option<i64>, PageError> {
    fields.read("skip", |text| text.parse().map_err(|_| "expected an offset".to_owned()))
}

/// Writes `0.17_1.4` for the named topic, and otherwise `orders:0.17_1.4,refunds:0.9`.
fn encode_offsets(
    changes: &[OffsetChange],
    named: Option<&str>,
    offset: fn(&OffsetChange) -> Option<i64>,
) -> String {
    let topics = changes.chunk_by(|a, b| a.topic == b.topic).filter_map(|of_topic| {
        let known = of_topic.iter().filter_map(|change| Some((change.partition, offset(change)?)));
        let offsets = Some(urls::encode_offsets(known)).filter(|offsets| !offsets.is_empty())?;
        let topic = &of_topic[0].topic;
        Some(if named == Some(topic) { offsets } else { format!("{topic}:{offsets}") })
    });
    Vec::from_iter(topics).join(",")
}

fn parse_offsets(text: &str, named: Option<&str>) -> Result<Offsets, String> {
    let mut offsets = Offsets::new();
    for part in text.split(',') {
        let (topic, pairs) = (part.split_once(':').or(named.map(|topic| (topic, part))))
            .ok_or("expected TOPIC:PARTITION.OFFSET, or a value in the field topic")?;
        let pairs: Vec<(i32, i64)> = urls::parse_offsets(pairs)?;
        offsets
            .extend(pairs.into_iter().map(|(index, offset)| ((topic.to_owned(), index), offset)));
    }
    Ok(offsets)
}
