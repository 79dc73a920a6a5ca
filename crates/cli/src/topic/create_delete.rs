//! `tidelog topic create` and `tidelog topic delete`.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_admin::{
    command_error::{Exit, Failure},
    config::settings::check_one_value_each,
    figure::Figure,
    text::{count, printable},
    topic::{
        counts::replication_factor,
        create_delete::{self, Created, RecordCount, deletion_warning, record_counts},
        describe::topic_ids,
        listed,
        schemas_topic::{SchemasTopic, require_force},
    },
};
use tidelog_client::{Cluster, request_builders::NewTopic};

use super::{
    CreateArgs, DeleteArgs,
    patterns::{PATTERN_TIP, TopicPatterns, reject_patterns},
};
use crate::{
    backup::{cancel, deletion::Coverage},
    cluster_connection::connect,
    connection_flags::for_this_cluster,
    output::{self, Align},
    prompt::confirm,
};

pub(super) async fn create(args: &CreateArgs) -> Result<(), Failure> {
    args.topics.iter().skip(1).try_for_each(|name| check_further_name(name))?;
    check_one_value_each(&args.config)?;
    let mut cluster = connect(&args.brokers).await?;
    let configs: Vec<(&str, &str)> =
        args.config.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
    let factor = replication_factor(&mut cluster, args.replication_factor).await?;
    let names = distinct(&args.topics);
    let topics = Vec::from_iter(names.iter().map(|name| NewTopic {
        name,
        partitions: args.partitions.unwrap_or(-1),
        replication_factor: factor.unwrap_or(-1),
        configs: &configs,
    }));
    let print = |Created { name, is_new, partitions, replicas }: Created<'_>| {
        let what = if is_new { "created topic" } else { "found existing topic" };
        if partitions == 0 {
            return output::text(&format!("{what} {name}, which this user may not describe\n"));
        }
        let partitions = count(partitions as u64, "partition");
        let replicas = match factor {
            Some(_) => format!(" and {}", count(replicas as u64, "replica")),
            None => String::new(),
        };
        output::text(&format!("{what} {name} with {partitions}{replicas}\n"))
    };
    create_delete::create(&mut cluster, &topics, args.if_not_exists, print).await
}

/// Keeps the first of equal names. Brokers refuse a request that names a topic twice.
fn distinct(names: &[String]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    names.iter().filter(|name| seen.insert(*name)).cloned().collect()
}

/// Checks an operand after the first, which may be a value that lacks its flag. The broker would
/// reject it only after it has created the other topics.
fn check_further_name(name: &str) -> Result<(), Failure> {
    let is_legal = |letter: char| letter.is_ascii_alphanumeric() || "._-".contains(letter);
    if name.is_empty() || !name.chars().all(is_legal) {
        let problem = format!("{name:?} is not a topic name, so nothing is created");
        return Err(Failure::new(Exit::Usage, problem).tip(match name.contains('=') {
            true => "a setting goes after -c",
            false => "a name has only ASCII letters, digits, '.', '_' and '-'",
        }));
    }
    if name.parse::<u32>().is_ok() {
        output::note(&format!(
            "warning: {name} names another topic; a number of partitions goes after --partitions"
        ));
    }
    Ok(())
}

pub(super) async fn delete(args: &DeleteArgs) -> Result<(), Failure> {
    let patterns = match args.regex {
        true => Some(TopicPatterns::parse(&args.topics)?),
        false => reject_patterns(&args.topics).map(|()| None)?,
    };
    let mut cluster = connect(&args.brokers).await?;
    let schemas = SchemasTopic::find(&cluster).await?;
    // Patterns are matched once, so a topic that is created after the preview stays.
    let topics = match patterns {
        Some(patterns) => matching(&mut cluster, &patterns, &schemas).await?,
        None => match cluster.find_topics(&args.topics).await {
            Ok(()) => distinct(&args.topics),
            Err(error) => return cancel_restore(&cluster, args, error.into()).await,
        },
    };
    require_force(topics.iter().find_map(|name| schemas.risk(name)), args.force)?;
    let ids = match args.change.yes {
        true => BTreeMap::new(),
        false => topic_ids(&cluster, &topics).await?,
    };
    if args.regex || args.change.dry_run {
        print_preview(&mut cluster, &topics).await?;
    }
    for warning in topics.iter().filter_map(|name| deletion_warning(name)) {
        output::note(&for_this_cluster(warning));
    }
    if args.change.dry_run {
        output::note("dry run: nothing is deleted");
        return Ok(());
    }
    let (mut coverage, mut is_confirmed) = (None, false);
    // The backup is checked again after the prompt, which may have been open for long.
    loop {
        let checked = Coverage::check(&cluster, &topics).await;
        let warnings =
            checked.as_ref().map(|it| it.warnings(coverage.as_ref())).unwrap_or_default();
        warnings.iter().for_each(|text| output::note(text));
        coverage = checked;
        if args.change.yes || is_confirmed && warnings.is_empty() {
            break;
        }
        let records = RecordCount::query(&mut cluster, &topics).await.words();
        let what = if args.regex { count(topics.len() as u64, "topic") } else { topics.join(", ") };
        confirm(&format!("Delete {what} with {records}?"), "nothing is deleted")?;
        (cluster, is_confirmed) = (connect(&args.brokers).await?, true);
    }
    if !args.change.yes {
        let now = topic_ids(&cluster, &topics).await?;
        if let Some((name, _)) = now.iter().find(|(name, id)| ids.get(*name) != Some(*id)) {
            let text = format!("topic {name} was created again meanwhile, so nothing is deleted");
            return Err(Failure::new(Exit::Failed, text).tip("run the command again"));
        }
    }
    let print = |name: &str| {
        output::text(&format!("deleted topic {name}\n"))?;
        let Some(coverage) = &coverage else { return Ok(()) };
        output::text(&format!("{}\n", for_this_cluster(coverage.note(name))))
    };
    create_delete::delete(&mut cluster, &topics, print).await
}

/// Returns the topics that match, without internal ones and the registry's. Fails if there is none.
async fn matching(
    cluster: &mut Cluster,
    patterns: &TopicPatterns,
    schemas: &SchemasTopic,
) -> Result<Vec<String>, Failure> {
    cluster.refresh(None).await?;
    let names =
        listed(cluster, false).into_iter().map(|topic| topic.name).filter(|name| !schemas.is(name));
    let names = Vec::from_iter(names.filter(|name| patterns.matches(name)).map(str::to_owned));
    match names.is_empty() {
        true => Err(Failure::new(Exit::NotFound, "no topic matches").tip(PATTERN_TIP)),
        false => Ok(names),
    }
}

async fn print_preview(cluster: &mut Cluster, topics: &[String]) -> Result<(), Failure> {
    let records = record_counts(cluster, topics).await;
    let columns = [("topic", Align::Left), ("partitions", Align::Right), ("records", Align::Right)];
    let row = |(name, records): (&String, Figure<i64>)| {
        let records = records.cell(|records| records);
        vec![name.clone(), cluster.partitions(name).len().to_string(), records]
    };
    output::table(&columns, topics.iter().zip(records).map(row))
}

/// Cancels the restore of a topic that doesn't exist yet: a restore creates its topic only after it
/// has read its point. Returns the lookup's `failure` if there is no such restore.
async fn cancel_restore(
    cluster: &Cluster,
    args: &DeleteArgs,
    failure: Failure,
) -> Result<(), Failure> {
    let is_unknown = matches!(failure, Failure::Message { exit: Exit::NotFound, .. });
    let ([name], true) = (&args.topics[..], is_unknown) else { return Err(failure) };
    let restore = cancel::restore_of(cluster, name).await.ok_or(failure)?;
    if args.change.dry_run {
        return output::text(&format!("would cancel the restore of {}\n", printable(name)));
    }
    if !args.change.yes {
        confirm(&format!("Cancel the restore of {}?", printable(name)), "nothing is deleted")?;
    }
    cancel::cancel(&connect(&args.brokers).await?, restore).await
}
