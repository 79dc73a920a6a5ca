//! The loads: each finds its topic, deals its client loops out and judges what came of them.

mod batch;
mod codec;
mod connection;
mod consume;
mod content;
mod deal;
mod drive;
mod metadata;
mod pacer;
mod produce;
#[cfg(feature = "rdkafka")]
pub(crate) mod rdkafka;
mod seats;
pub(crate) mod topic;
mod written;

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};

use crate::{
    args::{AcksArg, BrokerArgs, LoadArgs, Mode},
    measure::{collect::latency, stats::Counts},
    progress::Progress,
    report::{Run, Storage},
    requests::Place,
    run::runtime,
    stop, storage,
};
use drive::{Driven, drive};
use seats::Plan;
use topic::{SETTLE_TIME, Topic};

/// Rest before partitions are asked again how far they reach.
const SETTLE_PAUSE: Duration = Duration::from_millis(50);
/// A thread that is busier has no time left for a faster broker: percent of one processor.
const CPU_PERCENT_MAX: f64 = 90.0;
const BUSIEST_THREAD: &str = "its busiest thread (--threads)";

/// Runs a load at one concurrency on one topic. Says too how the broker keeps that.
pub(crate) fn measure(
    args: &LoadArgs,
    concurrency: usize,
    topic: &str,
    broker: &BrokerArgs,
    progress: Progress,
) -> Result<(Run, Storage)> {
    args.check(concurrency)?;
    let topic = runtime()?.block_on(topic::open_topic(args, topic))?;
    // Nobody needs it to go on.
    let storage = runtime()?.block_on(storage_of(args, &topic.name, broker)).unwrap_or_default();
    let mut measured = measure_on(args, concurrency, &topic, broker, progress);
    if topic.first_produce_ms.is_some()
        && !args.keep_topic
        && let Err(error) = runtime()?.block_on(topic::delete_topic(args, &topic.name))
        && let Ok(run) = &mut measured
    {
        run.problems.push(format!("topic {} is left behind: {error:#}", topic.name));
    }
    Ok((measured?, storage))
}

async fn storage_of(args: &LoadArgs, topic: &str, broker: &BrokerArgs) -> Result<Storage> {
    storage::ask(&topic::connect(&args.bootstrap_servers).await?, topic, broker.pid).await
}

fn measure_on(
    args: &LoadArgs,
    concurrency: usize,
    topic: &Topic,
    broker: &BrokerArgs,
    progress: Progress,
) -> Result<Run> {
    let offsets = |place| runtime()?.block_on(topic::offsets(&topic.leaders, &topic.name, place));
    let (starts, ends) = (offsets(Place::Start)?, offsets(Place::End)?);
    let empty = args.mode == Mode::Consume && starts == ends;
    ensure!(!empty, "topic {} is empty: there is nothing to read", topic.name);
    let plan = Plan { args, topic, concurrency, starts: &starts, ends: &ends };
    let (connections, driven) = drive_clients(&plan, broker, progress)?;
    let mut problems = problems(&plan, &driven, || offsets(Place::End));
    let tool_cpu_percent = driven.tool_cpu_percent();
    let notes = notes(args, &driven);
    let broker = driven.broker.unwrap_or_else(|error| {
        problems.push(format!("the broker could not be watched to the end: {error:#}"));
        None
    });
    let counts = driven.collector.totals();
    Ok(Run {
        concurrency: u32::try_from(concurrency)?,
        connections: u32::try_from(connections)?,
        seconds: driven.seconds,
        partitions: u32::try_from(topic.leaders.len())?,
        first_produce_ms: topic.first_produce_ms,
        first_produce_of_loops_ms: topic
            .first_produce_ms
            .and(counts.first_produce_us.as_ref())
            .map(latency),
        late_ms: counts.late_us.as_ref().map(latency),
        tool_cpu_percent: Some(tool_cpu_percent),
        skipped: counts.skipped.values().sum(),
        operations: driven.collector.measured()?,
        errors: counts.errors.clone(),
        problems,
        notes,
        broker,
    })
}

/// What does not add up.
fn problems(
    plan: &Plan<'_>,
    driven: &Driven,
    ends_now: impl Fn() -> Result<BTreeMap<i32, i64>>,
) -> Vec<String> {
    let (args, counts) = (plan.args, driven.collector.totals());
    let mut problems = Vec::new();
    if stop::is_asked() {
        let (measured, meant) = (driven.seconds, args.duration.as_secs_f64());
        problems.push(format!("stopped after {measured:.1} of {meant:.1} s"));
    }
    if args.mode.writes() && args.acks != AcksArg::None {
        problems.extend(match settled_ends(&counts.acknowledged, plan.ends, ends_now) {
            Ok(ends_now) => check_offsets(counts, plan.ends, &ends_now),
            Err(error) => vec![format!("what was written could not be checked: {error:#}")],
        });
    }
    if args.mode.reads_along() {
        problems.extend(check_read(counts));
    }
    if args.mode == Mode::Consume && counts.read.values().all(|records| *records == 0) {
        problems.push("the topic is not empty, and not one record of it was read".to_owned());
    }
    problems
}

/// What to bear in mind when reading the figures, though nothing is wrong.
fn notes(args: &LoadArgs, driven: &Driven) -> Vec<String> {
    let mut notes = Vec::new();
    let cpu_percent = driven.tool_cpu_percent();
    let (who, processors) = measured_threads(args);
    if cpu_percent > CPU_PERCENT_MAX * processors {
        notes.push(format!(
            "the load tool may be the limit and not the broker: {who} used {cpu_percent:.0} % of a \
             processor"
        ));
    }
    let (left, seconds) = (driven.collector.totals().left, driven.seconds);
    if args.reads_once() && left > 0 {
        notes.push(format!(
            "the topic was not read to its end: {left} offsets were left after {seconds:.1} s \
             (--duration)"
        ));
    }
    notes
}

/// Whose processor time the tool's is, and how many processors they may use.
#[cfg(feature = "rdkafka")]
fn measured_threads(args: &LoadArgs) -> (&'static str, f64) {
    if args.client.is_own() {
        return (BUSIEST_THREAD, 1.0);
    }
    let processors = thread::available_parallelism().map_or(1.0, |some| some.get() as f64);
    ("all its threads and librdkafka's", processors)
}

#[cfg(not(feature = "rdkafka"))]
fn measured_threads(_: &LoadArgs) -> (&'static str, f64) {
    (BUSIEST_THREAD, 1.0)
}

/// Loads the broker with the client that was asked for; gives the number of its connections too.
fn drive_clients(
    plan: &Plan<'_>,
    broker: &BrokerArgs,
    progress: Progress,
) -> Result<(usize, Driven)> {
    #[cfg(feature = "rdkafka")]
    if !plan.args.client.is_own() {
        return rdkafka::drive(plan, broker, progress);
    }
    let seats = plan.seats()?;
    Ok((seats.len(), drive(seats, plan.args, broker, progress)?))
}

/// Where partitions end, once that is behind what was acknowledged or time has run out: with
/// `acks=1` the high watermark follows later.
fn settled_ends(
    acknowledged: &BTreeMap<i32, u64>,
    before: &BTreeMap<i32, i64>,
    ends_now: impl Fn() -> Result<BTreeMap<i32, i64>>,
) -> Result<BTreeMap<i32, i64>> {
    let settled = Instant::now() + SETTLE_TIME;
    loop {
        let ends = ends_now()?;
        let grown = |partition| ends.get(partition).map_or(0, |end| end - before[partition]);
        let is_there = |(partition, records): (_, &u64)| grown(partition) >= *records as i64;
        if acknowledged.iter().all(is_there) || Instant::now() > settled {
            return Ok(ends);
        }
        thread::sleep(SETTLE_PAUSE);
    }
}

/// Every acknowledged record has an offset of its own, so partitions grew by at least as many.
fn check_offsets(
    counts: &Counts,
    before: &BTreeMap<i32, i64>,
    after: &BTreeMap<i32, i64>,
) -> Vec<String> {
    let mut problems = Vec::new();
    let of = |counts: &BTreeMap<i32, u64>, partition| {
        i64::try_from(counts.get(partition).copied().unwrap_or(0)).unwrap_or(i64::MAX)
    };
    for (partition, start) in before {
        let there = after.get(partition).map_or(0, |end| end - start);
        let acknowledged = of(&counts.acknowledged, partition);
        let unknown = of(&counts.unknown, partition);
        if there < acknowledged {
            problems.push(format!(
                "partition {partition}: {acknowledged} records were acknowledged, {there} are there"
            ));
        } else if there > acknowledged + unknown && counts.errors.is_empty() {
            problems.push(format!(
                "partition {partition}: {there} records are there, {acknowledged} were \
                 acknowledged; does another producer write to it?"
            ));
        }
    }
    problems
}

/// Consumers that read along have read at least what was acknowledged, or have met what was
/// deleted.
fn check_read(counts: &Counts) -> Vec<String> {
    let of_partition = |(partition, acknowledged): (&i32, &u64)| {
        let of = |counts: &BTreeMap<i32, u64>| counts.get(partition).copied().unwrap_or(0);
        let read = of(&counts.read) + of(&counts.skipped);
        (read < *acknowledged).then(|| {
            format!(
                "partition {partition}: {acknowledged} records were acknowledged, consumers got \
                 {read}"
            )
        })
    };
    counts.acknowledged.iter().filter_map(of_partition).collect()
}
