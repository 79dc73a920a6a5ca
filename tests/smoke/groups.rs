//! Tests consumer groups under `kill -9` of the broker: acknowledged offset commits survive, and no
//! record is skipped.

use std::{
    io::{BufReader, Read as _},
    process::{Child, Stdio},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use tidelog_testkit::by_size;
use tidelog_tests::{
    external_programs::{python, wait_until},
    node::{Node, Options},
    seeded_random::Random,
};

const TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn twenty_members_lose_nothing_while_their_broker_is_killed() {
    let random = Random::new("twenty_members_lose_nothing_while_their_broker_is_killed");
    kill_under_members(options(), by_size(2, 5, 5), random);
}

#[test]
fn twenty_members_lose_nothing_while_their_broker_loses_power() {
    let random = Random::new("twenty_members_lose_nothing_while_their_broker_loses_power");
    kill_under_members(options().power_loss(), by_size(2, 5, 5), random);
}

/// Returns options with segments so small that a restart loads the offsets topic from many of them.
fn options() -> Options {
    Options::default()
        .small_bounds()
        .set("offsets.topic.segment.bytes", "65536")
        .set("group.initial.rebalance.delay.ms", "500")
        .expect_torn_tails()
}

fn kill_under_members(options: Options, kills: u32, mut random: Random) {
    let mut node = Node::start(options);
    let assignor = ["range", "cooperative-sticky"][random.index(2)];
    eprintln!("assigned by {assignor}");
    let mut command = python("tests/clients/python/group_load.py");
    command.args([node.bootstrap().as_str(), assignor]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut members = Members::watch(command.spawn().expect("python runs"));
    for _ in 0..kills {
        members.wait_for_more(&mut random);
        node.kill();
        node.restart();
    }
    members.wait_for_more(&mut random);
    members.finish();
}

/// The Python process that runs the group's members, and the number of progress dots that it has
/// printed.
struct Members {
    child: Child,
    dots: Arc<AtomicUsize>,
    seen: usize,
    stdout: Option<thread::JoinHandle<String>>,
    /// The thread that drains stderr, because the client would block on a full pipe.
    stderr: Option<thread::JoinHandle<String>>,
}

impl Members {
    fn watch(mut child: Child) -> Members {
        let dots = Arc::new(AtomicUsize::new(0));
        let output = child.stdout.take().expect("a piped output");
        let counted = Arc::clone(&dots);
        let logged = thread::spawn(move || {
            let mut text = String::new();
            for byte in BufReader::new(output).bytes().map_while(Result::ok) {
                counted.fetch_add(usize::from(byte == b'.'), Ordering::SeqCst);
                text.push(char::from(byte));
            }
            text
        });
        let mut errors = child.stderr.take().expect("a piped output");
        let stderr = thread::spawn(move || {
            let mut text = Vec::new();
            errors.read_to_end(&mut text).expect("a pipe");
            String::from_utf8_lossy(&text).into_owned()
        });
        Members { child, dots, seen: 0, stdout: Some(logged), stderr: Some(stderr) }
    }

    /// Waits for a random number of further offset commits, a few thousand at most.
    fn wait_for_more(&mut self, random: &mut Random) {
        let wanted = self.seen + 10 * (1 + random.index(2));
        let (child, dots) = (&mut self.child, &self.dots);
        // Each dot has its own timeout, which only a group without progress exceeds.
        for dot in self.seen + 1..=wanted {
            wait_until("more offset commits", TIMEOUT, || {
                assert!(child.try_wait().expect("a child of ours").is_none(), "the members ended");
                dots.load(Ordering::SeqCst) >= dot
            });
        }
        self.seen = dots.load(Ordering::SeqCst);
    }

    fn finish(mut self) {
        drop(self.child.stdin.take());
        let mut status = None;
        wait_until("the members end", TIMEOUT, || {
            status = self.child.try_wait().expect("a child of ours");
            status.is_some()
        });
        let status = status.expect("they have ended");
        let text = |reader: Option<thread::JoinHandle<String>>| {
            reader.expect("it is watched").join().expect("a thread of ours")
        };
        let (logged, stderr) = (text(self.stdout.take()), text(self.stderr.take()));
        assert!(status.success() && logged.ends_with("all good\n"), "{logged}\n{stderr}");
        eprint!("{logged}");
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
