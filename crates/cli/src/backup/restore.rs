//! `tidelog backup restore` and `tidelog topic restore`.

use std::time::{Duration, Instant};

use chrono::Utc;
use clap::Args;
use kafka_protocol::messages::DescribeClusterRequest;
use serde_json::json;
use tidelog_admin::{
    command_error::{Exit, Failure},
    offset_argument::local_time,
    reassignment::progress::format_duration,
    text::{bytes, count, printable, shell_operand},
};
use tidelog_client::Cluster;
use tidelog_protocol::{
    backup_tagged_field::{BackupRequest, PointQuery, PointSummary},
    node_report_tagged_field::{BackupStatus, NodeReport},
};
use tokio::time::sleep;

use super::{
    TimeArgs, call, choose, contents, create_verify::to_json, exact_time, failed_lines, partial,
};
use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    output,
    progress_display::ProgressDisplay,
    prompt::ChangeArgs,
};

/// The shortest delay between two polls. It grows with the time that a poll takes.
const POLL_DELAY: Duration = Duration::from_millis(200);

/// The arguments of both kinds of restore.
#[derive(Debug, Args)]
pub struct CommonArgs {
    /// The point.
    #[command(flatten)]
    pub time: TimeArgs,
    /// Preview and confirmation.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Restores a topic under a new name, or else a cluster. The default prefix is this cluster's.
pub(crate) async fn run(
    prefix: Option<&String>,
    topic: Option<(&String, &String)>,
    args: &CommonArgs,
) -> Result<(), Failure> {
    let cluster = connect(&args.brokers).await?;
    let names = topic.map(|(name, new_name)| (name.clone(), new_name.clone()));
    let query = PointQuery { prefix: prefix.cloned(), at_ms: args.time.at, topic: names };
    let point = choose(&cluster, query).await?;
    if let Some(obstacle) = &point.obstacle {
        return Err(Failure::new(Exit::Failed, format!("cannot restore: {obstacle}")));
    }
    if point.failed_count > 0 && args.time.at.is_none() {
        let failure = partial(&point);
        let earlier = point.previous_complete_ms.map(exact_time);
        let earlier =
            earlier.map(|time| format!("--at {time} restores the last complete point, and "));
        let this = exact_time(point.time_ms);
        return Err(
            failure.tip(format!("{}--at {this} restores this one", earlier.unwrap_or_default()))
        );
    }
    let is_json = args.output == Output::Json;
    match is_json {
        true if args.change.yes || args.change.dry_run => {}
        true => preview(&point, topic).lines().for_each(output::note),
        false => output::text(&preview(&point, topic))?,
    }
    let is_applied = args.change.should_apply("Restore it?")?;
    if is_applied {
        // The broker may have closed the connection while the prompt was open.
        let mut cluster = if args.change.yes { cluster } else { connect(&args.brokers).await? };
        call(&cluster, &BackupRequest::Restore(point.reference.clone())).await?;
        follow(&mut cluster, &point, args.brokers.timeout).await?;
        if let Some((_, new_name)) = topic {
            cluster.find_topics(std::slice::from_ref(new_name)).await?;
        }
    }
    if is_json {
        let mut json = to_json(&point);
        (json["dry_run"], json["notes"]) = (json!(!is_applied), json!(point.notes));
        return output::json(&json);
    }
    if is_applied {
        let what =
            topic.map_or("the cluster".to_owned(), |it| format!("topic {}", printable(it.1)));
        output::text(&format!("restored {what}; no record expires by age for a day\n"))?;
    }
    Ok(())
}

/// Says until when a topic that is deleted now can be restored, if the broker reports backups.
pub(crate) async fn restorable_note(cluster: &Cluster, topic: &str) -> Option<String> {
    let fields = NodeReport::request_fields();
    let request = DescribeClusterRequest::default().with_unknown_tagged_fields(fields);
    let response = cluster.send(&request, 0).await.ok()?;
    let BackupStatus { age, retention } =
        NodeReport::from_tagged_fields(&response.unknown_tagged_fields)?.backups?;
    let Some(age) = age else {
        return Some("backups have no complete point yet, so it may not be restorable".to_owned());
    };
    let until = local_time(
        Utc::now().timestamp_millis() / 1000 * 1000 + retention.as_millis().min(1 << 50) as i64,
    );
    let state = match age > Duration::from_secs(10) {
        true => format!("; records of the last {} may be missing", format_duration(age)),
        false => String::new(),
    };
    Some(format!(
        "`tidelog topic restore {}` brings it back until {until}{state}",
        shell_operand(topic)
    ))
}

fn preview(point: &PointSummary, topic: Option<(&String, &String)>) -> String {
    let age_ms = Utc::now().timestamp_millis().saturating_sub(point.time_ms).max(0);
    let age = format_duration(Duration::from_millis(age_ms.unsigned_abs()));
    let state = if point.failed_count == 0 { "complete" } else { "PARTIAL" };
    let mut text = format!("point     {} ({age} ago), {state}\n", exact_time(point.time_ms));
    text += &match topic {
        Some((name, new_name)) => {
            format!("topic     {} as {}\n", printable(name), printable(new_name))
        }
        None => format!("from      {}\n", printable(&point.reference.prefix)),
    };
    text += &format!("restores  {}, with settings and group offsets\n", contents(point));
    if topic.is_none() {
        let (users, acls) = (count(point.users, "user"), count(point.acls, "ACL"));
        text += &format!("          {users}, {acls} and {}\n", count(point.quotas, "quota"));
    }
    if point.failed_count > 0 {
        text += "warning   these partitions are older, so transactions may be incomplete:\n";
        text.extend(failed_lines(point).iter().map(|line| format!("          {line}\n")));
    }
    text.extend(point.notes.iter().map(|note| format!("note      {}\n", printable(note))));
    text
}

/// Waits until the restore no longer needs its source. It outlasts restarts of brokers.
async fn follow(
    cluster: &mut Cluster,
    point: &PointSummary,
    timeout: Duration,
) -> Result<(), Failure> {
    let (mut display, mut seen_at) =
        (ProgressDisplay::new(Some("the restore continues")), Instant::now());
    loop {
        let began_at = Instant::now();
        let progress = call(cluster, &BackupRequest::Progress).await.and_then(|report| {
            let own = report.progress.filter(|progress| progress.source == point.reference);
            own.ok_or_else(|| Failure::new(Exit::Failed, "the broker reports another restore"))
        });
        match progress {
            Ok(progress) => {
                let Some(step) = progress.step else {
                    let failed =
                        |why| Failure::new(Exit::Failed, format!("the restore has failed: {why}"));
                    return progress.error.map_or(Ok(()), |why| Err(failed(why)));
                };
                let loaded =
                    point.bytes.saturating_sub(progress.remaining_bytes.unwrap_or(u64::MAX));
                let text =
                    format!("{}: {} of {}", printable(&step), bytes(loaded), bytes(point.bytes));
                display.show(&text, (loaded, point.bytes), progress.error.map(|it| printable(&it)));
                seen_at = Instant::now();
            }
            Err(failure) if failure.is_refusal() || seen_at.elapsed() > timeout => {
                return Err(
                    failure.append_tip("the restore continues; run the command again to follow it")
                );
            }
            Err(_) => cluster.fail_over().await,
        }
        sleep((began_at.elapsed() * 4).clamp(POLL_DELAY, 10 * POLL_DELAY)).await;
    }
}
