//! Produces through librdkafka instead of our own client: a cross-check of its figures.

use std::{
    collections::BTreeSet,
    rc::Rc,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;
use rdkafka::{
    ClientConfig, ClientContext,
    message::DeliveryResult,
    producer::{BaseRecord, Producer as _, ProducerContext, ThreadedProducer},
    types::RDKafkaErrorCode,
};
use tidelog_types::ErrorCode;

use super::{
    content::Text,
    drive::{ANSWER_TIME, Driven, Line, run_crew},
    pacer::{Pace, Schedule},
    seats::Plan,
};
use crate::{
    args::{BrokerArgs, KeyDistribution, LoadArgs, Mode},
    measure::stats::{Stats, Volume, Window},
    progress::Progress,
    report::Operation,
    stop,
};

/// How long librdkafka waits for a batch to fill. Ours are handed over full, so it never should.
const LINGER_MS: u32 = 5;
/// More than a record takes besides its value, and a request besides its records.
const RECORD_OVERHEAD_BYTES: usize = 64;
const REQUEST_OVERHEAD_BYTES: usize = 1024;
/// What a broker gets to tell a new producer of the topic.
const METADATA_TIME: Duration = Duration::from_secs(10);

/// Refuses what librdkafka is not used for here.
///
/// # Errors
/// Names the flag, and says what would do.
pub(crate) fn check(args: &LoadArgs, concurrency: usize) -> Result<()> {
    let own = "leave it out, or use --client own";
    ensure!(args.mode == Mode::Produce, "--client rdkafka only produces (--mode produce): {own}");
    ensure!(
        args.key_distribution == KeyDistribution::None,
        "--key-distribution with --client rdkafka, which sends records without keys: {own}",
    );
    ensure!(
        args.connections(concurrency) == concurrency && args.threads == 1,
        "--connections or --threads with --client rdkafka, whose producers have their own: {own}",
    );
    Ok(())
}

/// The load's flags in librdkafka's words.
fn config(args: &LoadArgs) -> ClientConfig {
    let compression = args.compression.to_possible_value().expect("none is hidden");
    let batch_bytes = args.batch_records * (args.message_size + RECORD_OVERHEAD_BYTES);
    let request_bytes = (batch_bytes + REQUEST_OVERHEAD_BYTES).to_string();
    let settings = [
        ("client.id", "tidelog-bench".to_owned()),
        ("bootstrap.servers", args.bootstrap_servers.join(",")),
        ("acks", args.acks.wire().to_string()),
        ("request.timeout.ms", args.timeout_ms.to_string()),
        ("enable.idempotence", args.idempotent.to_string()),
        ("max.in.flight.requests.per.connection", args.inflight.to_string()),
        ("compression.type", compression.get_name().to_owned()),
        ("batch.num.messages", args.batch_records.to_string()),
        ("batch.size", request_bytes.clone()),
        ("message.max.bytes", request_bytes),
        ("linger.ms", LINGER_MS.to_string()),
        // What waits is bounded by what is in flight.
        ("queue.buffering.max.messages", "0".to_owned()),
    ];
    settings.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Loads the broker with as many producers as there are client loops. Gives their connections too:
/// each has one to every leader.
pub(super) fn drive(
    plan: &Plan<'_>,
    broker: &BrokerArgs,
    progress: Progress,
) -> Result<(usize, Driven)> {
    let Plan { args, topic, concurrency, .. } = *plan;
    let mut text = Text::new(1);
    let load = Arc::new(Load {
        args: args.clone(),
        topic: topic.name.clone(),
        partitions: topic.leaders.iter().map(|leader| leader.partition).collect(),
        values: (0..args.batch_records).map(|_| text.value(args.message_size)).collect(),
    });
    let pace = args.rate.map(|rate| Pace { rate, connections: concurrency });
    let seat = |place| Seat { load: Arc::clone(&load), pace, place };
    let seats = (0..concurrency).map(seat).collect();
    let leaders: BTreeSet<_> = topic.leaders.iter().map(|leader| leader.address).collect();
    Ok((concurrency * leaders.len(), run_crew(seats, run_producer, args, broker, progress)?))
}

/// What all producers send, and where.
struct Load {
    args: LoadArgs,
    topic: String,
    partitions: Vec<i32>,
    values: Vec<Vec<u8>>,
}

/// A producer to be made.
struct Seat {
    load: Arc<Load>,
    pace: Option<Pace>,
    place: usize,
}

/// Records that are handed over together, a full batch for one partition, which librdkafka sends as
/// one request.
struct Request {
    partition: i32,
    intended: Instant,
    /// Records without a delivery report.
    undelivered: AtomicUsize,
    error: OnceLock<RDKafkaErrorCode>,
}

/// Where librdkafka reports deliveries: requests go on once they are complete, with the time.
struct Deliveries(SyncSender<(Arc<Request>, Instant)>);

impl ClientContext for Deliveries {}

impl ProducerContext for Deliveries {
    type DeliveryOpaque = Arc<Request>;

    fn delivery(&self, result: &DeliveryResult<'_>, request: Arc<Request>) {
        if let Err((error, _)) = result {
            let code = error.rdkafka_error_code().unwrap_or(RDKafkaErrorCode::Fail);
            request.error.get_or_init(|| code);
        }
        if request.undelivered.fetch_sub(1, Ordering::AcqRel) == 1 {
            // Nobody listens any more once the load has run out of patience.
            let _ = self.0.send((request, Instant::now()));
        }
    }
}

/// An independent producer.
struct Producer {
    load: Arc<Load>,
    client: ThreadedProducer<Deliveries>,
    delivered: Receiver<(Arc<Request>, Instant)>,
    /// The partition whose turn it is, by its place in the list.
    turn: usize,
    in_flight: Vec<Arc<Request>>,
    /// Since when there has been room for another request in flight.
    room_since: Instant,
}

fn run_producer(seat: Seat, line: Line) -> Result<()> {
    let made = Producer::new(&seat);
    let Some((mut producer, window, mut stats)) = line.begin(made)? else { return Ok(()) };
    stats.count_all_threads();
    thread::sleep(window.begin.saturating_duration_since(Instant::now()));
    producer.room_since = window.begin;
    let schedule = match seat.pace {
        None => Schedule::closed_loop(window),
        Some(pace) => Schedule::open_loop(window, pace, seat.place, Rc::default()),
    };
    producer.produce(schedule, window, &mut stats)?;
    stats.finish();
    Ok(())
}

impl Producer {
    /// Connects too, so that the first request need not.
    fn new(seat: &Seat) -> Result<Producer> {
        let Seat { load, place, .. } = seat;
        let (sender, delivered) = sync_channel(load.args.inflight);
        let client: ThreadedProducer<_> = config(&load.args)
            .create_with_context(Deliveries(sender))
            .context("librdkafka refuses the load's settings")?;
        let connected = client.client().fetch_metadata(Some(&load.topic), METADATA_TIME);
        connected.context("librdkafka cannot ask for the topic")?;
        Ok(Producer {
            load: Arc::clone(load),
            client,
            delivered,
            turn: place % load.partitions.len(),
            in_flight: Vec::new(),
            room_since: Instant::now(),
        })
    }

    /// Sends whenever a request is due and has room, until the time is up and all is delivered.
    fn produce(&mut self, mut schedule: Schedule, window: Window, stats: &mut Stats) -> Result<()> {
        let patience = window.end + ANSWER_TIME;
        loop {
            let now = Instant::now();
            stats.turn(now);
            let next = schedule.next_time(now);
            let all_sent = next >= window.end || stop::is_asked();
            let all_done = all_sent && self.in_flight.is_empty() && schedule.has_passed(now);
            if now >= patience || all_done {
                break;
            }
            let may_send = !all_sent && self.in_flight.len() < self.load.args.inflight;
            if may_send && next <= now {
                self.send(next)?;
                if schedule.advance() {
                    stats.late(next, now.saturating_duration_since(next.max(self.room_since)));
                }
                continue;
            }
            let until = stats.part_end().unwrap_or(patience);
            let until = if may_send { until.min(next) } else { until };
            if let Ok(delivered) = self.delivered.recv_timeout(until.saturating_duration_since(now))
            {
                self.take(&delivered, stats);
            }
        }
        self.give_up(&schedule, stats);
        Ok(())
    }

    /// Counts what has been left undone.
    fn give_up(&self, schedule: &Schedule, stats: &mut Stats) {
        let now = Instant::now();
        let unanswered = self.in_flight.iter().map(|request| ("NO_ANSWER", request.intended));
        for (name, intended) in schedule.left(now).map(|time| ("NOT_SENT", time)).chain(unanswered)
        {
            stats.unanswered(Operation::Produce, name, intended, now);
        }
    }

    fn send(&mut self, intended: Instant) -> Result<()> {
        let partition = self.load.partitions[self.turn];
        self.turn = (self.turn + 1) % self.load.partitions.len();
        let undelivered = AtomicUsize::new(self.load.values.len());
        let request = Request { partition, intended, undelivered, error: OnceLock::new() };
        let request = Arc::new(request);
        for value in &self.load.values {
            let record = BaseRecord::with_opaque_to(&self.load.topic, Arc::clone(&request));
            let record: BaseRecord<'_, (), _, _> = record.partition(partition).payload(value);
            let sent = self.client.send(record).map_err(|(error, _)| error);
            sent.context("librdkafka does not take a record")?;
        }
        self.in_flight.push(request);
        Ok(())
    }

    fn take(&mut self, (request, now): &(Arc<Request>, Instant), stats: &mut Stats) {
        if self.in_flight.len() == self.load.args.inflight {
            self.room_since = *now;
        }
        self.in_flight.retain(|sent| !Arc::ptr_eq(sent, request));
        if let Some(error) = request.error.get() {
            stats.failed_by(Operation::Produce, name_of(*error));
            return;
        }
        let records = self.load.values.len() as u64;
        let volume = Volume { records, bytes: records * self.load.args.message_size as u64 };
        stats.acknowledged(request.partition, records);
        stats.answered(Operation::Produce, request.intended, *now, volume);
    }
}

/// Kafka's name of an error that the broker told; librdkafka's of its own.
fn name_of(error: RDKafkaErrorCode) -> String {
    let told = i16::try_from(error as i32).ok().and_then(ErrorCode::from_wire);
    told.map_or_else(|| error.to_string(), ErrorCode::name)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        load: LoadArgs,
    }

    fn load(flags: &str) -> LoadArgs {
        Cli::parse_from(["bench", "--client", "rdkafka"].into_iter().chain(flags.split(' '))).load
    }

    #[test]
    fn flags_become_settings_that_librdkafka_knows() {
        let cases = [
            ("--bootstrap-servers a:1,b:2", "bootstrap.servers", "a:1,b:2"),
            ("--acks all", "acks", "-1"),
            ("--acks 1", "acks", "1"),
            ("--acks 0", "acks", "0"),
            ("--timeout-ms 700", "request.timeout.ms", "700"),
            ("--idempotent", "enable.idempotence", "true"),
            ("--acks all", "enable.idempotence", "false"),
            ("--inflight 3", "max.in.flight.requests.per.connection", "3"),
            ("--compression none", "compression.type", "none"),
            ("--compression gzip", "compression.type", "gzip"),
            ("--compression snappy", "compression.type", "snappy"),
            ("--compression lz4", "compression.type", "lz4"),
            ("--compression zstd", "compression.type", "zstd"),
            ("--batch-records 7", "batch.num.messages", "7"),
            // 20 records of 100,000 bytes, each with 64 about it, and 1,024 about them all.
            ("--batch-records 20 --message-size 100000", "batch.size", "2002304"),
            ("--batch-records 20 --message-size 100000", "message.max.bytes", "2002304"),
        ];
        for (flags, name, value) in cases {
            let config = config(&load(flags));
            assert_eq!(config.get(name), Some(value), "{name} by {flags}");
            config.create_native_config().unwrap_or_else(|error| panic!("{flags}: {error}"));
        }
    }

    #[test]
    fn what_librdkafka_is_not_used_for_is_refused() {
        let refused = [
            "--mode consume",
            "--mode metadata",
            "--mode round-trip",
            "--key-distribution zipf",
            "--connections 2",
            "--threads 2",
        ];
        for flags in refused {
            let error = load(flags).check(4).expect_err(flags).to_string();
            let (flag, _) = flags.split_once(' ').expect("a flag and its value");
            assert!(error.contains(flag) && error.contains("--client own"), "{flags}: {error}");
        }
        load("--connections 4").check(4).expect("as many as there are producers");
    }

    #[test]
    fn errors_have_kafkas_names_where_the_broker_told_them() {
        let told = RDKafkaErrorCode::NotEnoughReplicas;
        assert_eq!(name_of(told), "NOT_ENOUGH_REPLICAS");
        let own = name_of(RDKafkaErrorCode::MessageTimedOut);
        assert_eq!(own, "MessageTimedOut (Local: Message timed out)");
    }
}
