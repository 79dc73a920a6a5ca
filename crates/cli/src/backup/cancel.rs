//! `tidelog backup cancel`.

use tidelog_admin::{
    command_error::{Exit, Failure},
    text::{count, printable},
};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::backup::{BackupRequest, RestoreProgress};

use super::{CancelArgs, call};
use crate::{cluster_connection::connect, output};

pub(super) async fn run(args: &CancelArgs) -> Result<(), Failure> {
    let restore = running(&connect(&args.brokers).await?).await?;
    let restore =
        restore.ok_or_else(|| Failure::new(Exit::NotFound, "no restore is in progress"))?;
    output::text(&preview(&restore))?;
    if args.change.should_apply("Cancel the restore?")? {
        cancel(&connect(&args.brokers).await?, restore).await?;
    }
    Ok(())
}

/// Returns the restore in progress, if it is that of a topic with this name.
pub(crate) async fn restore_of(cluster: &Cluster, topic: &str) -> Option<RestoreProgress> {
    let restore = running(cluster).await.ok()??;
    restore.source.topic.as_ref().is_some_and(|(_, name)| name == topic).then_some(restore)
}

pub(crate) async fn cancel(cluster: &Cluster, restore: RestoreProgress) -> Result<(), Failure> {
    let what = subject(&restore);
    call(cluster, &BackupRequest::Cancel(restore.source)).await?;
    output::text(&format!("cancelled the restore of {what}\n"))
}

async fn running(cluster: &Cluster) -> Result<Option<RestoreProgress>, Failure> {
    Ok(call(cluster, &BackupRequest::Progress).await?.progress.filter(|it| it.step.is_some()))
}

fn preview(restore: &RestoreProgress) -> String {
    let (what, prefix) = (subject(restore), printable(&restore.source.prefix));
    let mut text = format!("restore   {what} from {prefix}\n");
    text.extend(restore.step.iter().map(|step| format!("step      {}\n", printable(step))));
    text.extend(restore.error.iter().map(|error| format!("error     {}\n", printable(error))));
    if restore.unfinished_count > 0 {
        let topics = count(restore.unfinished_count, "unfinished topic");
        let more =
            if restore.unfinished_count > restore.unfinished.len() as u64 { ", ..." } else { "" };
        let names = printable(&restore.unfinished.join(", "));
        text += &format!(
            "deletes   {topics}, with any records produced to them since the restore began: \
             {names}{more}\n"
        );
    }
    text
}

fn subject(restore: &RestoreProgress) -> String {
    let topic = restore.source.topic.as_ref();
    topic.map_or("the cluster".to_owned(), |(_, name)| format!("topic {}", printable(name)))
}
