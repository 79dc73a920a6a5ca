//! `tidelog group delete` and `tidelog group delete-offsets`.

use serde_json::json;
use tidelog_admin::{
    command_error::Failure,
    group::delete::{OffsetDeletion, check_deletable, delete_group},
    text::{count, printable},
};

use super::{DeleteArgs, DeleteOffsetsArgs};
use crate::{
    cluster_connection::connect,
    json_preview,
    output::{self, Align},
    prompt::confirm,
};

pub(super) async fn groups(args: &DeleteArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    for name in &args.groups {
        check_deletable(&mut cluster, name).await?;
    }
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
    for name in &args.groups {
        delete_group(&mut cluster, name).await?;
        output::text(&format!("deleted group {}\n", printable(name)))?;
    }
    Ok(())
}

pub(super) async fn offsets(args: &DeleteOffsetsArgs) -> Result<(), Failure> {
    let DeleteOffsetsArgs { group, topic, partition, change, brokers, .. } = args;
    let mut cluster = connect(brokers).await?;
    let deletion = OffsetDeletion::plan(&mut cluster, group, topic, partition).await?;
    let offsets = || deletion.offsets.iter().map(|((_, index), offset)| (index, offset));
    json_preview::add(|| {
        let row = |(index, at)| json!({ "topic": topic, "partition": index, "committed": at });
        json!({ "group": group, "partitions": Vec::from_iter(offsets().map(row)) })
    });
    output::table(
        &[("topic", Align::Left), ("partition", Align::Right), ("committed", Align::Right)],
        offsets().map(|(index, at)| vec![topic.clone(), index.to_string(), at.to_string()]),
    )?;
    let what = format!("{} of group {group}", count(deletion.offsets.len() as u64, "offset"));
    if !change.should_apply(&format!("Delete {what}?"))? {
        return Ok(());
    }
    deletion.apply(&mut connect(brokers).await?).await?;
    output::text(&format!("deleted {}\n", printable(&what)))
}
