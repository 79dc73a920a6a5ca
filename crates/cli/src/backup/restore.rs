//! `tidelog backup restore` and `tidelog topic restore`.

use std::time::{Duration, Instant};

use chrono::Utc;
use clap::Args;
use serde::Serialize;
use tidelog_admin::{
    advice,
    advice::{Advice, suggest},
    cluster_facts::require_supported,
    command_error::{Exit, Failure},
    group::queries::OFFSETS_TOPIC,
    reassignment::progress::format_duration,
    text::{bytes, count, printable, shell_word},
    transaction::queries::STATE_TOPIC,
};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::backup::{
    BackupRequest, DamagedOffsets, PointQuery, PointSummary, Verified,
};
use tokio::time::sleep;

use super::{
    TimeArgs, call, choose, contents,
    create_verify::{Point, read_all},
    exact_time, failed_lines, partial,
};
use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    connection_flags::{self, for_this_cluster},
    output,
    progress_display::ProgressDisplay,
    prompt::ChangeArgs,
    schema_registry::foreign_ids_warning,
};

/// The shortest delay between two polls. It grows with the time that a poll takes.
const POLL_DELAY: Duration = Duration::from_millis(200);

/// How long a restore may wait for a damaged object and load nothing else, until the command ends.
const DAMAGE_TIMEOUT: Duration = Duration::from_secs(5);
const FAILED_TIP: &str = "if the backup is damaged, --skip-damaged restores what is intact; --at \
    chooses another restore point";
/// The most ranges of damaged offsets that the preview names.
const NAMED_MAX: usize = 50;

/// The arguments of both kinds of restore.
#[derive(Debug, Args)]
pub struct CommonArgs {
    /// The point.
    #[command(flatten)]
    pub time: TimeArgs,
    /// Read the whole point first, show what is damaged, and restore the rest. It also continues a
    /// restore that waits for a damaged object
    #[arg(long)]
    pub skip_damaged: bool,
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

/// What a restore has done, or would do.
#[derive(Serialize)]
struct Restored<'a> {
    #[serde(flatten)]
    point: Point<'a>,
    dry_run: bool,
    notes: &'a [Advice],
    left_out: &'a [DamagedOffsets],
    unchecked_bytes: u64,
}

/// Restores a topic under a new name, or else a cluster. The default prefix is this cluster's.
pub(crate) async fn run(
    prefix: Option<&String>,
    topic: Option<(&String, &String)>,
    args: &CommonArgs,
) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    require_supported(&cluster).await?;
    let names = topic.map(|(name, new_name)| (name.clone(), new_name.clone()));
    let query = PointQuery { prefix: prefix.cloned(), at_ms: args.time.at, topic: names };
    let point = choose_restorable(&cluster, query).await?;
    let mut notes = Vec::from_iter(point.notes.iter().map(|note| Advice::of_node(note)));
    if let (Some(_), Some((_, new_name))) = (prefix, topic) {
        let warning = foreign_ids_warning(&mut cluster, &args.brokers, [new_name]).await?;
        notes.extend(warning.map(Advice::from));
    }
    let verified = match args.skip_damaged {
        true => read_all(&cluster, &point).await?,
        false => Verified::default(),
    };
    let left_out = &verified.damaged_offsets;
    let unchecked = unchecked_note(&point).filter(|_| !args.skip_damaged);
    notes.extend(unchecked.clone());
    let flags = connection_flags::current();
    let notes = Vec::from_iter(notes.into_iter().map(|note| note.with_flags(&flags)));
    let is_json = args.output == Output::Json;
    let text = preview(&point, topic, left_out, &notes);
    match is_json {
        true if args.change.yes || args.change.dry_run => {}
        true => text.lines().for_each(output::note),
        false => output::text(&text)?,
    }
    let is_applied = args.change.should_apply("Restore it?")?;
    if is_applied {
        // The broker may have closed the connection while the prompt was open.
        let cluster = if args.change.yes { cluster } else { connect(&args.brokers).await? };
        restore(cluster, &point, &verified, args.brokers.timeout).await?;
    }
    match args.output {
        Output::Json => output::json(&Restored {
            point: Point::of(&point),
            dry_run: !is_applied,
            notes: &notes,
            left_out,
            unchecked_bytes: if args.skip_damaged { 0 } else { point.tiered_bytes },
        }),
        Output::Table if is_applied => print_success(&point, left_out, unchecked),
        Output::Table => Ok(()),
    }
}

/// Fails if the point can't be restored here, or is partial and was not chosen by its time.
async fn choose_restorable(cluster: &Cluster, query: PointQuery) -> Result<PointSummary, Failure> {
    let has_time = query.at_ms.is_some();
    let point = choose(cluster, query).await?;
    if let Some(obstacle) = &point.obstacle {
        return Err(Failure::new(Exit::Failed, format!("cannot restore: {obstacle}")));
    }
    if point.failed_count > 0 && !has_time {
        let failure = partial(&point);
        let earlier = point.previous_complete_ms.map(exact_time);
        let earlier =
            earlier.map(|time| format!("--at {time} uses the last complete restore point, and "));
        let this = exact_time(point.time_ms);
        return Err(failure
            .tip(format!("{}--at {this} uses this partial one", earlier.unwrap_or_default())));
    }
    Ok(point)
}

/// Starts the restore, and waits until its topics are usable.
async fn restore(
    mut cluster: Cluster,
    point: &PointSummary,
    verified: &Verified,
    timeout: Duration,
) -> Result<(), Failure> {
    let reference = point.reference.clone();
    let left_out = verified.damaged_offsets.clone();
    let request = match verified.damage.is_empty() {
        true => BackupRequest::Restore(reference),
        false => BackupRequest::RestoreIntact { point: reference, left_out },
    };
    call(&cluster, &request).await?;
    follow(&mut cluster, point, timeout).await?;
    if let Some((_, new_name)) = &point.reference.topic {
        cluster.find_topics(std::slice::from_ref(new_name)).await?;
    }
    Ok(())
}

fn print_success(
    point: &PointSummary,
    left_out: &[DamagedOffsets],
    unchecked: Option<Advice>,
) -> Result<(), Failure> {
    let topic = point.reference.topic.as_ref();
    let what = topic.map_or("the cluster".to_owned(), |it| format!("topic {}", printable(&it.1)));
    let what = if left_out.is_empty() { what } else { what + " without the damaged records" };
    output::text(&format!(
        "restored {what}; retention.ms is suspended for the restored records for up to a day\n"
    ))?;
    unchecked.into_iter().for_each(|text| output::note(&for_this_cluster(text)));
    Ok(())
}

/// The store copies tiered records itself, so a restore that succeeds says nothing about them.
fn unchecked_note(point: &PointSummary) -> Option<Advice> {
    let from = format!("--from={}", shell_word(&point.reference.prefix));
    let verify = suggest("backup verify").words(from).flag("at", exact_time(point.time_ms));
    let text = " of tiered records are copied, but NOT CHECKED; check them with ";
    (point.tiered_bytes > 0).then(|| advice![bytes(point.tiered_bytes), text, verify])
}

fn preview(
    point: &PointSummary,
    topic: Option<(&String, &String)>,
    left_out: &[DamagedOffsets],
    notes: &[Advice],
) -> String {
    let age_ms = Utc::now().timestamp_millis().saturating_sub(point.time_ms).max(0);
    let age = format_duration(Duration::from_millis(age_ms.unsigned_abs()));
    let state = if point.failed_count == 0 { "complete" } else { "PARTIAL" };
    let mut text =
        format!("backup    restore point of {} ({age} ago), {state}\n", exact_time(point.time_ms));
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
        text += "warning   these partitions lack their newest records, so transactions may be \
            incomplete:\n";
        text.extend(failed_lines(point).iter().map(|line| format!("          {line}\n")));
    }
    if !left_out.is_empty() {
        text += "warning   these damaged records are LEFT OUT, even from transactions:\n";
        let named = left_out.iter().take(NAMED_MAX).map(describe_damage);
        let more = left_out.len().checked_sub(NAMED_MAX).filter(|more| *more > 0);
        let more = more.map(|more| format!("and {more} more; `--dry-run -o json` lists all"));
        text.extend(named.chain(more).map(|line| format!("          {line}\n")));
    }
    text.extend(notes.iter().map(|note| format!("note      {}\n", note.clone().printable())));
    text
}

fn describe_damage(damage: &DamagedOffsets) -> String {
    let DamagedOffsets { topic, partition, start, end, .. } = damage;
    let effect = match topic.as_str() {
        OFFSETS_TOPIC => ", so some groups get earlier offsets, or none",
        STATE_TOPIC => ", so some transactions may commit in only a part of their partitions",
        _ if damage.blocks_consumers => ", which are tiered, so consumers must seek past them",
        _ => "",
    };
    format!(
        "{}-{partition}: offsets {start} to {}{effect}",
        printable(topic),
        end.saturating_sub(1)
    )
}

/// Waits until the restore no longer needs its source. It outlasts restarts of brokers.
async fn follow(
    cluster: &mut Cluster,
    point: &PointSummary,
    timeout: Duration,
) -> Result<(), Failure> {
    let (mut display, mut seen_at) =
        (ProgressDisplay::new(Some("the restore continues")), Instant::now());
    // Since when the restore has waited for a damaged object, and what it then had to load.
    let mut stalled: Option<(Instant, Option<u64>)> = None;
    loop {
        let began_at = Instant::now();
        let progress = call(cluster, &BackupRequest::Progress).await.and_then(|report| {
            let own = report.progress.filter(|progress| progress.source == point.reference);
            own.ok_or_else(|| {
                Failure::new(Exit::Failed, "the broker no longer reports this restore")
            })
        });
        match progress {
            Ok(progress) => {
                let Some(step) = progress.step else {
                    let Some(why) = progress.error else { return Ok(()) };
                    return Err(Failure::new(
                        Exit::Failed,
                        format!("the restore has failed: {why}"),
                    )
                    .tip(FAILED_TIP));
                };
                stalled = stalled.filter(|(_, bytes)| *bytes == progress.remaining_bytes);
                stalled = stalled
                    .or(Some((began_at, progress.remaining_bytes)))
                    .filter(|_| progress.is_damaged);
                if stalled.is_some_and(|(since, _)| since.elapsed() >= DAMAGE_TIMEOUT) {
                    return Err(Failure::of_node(
                        Exit::Failed,
                        &progress.error.unwrap_or_default(),
                    )
                    .tip(advice![
                        "put an intact copy of the object into the remote store, or run the \
                             command again with --skip-damaged to restore what is intact. ",
                        suggest("backup cancel"),
                        " ends the restore"
                    ]));
                }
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
