//! `tidelog topic list`: the topics with their sizes, and on request their last writes and groups.

use std::cmp::Reverse;

use clap::ValueEnum;
use serde::Serialize;
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::Failure,
    figure::Figure,
    group::by_topic::GroupsByTopic,
    log_dirs,
    text::{NONE, abbreviated_list, bytes, count, printable, shell_word},
    topic::{
        TopicRow,
        last_write::{LastWrite, LastWrites},
        listed,
        retention::{self, Retention},
    },
};
use tidelog_client::Cluster;

use super::{
    ListArgs,
    patterns::{PATTERN_TIP, TopicPatterns, reject_patterns},
};
use crate::{
    cluster_connection::connect,
    common_args::Output,
    connection_flags::for_this_cluster,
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

#[derive(Serialize)]
struct ListedTopic {
    #[serde(flatten)]
    row: TopicRow,
    #[serde(flatten)]
    usage: Option<Usage>,
}

/// What `--long` adds to a topic.
#[derive(Serialize)]
struct Usage {
    #[serde(flatten)]
    last_write: LastWrite,
    groups: Vec<String>,
    groups_complete: bool,
    /// `None` if the user may not describe the settings.
    retention: Option<Retention>,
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
    let mut selected = listed(&cluster, args.internal || names.is_some());
    selected.retain(|topic| patterns.as_ref().is_none_or(|it| it.matches(topic.name)));
    let rows = selected.into_iter().map(|topic| topic.row(&log_dirs));
    let mut topics = Vec::from_iter(rows.map(|row| ListedTopic { row, usage: None }));
    if is_long || args.sort == TopicOrder::Size {
        note_missing_sizes(&topics, log_dirs.is_refused);
    }
    if let Some(groups) = groups {
        add_usage(&mut cluster, &mut topics, groups, !log_dirs.is_refused).await?;
    }
    sort(&mut topics, args.sort);
    if args.output == Output::Json {
        return output::json(&topics);
    }
    if topics.is_empty() {
        output::note(&for_this_cluster(match args.regex {
            true => advice!["no topic matches; ", PATTERN_TIP],
            false => advice![
                "no topic yet that this user may see; ",
                suggest("topic create NAME"),
                " creates one"
            ],
        }));
        return Ok(());
    }
    print_table(&topics, is_long)
}

/// Says what is left out, so that no topic is deleted for a missing value.
fn note_missing_sizes(topics: &[ListedTopic], is_refused: bool) {
    let incomplete = topics.iter().filter(|it| !matches!(it.row.size.bytes, Figure::Exact(_)));
    let incomplete = Vec::from_iter(incomplete.map(|topic| &topic.row.topic));
    if is_refused {
        output::note("the sizes are left out: this user lacks Describe on the cluster");
    } else if !incomplete.is_empty() {
        output::note(&format!(
            "the size of {} is incomplete, because no replica of a partition responds: {}",
            count(incomplete.len() as u64, "topic"),
            abbreviated_list(&incomplete)
        ));
    }
}

/// Adds what `--long` shows, and says what is left out.
async fn add_usage(
    cluster: &mut Cluster,
    topics: &mut [ListedTopic],
    mut groups: GroupsByTopic,
    may_describe_cluster: bool,
) -> Result<(), Failure> {
    let names = Vec::from_iter(topics.iter().map(|topic| topic.row.topic.clone()));
    let mut retentions = retention::query(cluster, &names, may_describe_cluster).await?;
    let writes = LastWrites::query(cluster, &names).await;
    if !may_describe_cluster {
        groups.gaps.push("this user sees only the groups that it may describe".to_owned());
    }
    for (topic, name) in topics.iter_mut().zip(&names) {
        topic.usage = Some(Usage {
            last_write: writes.of(name),
            groups: groups.of(name).to_vec(),
            groups_complete: groups.gaps.is_empty(),
            retention: retentions.remove(name),
        });
    }
    for gap in &writes.gaps {
        output::note(gap);
    }
    for gap in &groups.gaps {
        output::note(&format!("some groups may be missing: {}", printable(gap)));
    }
    Ok(())
}

/// Sorts topics that are in the order of their names. Equal ones keep that order.
fn sort(topics: &mut [ListedTopic], order: TopicOrder) {
    match order {
        TopicOrder::Name => {}
        TopicOrder::Size => topics.sort_by_key(|it| Reverse(it.row.size.bytes.exact())),
        TopicOrder::LastWrite => topics.sort_by_key(|topic| {
            let order = topic.usage.as_ref().and_then(|usage| usage.last_write.order());
            (order.is_none(), order)
        }),
        TopicOrder::Groups => {
            topics.sort_by_key(|topic| topic.usage.as_ref().map(|usage| usage.groups.len()));
        }
    }
}

fn print_table(topics: &[ListedTopic], is_long: bool) -> Result<(), Failure> {
    let is_tiered = topics.iter().any(|topic| topic.row.size.is_tiered());
    let mut columns = vec![("topic", Align::Left)];
    let sizes: &[&str] = if is_tiered { &["local size", "remote size"] } else { &["size"] };
    columns.extend(["partitions", "replicas"].iter().chain(sizes).map(|it| (*it, Align::Right)));
    if is_long {
        columns.extend(["retention", "last write", "groups"].map(|it| (it, Align::Left)));
    }
    let cells = |ListedTopic { row, usage }: &ListedTopic| {
        let mut cells = vec![
            row.topic.clone(),
            row.partitions.to_string(),
            row.replicas.to_string(),
            row.size.bytes.cell(bytes),
        ];
        if is_tiered {
            cells.push(row.size.remote_bytes.cell(bytes));
        }
        if let Some(Usage { last_write, groups, groups_complete, retention }) = usage {
            cells.push(retention.as_ref().map_or(NONE, |it| it.words.as_str()).to_owned());
            cells.push(last_write.show());
            cells.push(groups_cell(groups, *groups_complete));
        }
        cells
    };
    output::table(&columns, topics.iter().map(cells))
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
