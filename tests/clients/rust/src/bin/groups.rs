//! Rust services that share their work through rust-rdkafka: `groups BOOTSTRAP [GROUP]`.

use std::{
    collections::BTreeSet,
    env, io, panic,
    process::{self, Command, Stdio},
    sync::{Arc, Mutex, MutexGuard},
    thread,
    time::{Duration, Instant},
};

use rdkafka::{
    ClientConfig, ClientContext, Message, Offset, TopicPartitionList,
    admin::{AdminClient, AdminOptions, NewTopic, TopicReplication},
    client::DefaultClientContext,
    consumer::{BaseConsumer, CommitMode, Consumer, ConsumerContext, Rebalance},
    error::KafkaError,
    producer::{BaseProducer, BaseRecord, Producer},
    types::RDKafkaErrorCode,
};

/// Partitions of a topic: two members can share them evenly, and three.
const PARTITIONS: usize = 6;
/// Records written to each partition at a time.
const EACH: i64 = 20;
const PATIENCE: Duration = Duration::from_secs(30);

fn main() {
    // A member that is dropped while a panic unwinds waits for ever for callbacks.
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panicked| {
        report(panicked);
        process::abort();
    }));
    let mut arguments = env::args().skip(1);
    let bootstrap = arguments.next().expect("usage: groups BOOTSTRAP [GROUP]");
    let program =
        Program { admin: config(&bootstrap).create().expect("an admin client"), bootstrap };
    if let Some(group) = arguments.next() {
        program.joins_to_be_killed(&group);
    }
    program.members_come_and_go("range");
    program.members_come_and_go("cooperative-sticky");
    program.static_members_come_back();
    program.the_killed_is_replaced();
    program.offsets_are_moved_and_forgotten();
    program.a_pattern_finds_what_comes_later();
    println!("all good");
}

fn config(bootstrap: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", bootstrap);
    config
}

/// A topic, the group of the same name, and what its members do here.
#[derive(Clone)]
struct Group {
    name: String,
    seen: Arc<Mutex<Seen>>,
}

/// The state of each partition: its owner, how often it was assigned, and the offsets up to which
/// records were produced and consumed.
#[derive(Clone, Default)]
struct Seen {
    owners: [Option<String>; PARTITIONS],
    given: [usize; PARTITIONS],
    written: [i64; PARTITIONS],
    consumed: [i64; PARTITIONS],
}

impl Group {
    fn new(name: &str) -> Group {
        Group { name: name.to_owned(), seen: Arc::default() }
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().expect("nobody panics with it")
    }
}

/// A member as librdkafka calls it back. A panic in there ends the process, as it should.
struct Membership {
    group: Group,
    name: String,
}

impl ClientContext for Membership {}

impl ConsumerContext for Membership {
    fn pre_rebalance(&self, consumer: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        let Rebalance::Revoke(partitions) = rebalance else { return };
        self.commits(consumer);
        for partition in partitions.elements() {
            let owner = self.group.seen().owners[partition.partition() as usize].take();
            assert_eq!(owner.as_ref(), Some(&self.name), "who gives back what it owns");
        }
    }

    fn post_rebalance(&self, _: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        let Rebalance::Assign(partitions) = rebalance else { return };
        for partition in partitions.elements() {
            let partition = partition.partition() as usize;
            let mut seen = self.group.seen();
            let owner = seen.owners[partition].replace(self.name.clone());
            assert_eq!(owner, None, "who owns {partition} before {}", self.name);
            seen.given[partition] += 1;
        }
    }
}

struct Member {
    name: String,
    group: Group,
    consumer: BaseConsumer<Membership>,
}

impl Member {
    fn commits(&self) {
        self.consumer.context().commits(&self.consumer);
    }

    fn poll(&self) {
        let Some(message) = self.consumer.poll(Duration::from_millis(20)) else { return };
        let message = message.expect("a record");
        let partition = message.partition() as usize;
        let mut seen = self.group.seen();
        assert_eq!(seen.owners[partition].as_ref(), Some(&self.name), "who consumes {partition}");
        assert_eq!(message.offset(), seen.consumed[partition], "what is consumed of {partition}");
        seen.consumed[partition] += 1;
        self.consumer.store_offset_from_message(&message).expect("an offset to commit");
    }
}

impl Membership {
    fn commits(&self, consumer: &BaseConsumer<Self>) {
        match consumer.commit_consumer_state(CommitMode::Sync) {
            Ok(()) | Err(KafkaError::ConsumerCommit(RDKafkaErrorCode::NoOffset)) => {}
            Err(error) => panic!("{}: {error}", self.name),
        }
    }
}

struct Program {
    bootstrap: String,
    admin: AdminClient<DefaultClientContext>,
}

impl Program {
    /// Checks that every record is consumed once while members join and leave.
    fn members_come_and_go(&self, assignor: &str) {
        let group = self.creates(&format!("rust-{assignor}"), PARTITIONS);
        let joins = |name| self.joins(&group, name, &[("partition.assignment.strategy", assignor)]);
        self.produces(&group);
        let first = joins("first");
        settles(&group, &[&first]);
        let (second, third) = (joins("second"), joins("third"));
        self.produces(&group);
        settles(&group, &[&first, &second, &third]);
        self.produces(&group);
        drop(second);
        settles(&group, &[&first, &third]);
        // One that is dropped while the group rebalances commits nothing.
        first.commits();
        third.commits();
        drop(first);
        drop(third);
        self.produces(&group);
        settles(&group, &[&joins("fourth")]); // goes on from what the others committed
    }

    /// Checks that a static member's restart does not affect other members, whether or not it is
    /// the group leader.
    fn static_members_come_back(&self) {
        let group = self.creates("rust-static", PARTITIONS);
        let joins = |name| self.joins(&group, name, &[("group.instance.id", name)]);
        let names = ["first", "second"];
        let mut members = names.map(joins);
        settles(&group, &members.each_ref());
        for (number, name) in names.into_iter().enumerate() {
            let mut expected = group.seen().clone();
            let [first, second] = members;
            let stays = if number == 0 {
                drop(first);
                second
            } else {
                drop(second);
                first
            };
            let back = joins(name);
            members = if number == 0 { [back, stays] } else { [stays, back] };
            settles(&group, &members.each_ref());
            for (owner, given) in expected.owners.iter().zip(&mut expected.given) {
                *given += usize::from(owner.as_deref() == Some(name));
            }
            let seen = group.seen();
            assert_eq!(seen.owners, expected.owners, "owners after {name} came back");
            assert_eq!(seen.given, expected.given, "times given after {name} came back");
        }
    }

    fn the_killed_is_replaced(&self) {
        let group = self.creates("rust-killed", PARTITIONS);
        // Every partition gets a committed offset. When a partition without one returns to a
        // consumer, librdkafka 2.12 may fetch it before the offset reset, and again afterwards.
        self.produces(&group);
        let survivor = self.joins(&group, "survivor", &[]);
        settles(&group, &[&survivor]);
        let program = env::current_exe().expect("a program has a path");
        let mut other = Command::new(program);
        let other = other.args([&self.bootstrap, &group.name]).stdin(Stdio::piped());
        let mut other = other.spawn().expect("another process");
        until(&group, &[&survivor], || {
            group.seen().owners.iter().flatten().count() == PARTITIONS / 2
        });
        other.kill().expect("a child of ours");
        other.wait().expect("a child of ours");
        self.produces(&group);
        settles(&group, &[&survivor]);
    }

    fn joins_to_be_killed(&self, group: &str) -> ! {
        thread::spawn(|| {
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
            process::exit(0); // at the latest with its parent
        });
        let killed = self.joins(&Group::new(group), "killed", &[("session.timeout.ms", "1000")]);
        loop {
            killed.poll();
        }
    }

    fn offsets_are_moved_and_forgotten(&self) {
        let group = self.creates("rust-moved", PARTITIONS);
        self.produces(&group);
        // A consumer that joins nothing.
        let mover: BaseConsumer = self.consumer(&group.name).create().expect("a consumer");
        let mut moved = TopicPartitionList::new();
        moved.add_partition_offset(&group.name, 0, Offset::Offset(5)).expect("a valid offset");
        mover.commit(&moved, CommitMode::Sync).expect("committed");
        group.seen().consumed[0] = 5;
        let member = self.joins(&group, "member", &[]);
        settles(&group, &[&member]);
        member.consumer.seek(&group.name, 1, Offset::Offset(7), PATIENCE).expect("sought");
        group.seen().consumed[1] = 7;
        settles(&group, &[&member]);
        assert_eq!(self.described(&group), ("Stable".to_owned(), 1));
        assert_eq!(self.deletes(&group), Err(RDKafkaErrorCode::NonEmptyGroup));
        drop(member);
        assert_eq!(self.described(&group), ("Empty".to_owned(), 0));
        assert_eq!(self.committed(&group), [Offset::Offset(EACH); PARTITIONS]);
        assert_eq!(self.deletes(&group), Ok(()));
        assert_eq!(self.committed(&group), [Offset::Invalid; PARTITIONS]);
    }

    fn described(&self, group: &Group) -> (String, usize) {
        let listed = self.admin.inner().fetch_group_list(Some(&group.name), PATIENCE);
        let listed = listed.expect("groups");
        (listed.groups()[0].state().to_owned(), listed.groups()[0].members().len())
    }

    fn deletes(&self, group: &Group) -> Result<(), RDKafkaErrorCode> {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let deleted = self.admin.delete_groups(&[&group.name], &AdminOptions::new());
        let deleted = runtime.block_on(deleted).expect("an answer").remove(0);
        deleted.map(|_| ()).map_err(|(_, error)| error)
    }

    fn committed(&self, group: &Group) -> [Offset; PARTITIONS] {
        let consumer: BaseConsumer = self.consumer(&group.name).create().expect("a consumer");
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_range(&group.name, 0, PARTITIONS as i32 - 1);
        let committed = consumer.committed_offsets(partitions, PATIENCE).expect("offsets");
        let offsets: Vec<_> = committed.elements().iter().map(|found| found.offset()).collect();
        offsets.try_into().expect("an offset for each partition")
    }

    fn a_pattern_finds_what_comes_later(&self) {
        let mut config = self.consumer("rust-patterns");
        config.set("topic.metadata.refresh.interval.ms", "200");
        let consumer: BaseConsumer = config.create().expect("a consumer");
        let mut expected = BTreeSet::new();
        for topic in ["rust-pattern-a", "rust-pattern-b"] {
            self.creates(topic, 1);
            // librdkafka reports a pattern that matches no topic as an error.
            if expected.is_empty() {
                consumer.subscribe(&["^rust-pattern-.*"]).expect("subscribed");
            }
            expected.insert(topic.to_owned());
            let deadline = Instant::now() + PATIENCE;
            loop {
                let owned = consumer.assignment().expect("an assignment");
                let owned: BTreeSet<_> =
                    owned.elements().iter().map(|found| found.topic().to_owned()).collect();
                if owned == expected {
                    break;
                }
                assert!(Instant::now() < deadline, "expected {expected:?}, saw {owned:?}");
                let polled = consumer.poll(Duration::from_millis(20));
                assert_eq!(polled.map(|polled| polled.map(drop)), None, "nothing was written");
            }
        }
    }

    fn creates(&self, name: &str, partitions: usize) -> Group {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let topic = NewTopic::new(name, partitions as i32, TopicReplication::Fixed(1));
        let created = self.admin.create_topics([&topic], &AdminOptions::new());
        assert_eq!(runtime.block_on(created).expect("an answer"), [Ok(name.to_owned())]);
        Group::new(name)
    }

    fn produces(&self, group: &Group) {
        let producer: BaseProducer = config(&self.bootstrap).create().expect("a producer");
        for number in 0..EACH as usize * PARTITIONS {
            let record = BaseRecord::<(), str>::to(&group.name).payload("work");
            let sent = producer.send(record.partition((number % PARTITIONS) as i32));
            sent.map_err(|(error, _)| error).expect("room in the queue");
        }
        producer.flush(PATIENCE).expect("everything is acknowledged");
        group.seen().written.iter_mut().for_each(|written| *written += EACH);
    }

    fn consumer(&self, group: &str) -> ClientConfig {
        let mut config = config(&self.bootstrap);
        config.set("group.id", group).set("auto.offset.reset", "earliest");
        config.set("heartbeat.interval.ms", "100").set("fetch.wait.max.ms", "50");
        // What has been consumed is committed, not what has been handed over.
        config.set("enable.auto.commit", "false").set("enable.auto.offset.store", "false");
        config
    }

    fn joins(&self, group: &Group, name: &str, settings: &[(&str, &str)]) -> Member {
        let mut config = self.consumer(&group.name);
        for (name, value) in settings {
            config.set(*name, *value);
        }
        let membership = Membership { group: group.clone(), name: name.to_owned() };
        let consumer = config.create_with_context(membership).expect("a consumer");
        let member = Member { name: name.to_owned(), group: group.clone(), consumer };
        member.consumer.subscribe(&[&group.name]).expect("subscribed");
        member
    }
}

/// Polls until exactly these members share all partitions and have consumed everything.
fn settles(group: &Group, members: &[&Member]) {
    until(group, members, || {
        let seen = group.seen();
        let owners: BTreeSet<_> = seen.owners.iter().map(Option::as_deref).collect();
        let members: BTreeSet<_> = members.iter().map(|member| Some(&*member.name)).collect();
        owners == members && seen.consumed == seen.written
    });
}

fn until(group: &Group, members: &[&Member], holds: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !holds() {
        let Seen { owners, written, consumed, .. } = group.seen().clone();
        assert!(
            Instant::now() < deadline,
            "{}: {owners:?} consumed {consumed:?} of {written:?}",
            group.name,
        );
        members.iter().for_each(|member| member.poll());
    }
}
