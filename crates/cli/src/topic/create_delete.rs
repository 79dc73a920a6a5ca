//! `tidelog topic create` and `tidelog topic delete`.

use tidelog_admin::{
    command_error::{Exit, Failure},
    text::{count, printable},
    topic::create_delete::{create_one, delete_one, deletion_warning, describe_records},
};
use tidelog_client::request_builders::NewTopic;

use super::{CreateArgs, DeleteArgs};
use crate::{
    backup::{cancel, deletion::Coverage},
    cluster_connection::connect,
    output,
    prompt::confirm,
};

pub(super) async fn create(args: &CreateArgs) -> Result<(), Failure> {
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

pub(super) async fn delete(args: &DeleteArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    if let Err(failure) = cluster.find_topics(&args.topics).await.map_err(Failure::from) {
        // A restore creates its topic only after it has read its point.
        let is_unknown = matches!(failure, Failure::Message { exit: Exit::NotFound, .. });
        let ([name], true) = (&args.topics[..], is_unknown) else { return Err(failure) };
        let restore = cancel::restore_of(&cluster, name).await.ok_or(failure)?;
        if !args.yes {
            confirm(&format!("Cancel the restore of {}?", printable(name)), "nothing is deleted")?;
            cluster = connect(&args.brokers).await?;
        }
        return cancel::cancel(&cluster, restore).await;
    }
    args.topics
        .iter()
        .filter_map(|name| deletion_warning(name))
        .for_each(|text| output::note(&text));
    let (mut coverage, mut is_confirmed) = (None, false);
    // The backup is checked again after the prompt, which may have been open for long.
    loop {
        let checked = Coverage::check(&cluster, &args.topics).await;
        let warnings =
            checked.as_ref().map(|it| it.warnings(coverage.as_ref())).unwrap_or_default();
        warnings.iter().for_each(|text| output::note(text));
        coverage = checked;
        if args.yes || is_confirmed && warnings.is_empty() {
            break;
        }
        let records = describe_records(&mut cluster, &args.topics).await;
        let question = format!("Delete {} with {records}?", args.topics.join(", "));
        confirm(&question, "nothing is deleted")?;
        (cluster, is_confirmed) = (connect(&args.brokers).await?, true);
    }
    for name in &args.topics {
        delete_one(&mut cluster, name).await?;
        output::text(&format!("deleted topic {name}\n"))?;
        if let Some(coverage) = &coverage {
            output::text(&format!("{}\n", coverage.note(name)))?;
        }
    }
    Ok(())
}
