//! `tidelog backup create` and `tidelog backup verify`.

use serde::Serialize;
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    text::{bytes, count},
};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::backup::{
    BackupRequest, DamagedOffsets, PointQuery, PointSummary, Verified, VerifyCursor,
};

use super::{CreateArgs, VerifyArgs, call, choose, contents, exact_time, partial};
use crate::{
    cluster_connection::connect, common_args::Output, output, progress_display::ProgressDisplay,
};

/// The most damaged objects that the message names.
const NAMED_MAX: usize = 20;

/// What scripts need to know of a restore point.
#[derive(Serialize)]
pub(super) struct Point<'a> {
    prefix: &'a str,
    time: String,
    time_ms: i64,
    complete: bool,
    topics: u64,
    partitions: u64,
    bytes: u64,
    tiered_bytes: u64,
    failed_partitions: u64,
    failed: &'a [String],
    unrestored_topics: &'a [String],
}

#[derive(Serialize)]
struct VerifiedPoint<'a> {
    #[serde(flatten)]
    point: Point<'a>,
    read_bytes: u64,
    damage: &'a [String],
    damaged_offsets: &'a [DamagedOffsets],
}

pub(super) async fn create(args: &CreateArgs) -> Result<(), Failure> {
    let (cluster, mut after) = (connect(&args.brokers).await?, None);
    let mut display = ProgressDisplay::new(None);
    let point = loop {
        let report = call(&cluster, &BackupRequest::Create { after }).await?;
        after = report.after;
        match report.point {
            Some(point) if !point.is_catching_up => break point,
            Some(point) => {
                let left = count(point.failed_count, "partition");
                let text = format!("{} uploaded; {left} to go", bytes(point.bytes));
                let done = point.partitions.saturating_sub(point.failed_count);
                display.show(&text, (done, point.partitions), None);
            }
            None => display.show("uploading", (0, 1), None),
        }
    };
    drop(display);
    match args.output {
        Output::Json => output::json(&Point::of(&point))?,
        Output::Table if point.failed_count > 0 => {}
        Output::Table => {
            let time = exact_time(point.time_ms);
            output::text(&format!("took the restore point of {time}: {}\n", contents(&point)))?;
        }
    }
    match point.failed_count {
        0 => Ok(()),
        _ => Err(partial(&point)
            .tip(advice![suggest("status"), " names the cause; the cluster keeps trying"])),
    }
}

pub(super) async fn verify(args: &VerifyArgs) -> Result<(), Failure> {
    let cluster = connect(&args.brokers).await?;
    let query = PointQuery { prefix: args.from.clone(), at_ms: args.time.at, topic: None };
    let point = choose(&cluster, query).await?;
    let Verified { bytes: read, damage, damaged_offsets, .. } = read_all(&cluster, &point).await?;
    let time = exact_time(point.time_ms);
    if args.output == Output::Json {
        output::json(&VerifiedPoint {
            point: Point::of(&point),
            read_bytes: read,
            damage: &damage,
            damaged_offsets: &damaged_offsets,
        })?;
    } else if damage.is_empty() && point.failed_count == 0 {
        let contents = contents(&point);
        output::text(&format!("the restore point of {time} is complete and intact: {contents}\n"))?;
    }
    if damage.is_empty() {
        return if point.failed_count == 0 { Ok(()) } else { Err(partial(&point)) };
    }
    let by_partition = damage.chunk_by(|a, b| partition_of(a) == partition_of(b));
    let partitions = count(by_partition.count() as u64, "partition");
    let text = format!("the restore point of {time} is damaged in {partitions}");
    let more = (damage.len() > NAMED_MAX)
        .then(|| format!("and {} more; `-o json` lists all", damage.len() - NAMED_MAX));
    let named = damage.iter().take(NAMED_MAX).chain(&more);
    let failure = named.fold(Failure::new(Exit::Failed, text), |it, line| it.detail(line));
    Err(failure.tip(advice![
        "run this command in the cluster that wrote the backup, which then uploads the damaged \
         records again if its replicas still have them; check that with ",
        suggest("backup create"),
        " and another `verify`. To use this restore point, you need --skip-damaged, or the \
         objects' earlier versions from the bucket"
    ]))
}

/// Reads all that a restore of the point reads, and returns the damage in order.
pub(super) async fn read_all(cluster: &Cluster, point: &PointSummary) -> Result<Verified, Failure> {
    let mut display = ProgressDisplay::new(None);
    let mut all = Verified { cursor: Some(VerifyCursor::default()), ..Verified::default() };
    while let Some(cursor) = all.cursor {
        let request = BackupRequest::Verify { point: point.reference.clone(), cursor };
        let verified = call(cluster, &request).await?.verified;
        let verified = verified.ok_or_else(|| {
            Failure::new(
                Exit::Failed,
                "the broker has read nothing of the restore point; run the command again",
            )
        })?;
        let read = all.bytes + verified.bytes;
        (all.cursor, all.bytes) = (verified.cursor, read);
        all.damage.extend(verified.damage);
        all.damaged_offsets.extend(verified.damaged_offsets);
        if all.cursor.is_some() {
            let total = point.bytes.saturating_add(point.tiered_bytes).max(read);
            display.show(&format!("read {} of {}", bytes(read), bytes(total)), (read, total), None);
        }
    }
    all.damage.sort_by(|a, b| partition_of(a).cmp(partition_of(b)));
    all.damage.dedup();
    all.damaged_offsets.sort_unstable();
    Ok(all)
}

fn partition_of(damage: &str) -> &str {
    damage.split_once(':').map_or(damage, |(partition, _)| partition)
}

impl Point<'_> {
    pub(super) fn of(point: &PointSummary) -> Point<'_> {
        Point {
            prefix: &point.reference.prefix,
            time: exact_time(point.time_ms),
            time_ms: point.time_ms,
            complete: point.failed_count == 0,
            topics: point.topics,
            partitions: point.partitions,
            bytes: point.bytes,
            tiered_bytes: point.tiered_bytes,
            failed_partitions: point.failed_count,
            failed: &point.failed,
            unrestored_topics: &point.unrestored_topics,
        }
    }
}
