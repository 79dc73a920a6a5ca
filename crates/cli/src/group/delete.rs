//! `tidelog group delete` and `tidelog group delete-offsets`.

use std::collections::BTreeSet;

use serde::Serialize;
use tidelog_admin::{
    command_error::Failure,
    group::delete::{OffsetDeletion, check_deletable, delete_groups},
    text::{count, printable},
};

use super::{DeleteArgs, DeleteOffsetsArgs};
use crate::{
    cluster_connection::connect,
    output::{self, Align},
    prompt::confirm,
};

/// The offsets that `delete-offsets` deletes.
#[derive(Default, Serialize)]
pub(super) struct DeletedOffsets {
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<String>,
    partitions: Vec<DeletedOffset>,
}

#[derive(Serialize)]
struct DeletedOffset {
    topic: String,
    partition: i32,
    committed: i64,
}

pub(super) async fn groups(args: &DeleteArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    check_deletable(&mut cluster, &args.groups).await?;
    if args.change.dry_run {
        let line = |name: &String| format!("would delete group {}\n", printable(name));
        return output::text(&String::from_iter(args.groups.iter().map(line)));
    }
    if !args.change.yes {
        let groups = count(args.groups.len() as u64, "group");
        let question = format!("Delete {groups} ({}) and their offsets?", args.groups.join(", "));
        confirm(&question, "nothing is deleted")?;
        cluster = connect(&args.brokers).await?;
    }
    let mut deleted = BTreeSet::new();
    let result = delete_groups(&mut cluster, &args.groups, &mut deleted).await;
    let deleted = args.groups.iter().filter(|name| deleted.remove(*name));
    let lines = deleted.map(|name| format!("deleted group {}\n", printable(name)));
    result.and(output::text(&String::from_iter(lines)))
}

pub(super) async fn offsets(
    args: &DeleteOffsetsArgs,
    preview: &mut DeletedOffsets,
) -> Result<(), Failure> {
    let DeleteOffsetsArgs { group, topic, partition, change, brokers, .. } = args;
    let mut cluster = connect(brokers).await?;
    let deletion = OffsetDeletion::plan(&mut cluster, group, topic, partition).await?;
    let offsets = deletion.offsets.iter().map(|((topic, partition), committed)| DeletedOffset {
        topic: topic.clone(),
        partition: *partition,
        committed: *committed,
    });
    *preview = DeletedOffsets { group: Some(group.clone()), partitions: offsets.collect() };
    let row = |it: &DeletedOffset| {
        vec![it.topic.clone(), it.partition.to_string(), it.committed.to_string()]
    };
    output::table(
        &[("topic", Align::Left), ("partition", Align::Right), ("committed", Align::Right)],
        preview.partitions.iter().map(row),
    )?;
    let what = format!("{} of group {group}", count(deletion.offsets.len() as u64, "offset"));
    if !change.should_apply(&format!("Delete {what}?"))? {
        return Ok(());
    }
    deletion.apply(&mut connect(brokers).await?).await?;
    output::text(&format!("deleted {}\n", printable(&what)))
}
