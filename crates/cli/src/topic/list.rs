//! `tidelog topic list`: the topics with their sizes, and on request their last writes and groups.

use std::cmp::Reverse;

use clap::ValueEnum;
use serde_json::Value;
use tidelog_admin::{
    command_error::Failure,
    group::by_topic::GroupsByTopic,
    log_dirs::{self, LogDirs},
    text::{NONE, abbreviated_list, bytes, count, printable, shell_word},
    topic::{ListedTopic, last_write::LastWrites, listed},
};

use super::{
    ListArgs,
    patterns::{PATTERN_TIP, TopicPatterns, reject_patterns},
};
use crate::{
    cluster_connection::connect,
    common_args::Output,
    output::{self, Align},
};

pub(super) const EXAMPLES: &str = "\
The last write is the newest timestamp of a topic's records, which their producers may have chosen.
A topic's groups have an offset in it, or a member that consumes it. Consumers without a group
don't show.

Examples:
  tidelog topic list --sort size
  tidelog topic list --sort last-write      the topics that seem unused come first";

/// The most groups that a row of the table names.
const GROUPS_SHOWN_MAX: usize = 5;

/// The order of the topics. Those whose value is unknown come last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum TopicOrder {
    /// By name
    #[default]
    Name,
    /// The largest on the disks first
    Size,
    /// The oldest first; implies --long
    LastWrite,
    /// Those with the fewest groups first; implies --long
    Groups,
}

/// What `--long` adds to the list.
struct TopicUsage {
    writes: LastWrites,
    groups: GroupsByTopic,
}

pub(super) async fn run(args: &ListArgs) -> Result<(), Failure> {
    let patterns = args.regex.then(|| TopicPatterns::parse(&args.topics)).transpose()?;
    let names = Some(&args.topics[..]).filter(|names| !args.regex && !names.is_empty());
    names.map(reject_patterns).transpose()?;
    let is_long = args.long || matches!(args.sort, TopicOrder::LastWrite | TopicOrder::Groups);
    let mut cluster = connect(&args.brokers).await?;
    // This is first, because it replaces the cached metadata.
    let groups = if is_long { Some(GroupsByTopic::query(&mut cluster).await) } else { None };
    match names {
        Some(names) => cluster.find_topics(names).await?,
        None => cluster.refresh(None).await?,
    }
    let log_dirs = log_dirs::describe(&mut cluster, names).await;
    let select = |topics: &mut Vec<ListedTopic<'_>>| {
        topics.dedup_by_key(|topic| topic.name);
        topics.retain(|topic| patterns.as_ref().is_none_or(|it| it.matches(topic.name)));
    };
    let includes_internal = args.internal || names.is_some();
    let mut usage = None;
    if let Some(mut groups) = groups {
        if log_dirs.is_refused {
            groups.gaps.push("this user sees only the groups that it may describe".to_owned());
        }
        let mut topics = listed(&cluster, includes_internal);
        select(&mut topics);
        let names = Vec::from_iter(topics.iter().map(|topic| topic.name.to_owned()));
        usage = Some(TopicUsage { writes: LastWrites::query(&mut cluster, &names).await, groups });
    }
    let mut topics = listed(&cluster, includes_internal);
    select(&mut topics);
    sort(&mut topics, args.sort, &log_dirs, usage.as_ref());
    if is_long || args.sort == TopicOrder::Size {
        note_gaps(&topics, &log_dirs, usage.as_ref());
    }
    if args.output == Output::Json {
        let rows = topics.iter().map(|topic| to_json(topic, &log_dirs, usage.as_ref()));
        return output::json(&rows.collect());
    }
    if topics.is_empty() {
        let none = "no topic yet that this user may see; `tidelog topic create NAME` creates one";
        let no_match = format!("no topic matches; {PATTERN_TIP}");
        output::note(if args.regex { &no_match } else { none });
        return Ok(());
    }
    print_table(&topics, &log_dirs, usage.as_ref())
}

/// Sorts topics that are in the order of their names. Equal ones keep that order.
fn sort(
    topics: &mut [ListedTopic<'_>],
    order: TopicOrder,
    log_dirs: &LogDirs,
    usage: Option<&TopicUsage>,
) {
    match (order, usage) {
        (TopicOrder::Size, _) => topics.sort_by_cached_key(|topic| Reverse(topic.bytes(log_dirs))),
        (TopicOrder::LastWrite, Some(usage)) => topics.sort_by_cached_key(|topic| {
            let order = usage.writes.of(topic.name).order();
            (order.is_none(), order)
        }),
        (TopicOrder::Groups, Some(usage)) => {
            topics.sort_by_cached_key(|topic| usage.groups.of(topic.name).len());
        }
        (TopicOrder::Name, _) | (_, None) => {}
    }
}

/// Says what is left out, so that no topic is deleted for a missing value.
fn note_gaps(topics: &[ListedTopic<'_>], log_dirs: &LogDirs, usage: Option<&TopicUsage>) {
    let without_size = topics.iter().filter(|topic| topic.bytes(log_dirs).is_none());
    let without_size = Vec::from_iter(without_size.map(|topic| topic.name));
    if log_dirs.is_refused {
        output::note("the sizes are left out: this user lacks Describe on the cluster");
    } else if !without_size.is_empty() {
        output::note(&format!(
            "the size of {} is left out, because no replica of a partition responds: {}",
            count(without_size.len() as u64, "topic"),
            abbreviated_list(&without_size)
        ));
    }
    let Some(TopicUsage { writes, groups }) = usage else { return };
    for gap in &writes.gaps {
        output::note(gap);
    }
    for gap in &groups.gaps {
        output::note(&format!("some groups may be missing: {}", printable(gap)));
    }
}

fn to_json(topic: &ListedTopic<'_>, log_dirs: &LogDirs, usage: Option<&TopicUsage>) -> Value {
    let mut row = topic.to_json(log_dirs);
    if let Some(TopicUsage { writes, groups }) = usage {
        writes.of(topic.name).add_to_json(&mut row);
        row["groups"] = groups.of(topic.name).into();
        row["groups_complete"] = groups.gaps.is_empty().into();
    }
    row
}

fn print_table(
    topics: &[ListedTopic<'_>],
    log_dirs: &LogDirs,
    usage: Option<&TopicUsage>,
) -> Result<(), Failure> {
    let remote_bytes = |it: &ListedTopic<'_>| log_dirs.remote_bytes(it.name, it.partitions);
    let is_tiered = topics.iter().any(|topic| remote_bytes(topic).is_some());
    let mut columns = vec![("topic", Align::Left)];
    let sizes: &[&str] = if is_tiered { &["local size", "remote size"] } else { &["size"] };
    columns.extend(["partitions", "replicas"].iter().chain(sizes).map(|it| (*it, Align::Right)));
    if usage.is_some() {
        columns.extend([("last write", Align::Left), ("groups", Align::Left)]);
    }
    let size = |size: Option<u64>| size.map_or(NONE.to_owned(), bytes);
    let row = |topic: &ListedTopic<'_>| {
        let mut cells = vec![
            topic.name.to_owned(),
            topic.partitions.len().to_string(),
            topic.replicas().to_string(),
            size(topic.bytes(log_dirs)),
        ];
        if is_tiered {
            cells.push(size(remote_bytes(topic)));
        }
        if let Some(TopicUsage { writes, groups }) = usage {
            cells.push(writes.of(topic.name).show());
            cells.push(groups_cell(groups.of(topic.name), groups.gaps.is_empty()));
        }
        cells
    };
    output::table(&columns, topics.iter().map(row))
}

/// Quotes each name that could be taken for several, or for no group.
fn groups_cell(groups: &[String], is_complete: bool) -> String {
    if groups.is_empty() {
        return if is_complete { NONE } else { "?" }.to_owned();
    }
    let quoted = |name: &String| if name == NONE { format!("'{name}'") } else { shell_word(name) };
    let cell = Vec::from_iter(groups.iter().take(GROUPS_SHOWN_MAX).map(quoted)).join(", ");
    match groups.len().saturating_sub(GROUPS_SHOWN_MAX) {
        0 => cell,
        more => format!("{cell} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_can_pass_for_several_groups_or_for_none() {
        for (groups, is_complete, expected) in [
            (&[][..], true, "-"),
            (&[], false, "?"),
            (&["-"], true, "'-'"),
            (&["", "?", "a, b"], true, "'', '?', 'a, b'"),
            (&["\x1b[2J\n"], true, r"$'\033\1332J\012'"),
            (&["a", "b", "c", "d", "e", "f", "g"], true, "a, b, c, d, e and 2 more"),
        ] {
            let groups = Vec::from_iter(groups.iter().map(ToString::to_string));
            assert_eq!(groups_cell(&groups, is_complete), expected);
        }
    }
}
