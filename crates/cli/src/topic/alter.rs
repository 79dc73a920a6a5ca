//! `tidelog topic alter`: changes the settings, partition count and replication factor of topics.

use serde::Serialize;
use tidelog_admin::{
    command_error::Failure,
    config::{
        preview::Preview,
        requests::Mode,
        settings::{Change, check_distinct},
    },
    text::count,
    topic::{
        alter::{self, TargetCounts},
        counts::replication_factor,
        describe::topic_ids,
        schemas_topic::require_force,
    },
};
use tidelog_client::Cluster;

use super::AlterArgs;
use crate::{
    cluster_connection::connect,
    config::preview::{print_preview, stale_preview},
    output,
    reassignment::{MovePreview, change_replication_factor, execute::ExitNote},
};

const STILL_PENDING: &str =
    "the topic settings and partitions are unchanged; repeat the command to change them";

#[derive(Default, Serialize)]
pub(super) struct AlterPreview {
    #[serde(flatten)]
    settings: Preview,
    #[serde(flatten)]
    moves: MovePreview,
}

pub(super) async fn run(args: &AlterArgs, preview: &mut AlterPreview) -> Result<(), Failure> {
    let set = args.config.iter().map(|(key, value)| Change::set(key, value));
    let changes: Vec<Change> = set.chain(args.unset.iter().map(|key| Change::unset(key))).collect();
    check_distinct(&changes)?;
    let mut cluster = connect(&args.brokers).await?;
    let topics = select_topics(&mut cluster, args).await?;
    let replicas = replication_factor(&mut cluster, args.replicas).await?.map(i16::unsigned_abs);
    let counts = TargetCounts { partitions: args.partitions, replicas, is_for_all: args.all };
    let ids = if args.change.yes { None } else { Some(topic_ids(&cluster, &topics).await?) };
    let mut plan = alter::plan(&mut cluster, counts, &topics, &changes).await?;
    require_force(plan.schemas_risk.take(), args.force)?;
    plan.send(&mut cluster, Mode::ValidateOnly).await?;
    preview.settings = plan.preview.clone();
    print_preview(&plan.preview)?;
    let what = count(plan.topics, "topic");
    let is_confirmed = match replicas {
        None if plan.topics == 0 => return output::text("nothing to change\n"),
        None => args.change.should_apply(&format!("Change {what}?"))?,
        Some(factor) => {
            let question = format!("Change {what} once the new replication factor is reached?");
            let is_confirmed =
                plan.topics > 0 && !args.change.dry_run && args.change.should_apply(&question)?;
            // Replicas come first: writes would fail if min.insync.replicas rose while the new
            // replicas are still copying.
            let (factor, reassign) = (factor.into(), &args.reassign);
            let moves = &mut preview.moves;
            let pending = is_confirmed.then(|| ExitNote::new(STILL_PENDING));
            change_replication_factor(&mut cluster, &topics, factor, reassign, args.change, moves)
                .await?;
            pending.into_iter().for_each(ExitNote::dismiss);
            is_confirmed
        }
    };
    if is_confirmed {
        if let Some(ids) = ids {
            cluster.find_topics(&topics).await?;
            let now = alter::plan(&mut cluster, counts, &topics, &changes).await?;
            if now.promise() != plan.promise() || topic_ids(&cluster, &topics).await? != ids {
                return Err(stale_preview(&what));
            }
        }
        plan.send(&mut cluster, Mode::Apply).await?;
        output::text(&format!("changed {what}\n"))?;
    }
    Ok(())
}

/// Refreshes the metadata, and returns the sorted names of the selected topics.
async fn select_topics(cluster: &mut Cluster, args: &AlterArgs) -> Result<Vec<String>, Failure> {
    match args.all {
        true => cluster.refresh(None).await?,
        false => cluster.find_topics(&args.topics).await?,
    }
    let names = cluster.metadata.topics.iter().filter_map(|topic| topic.name.as_ref());
    let mut names: Vec<String> = names.map(|name| name.to_string()).collect();
    names.sort_unstable();
    names.dedup();
    Ok(names)
}
