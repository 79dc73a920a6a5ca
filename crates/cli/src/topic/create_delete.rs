//! `tidelog topic create` and `tidelog topic delete`.

use tidelog_admin::{
    command_error::{Exit, Failure},
    text::{NONE, count, printable},
    topic::{
        create_delete::{
            create_one, delete_one, deletion_warning, describe_records, record_counts,
        },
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
    ignored_inputs::warn_of_repeated_keys,
    output::{self, Align},
    prompt::confirm,
};

pub(super) async fn create(args: &CreateArgs) -> Result<(), Failure> {
    args.topics.iter().skip(1).try_for_each(|name| check_further_name(name))?;
    warn_of_repeated_keys(&args.config);
    let mut cluster = connect(&args.brokers).await?;
    let configs: Vec<(&str, &str)> =
        args.config.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
    for name in &args.topics {
        let new = NewTopic {
            name,
            partitions: args.partitions.unwrap_or(-1),
            replication_factor: args.replication_factor.unwrap_or(-1),
            configs: &configs,
        };
        let created = create_one(&mut cluster, &new, args.if_not_exists).await?;
        let partitions = count(cluster.partitions(name).len() as u64, "partition");
        let what = if created { "created topic" } else { "found existing topic" };
        let replicas = match cluster.topic(name).and_then(|topic| topic.partitions.first()) {
            Some(first) if args.replication_factor.is_some() => {
                format!(" and {}", count(first.replica_nodes.len() as u64, "replica"))
            }
            _ => String::new(),
        };
        output::text(&format!("{what} {name} with {partitions}{replicas}\n"))?;
    }
    Ok(())
}

/// Checks an operand after the first, which may be a value that lacks its flag. The broker would
/// reject it only after it has created the topics before it.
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
            Ok(()) => args.topics.clone(),
            Err(error) => return cancel_restore(&cluster, args, error.into()).await,
        },
    };
    require_force(topics.iter().find_map(|name| schemas.risk(name)), args.force)?;
    let mut ids = Vec::new();
    for name in topics.iter().filter(|_| !args.change.yes) {
        ids.push(cluster.topic_id(name, None).await?);
    }
    if args.regex || args.change.dry_run {
        print_preview(&mut cluster, &topics).await?;
    }
    topics.iter().filter_map(|name| deletion_warning(name)).for_each(|text| output::note(&text));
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
        let records = describe_records(&mut cluster, &topics).await;
        let what = if args.regex { count(topics.len() as u64, "topic") } else { topics.join(", ") };
        confirm(&format!("Delete {what} with {records}?"), "nothing is deleted")?;
        (cluster, is_confirmed) = (connect(&args.brokers).await?, true);
    }
    for (name, id) in topics.iter().zip(ids) {
        if cluster.topic_id(name, None).await?.is_some_and(|now| Some(now) != id) {
            let text = format!("topic {name} was created again meanwhile, so nothing is deleted");
            return Err(Failure::new(Exit::Failed, text).tip("run the command again"));
        }
    }
    for name in &topics {
        delete_one(&mut cluster, name).await?;
        output::text(&format!("deleted topic {name}\n"))?;
        if let Some(coverage) = &coverage {
            output::text(&format!("{}\n", for_this_cluster(&coverage.note(name))))?;
        }
    }
    Ok(())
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
    let row = |(name, records): (&String, Option<i64>)| {
        let records = records.map_or(NONE.to_owned(), |it| it.to_string());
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
