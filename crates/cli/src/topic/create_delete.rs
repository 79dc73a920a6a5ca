//! `tidelog topic create` and `tidelog topic delete`.

use tidelog_admin::{
    command_error::Failure,
    text::count,
    topic::create_delete::{create_one, delete_one, deletion_warning, describe_records},
};
use tidelog_client::request_builders::NewTopic;

use super::{CreateArgs, DeleteArgs};
use crate::{
    backup::restore::restorable_note, cluster_connection::connect, output, prompt::confirm,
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
    cluster.find_topics(&args.topics).await?;
    args.topics
        .iter()
        .filter_map(|name| deletion_warning(name))
        .for_each(|text| output::note(&text));
    if !args.yes {
        let records = describe_records(&mut cluster, &args.topics).await;
        let question = format!("Delete {} with {records}?", args.topics.join(", "));
        confirm(&question, "nothing is deleted")?;
        cluster = connect(&args.brokers).await?;
    }
    for name in &args.topics {
        delete_one(&mut cluster, name).await?;
        output::text(&format!("deleted topic {name}\n"))?;
        if let Some(note) = restorable_note(&cluster, name).await {
            output::text(&format!("{note}\n"))?;
        }
    }
    Ok(())
}
