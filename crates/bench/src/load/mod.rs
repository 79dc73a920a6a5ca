//! Runs a workload: prepares the topic, assigns client loops to connections, and validates the
//! results.

mod batch_crc;
mod connection;
mod connection_assignment;
mod connection_plan;
mod consume;
mod fetch_session;
mod load_threads;
mod metadata_request_loop;
mod pacer;
mod produce;
mod produce_progress;
mod produce_request;
mod produce_template;
#[cfg(feature = "rdkafka")]
pub(crate) mod rdkafka_producer;
mod record_generator;
mod response_parser;
pub(crate) mod topic_admin;
mod topic_set;
pub(crate) mod transactions;

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use tidelog_client::MISSING_RIGHT_REMEDY;

use crate::{
    args::{AcksArg, BrokerArgs, LoadArgs, Mode},
    durability_probe,
    measure::{
        backlog_meter::BacklogMeter, partition_counts::PartitionCounts, stats_collector::latency,
        thread_stats::Counts,
    },
    progress_display::Progress,
    report::{Run, Storage},
    request_builders::OffsetSpec,
    run::runtime,
    shutdown_signal,
};
use connection_plan::LoadPlan;
use load_threads::{LoadResult, drive};
use topic_admin::{CATCH_UP_TIMEOUT, Topics};
use topic_set::TopicSet;

/// The interval between ListOffsets polls while waiting for the high watermark to catch up.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The CPU use of a load thread, in percent of one core, above which the tool itself may be the
/// bottleneck.
const CPU_PERCENT_MAX: f64 = 90.0;
const BUSIEST_THREAD: &str = "its busiest thread (--threads)";

/// Runs a workload at one concurrency, on `topic` or on topics named after it. Also returns the
/// broker's durability settings.
pub(crate) fn measure(
    args: &LoadArgs,
    concurrency: usize,
    topic: &str,
    broker: &BrokerArgs,
    progress: Progress,
) -> Result<(Run, Storage)> {
    args.check(concurrency)?;
    let (names, mut created) = (args.topic_names(topic), Vec::new());
    let topics = match runtime()?.block_on(topic_admin::open_topics(args, &names, &mut created)) {
        Ok(topics) => topics,
        Err(error) => {
            // The original error matters more than a leftover topic.
            let _ = delete_topics(args, &created);
            return Err(error);
        }
    };
    // The durability settings are informational, so a failed lookup does not stop the run.
    let storage = runtime()?.block_on(storage_of(args, &names[0], broker)).unwrap_or_default();
    let measured = measure_on(args, concurrency, &topics, broker, progress);
    let left_behind = if args.keep_topic { None } else { delete_topics(args, &created)? };
    let mut run = measured?;
    run.problems.extend(left_behind);
    Ok((run, storage))
}

/// Deletes the topics that the run created. Returns a problem for those that remain.
fn delete_topics(args: &LoadArgs, created: &[String]) -> Result<Option<String>> {
    if created.is_empty() {
        return Ok(None);
    }
    Ok(runtime()?.block_on(topic_admin::delete_topics(args, created)))
}

async fn storage_of(args: &LoadArgs, topic: &str, broker: &BrokerArgs) -> Result<Storage> {
    let client = topic_admin::connect(args).await?;
    durability_probe::probe(&client, &args.client_config(), topic, broker.pid).await
}

fn measure_on(
    args: &LoadArgs,
    concurrency: usize,
    topics: &Topics,
    broker: &BrokerArgs,
    progress: Progress,
) -> Result<Run> {
    let offsets = |spec| runtime()?.block_on(topic_admin::offsets(args, topics, spec));
    let (starts, ends) = (offsets(OffsetSpec::Start)?, offsets(OffsetSpec::End)?);
    let empty = args.mode == Mode::Consume && starts == ends;
    ensure!(!empty, "topic {} is empty: there is nothing to read", topics.set.first());
    let backlog = args.backlog.map(|_| BacklogMeter::default());
    let plan = LoadPlan { args, topics, concurrency, starts: &starts, ends: &ends, backlog };
    let (connections, driven) = drive_clients(&plan, broker, progress)?;
    let mut problems = problems(&plan, &driven, || offsets(OffsetSpec::End));
    let tool_cpu_percent = driven.tool_cpu_percent();
    let backlog = plan.backlog.and_then(|meter| meter.result(driven.ended));
    let mut notes = notes(args, &driven);
    if backlog.is_some_and(|backlog| !backlog.is_drained) {
        notes.push(
            "the backlog was not drained while the producers ran; raise --duration".to_owned(),
        );
    }
    let broker = driven.broker.unwrap_or_else(|error| {
        problems.push(format!("monitoring the broker failed during the run: {error:#}"));
        None
    });
    let counts = driven.collector.totals();
    Ok(Run {
        concurrency: u32::try_from(concurrency)?,
        connections: u32::try_from(connections)?,
        seconds: driven.seconds,
        partitions: u32::try_from(topics.set.partitions_per_topic)?,
        first_produce_ms: topics.first_produce_ms,
        first_produce_of_loops_ms: topics
            .first_produce_ms
            .and(counts.first_produce_us.as_ref())
            .map(latency),
        late_ms: counts.late_us.as_ref().map(latency),
        tool_cpu_percent: Some(tool_cpu_percent),
        skipped: counts.skipped.total(),
        acknowledged_records: counts.acknowledged.total(),
        backlog,
        operations: driven.collector.measured()?,
        errors: counts.errors.clone(),
        problems,
        notes,
        broker,
    })
}

/// Returns the inconsistencies found in a run, such as acknowledged records that are missing.
fn problems(
    plan: &LoadPlan<'_>,
    result: &LoadResult,
    ends_now: impl Fn() -> Result<BTreeMap<i32, i64>>,
) -> Vec<String> {
    let (args, counts) = (plan.args, result.collector.totals());
    let mut problems = Vec::new();
    if shutdown_signal::is_requested() {
        let (measured, planned) = (result.seconds, args.duration.as_secs_f64());
        problems.push(format!("stopped after {measured:.1} of {planned:.1} s"));
    }
    if counts.errors.keys().any(|name| name.ends_with("AUTHORIZATION_FAILED")) {
        problems.push(format!("the client is not authorized; {MISSING_RIGHT_REMEDY}"));
    }
    if args.mode.writes() && args.acks != AcksArg::None {
        problems.extend(match await_end_offsets(&counts.acknowledged, plan.ends, ends_now) {
            Ok(ends_now) => check_offsets(&plan.topics.set, counts, plan.ends, &ends_now),
            Err(error) => {
                vec![format!("cannot check the log end offsets after the run: {error:#}")]
            }
        });
    }
    if args.mode.consumes_concurrently() {
        problems.extend(check_read(plan, counts));
    }
    if args.mode == Mode::Consume && counts.read.total() == 0 {
        problems.push("the topic is not empty, and not one record of it was read".to_owned());
    }
    problems
}

/// Returns caveats that affect how to read the results but are not errors.
fn notes(args: &LoadArgs, result: &LoadResult) -> Vec<String> {
    let mut notes = Vec::new();
    let cpu_percent = result.tool_cpu_percent();
    let (who, processors) = measured_threads(args);
    if cpu_percent > CPU_PERCENT_MAX * processors {
        notes.push(format!(
            "the load tool may be the limit on throughput, rather than the broker: {who} used \
             {cpu_percent:.0} % of a processor"
        ));
    }
    if let throttled @ 1.. = result.collector.totals().throttled {
        notes.push(format!("a quota limits this load: the broker throttled {throttled} responses"));
    }
    let (left, seconds) = (result.collector.totals().unread, result.seconds);
    if args.reads_once() && left > 0 {
        notes.push(format!(
            "the topic was not read to its end: {left} offsets were left after {seconds:.1} s; \
             raise --duration"
        ));
    }
    notes
}

/// Returns a description of the threads whose CPU time is measured, and the number of cores that
/// they can use.
#[cfg(feature = "rdkafka")]
fn measured_threads(args: &LoadArgs) -> (&'static str, f64) {
    if args.client.is_own() {
        return (BUSIEST_THREAD, 1.0);
    }
    let processors = thread::available_parallelism().map_or(1.0, |some| some.get() as f64);
    ("the tool's and librdkafka's threads together", processors)
}

#[cfg(not(feature = "rdkafka"))]
fn measured_threads(_: &LoadArgs) -> (&'static str, f64) {
    (BUSIEST_THREAD, 1.0)
}

/// Runs the workload with the selected client, and returns the connection count and the result.
fn drive_clients(
    plan: &LoadPlan<'_>,
    broker: &BrokerArgs,
    progress: Progress,
) -> Result<(usize, LoadResult)> {
    #[cfg(feature = "rdkafka")]
    if !plan.args.client.is_own() {
        return rdkafka_producer::drive(plan, broker, progress);
    }
    if plan.args.mode == Mode::Transactions {
        return transactions::drive(plan, broker, progress);
    }
    let specs = plan.connection_specs()?;
    Ok((specs.len(), drive(specs, plan.args, broker, progress)?))
}

/// Polls the end offsets until they cover all acknowledged records or the timeout expires. With
/// `acks=1` the high watermark lags behind the acknowledgements.
fn await_end_offsets(
    acknowledged: &PartitionCounts,
    before: &BTreeMap<i32, i64>,
    ends_now: impl Fn() -> Result<BTreeMap<i32, i64>>,
) -> Result<BTreeMap<i32, i64>> {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        let ends = ends_now()?;
        let grown = |partition| ends.get(&partition).map_or(0, |end| end - before[&partition]);
        let is_covered = |(partition, records)| grown(partition) >= records as i64;
        if acknowledged.iter().all(is_covered) || Instant::now() > deadline {
            return Ok(ends);
        }
        thread::sleep(CATCH_UP_POLL_INTERVAL);
    }
}

/// Checks that each partition's end offset grew by at least its number of acknowledged records, and
/// reports unexplained extra records.
fn check_offsets(
    topics: &TopicSet,
    counts: &Counts,
    before: &BTreeMap<i32, i64>,
    after: &BTreeMap<i32, i64>,
) -> Vec<String> {
    let mut problems = Vec::new();
    let of = |counts: &PartitionCounts, partition: &i32| {
        i64::try_from(counts.get(*partition)).unwrap_or(i64::MAX)
    };
    for (partition, start) in before {
        let there = after.get(partition).map_or(0, |end| end - start);
        let acknowledged = of(&counts.acknowledged, partition);
        let unknown = of(&counts.unknown, partition);
        let partition = topics.describe(*partition);
        if there < acknowledged {
            problems.push(format!(
                "{partition}: {acknowledged} records were acknowledged, but the log grew by \
                 {there}"
            ));
        } else if there > acknowledged + unknown && counts.errors.is_empty() {
            problems.push(format!(
                "{partition}: the log grew by {there} records, but {acknowledged} were \
                 acknowledged; does another producer write to it?"
            ));
        }
    }
    problems
}

/// Checks that the tailing consumers read every acknowledged record, or skipped it because it was
/// deleted.
fn check_read(plan: &LoadPlan<'_>, counts: &Counts) -> Vec<String> {
    let of_partition = |(&partition, start): (&i32, &i64)| {
        let older = start.abs_diff(plan.ends[&partition]);
        let acknowledged = older + counts.acknowledged.get(partition);
        let read = counts.read.get(partition) + counts.skipped.get(partition);
        (read < acknowledged).then(|| {
            let partition = plan.topics.set.describe(partition);
            format!("{partition}: {acknowledged} records were acknowledged, consumers got {read}")
        })
    };
    plan.tail_starts().iter().filter_map(of_partition).collect()
}
