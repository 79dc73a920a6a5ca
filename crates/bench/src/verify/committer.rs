//! Commits how far a consumer has read, as its group's offset, and asks for it again.

use std::{
    cell::Cell,
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use tidelog_client::{Client, check_code};

use super::{
    RETRY_PAUSE,
    history::{GroupOffsets, OffsetCommit, OffsetFetch, Reader},
    load::Load,
};
use crate::requests::{self, Coordinated, OFFSET_COMMIT_VERSION, OFFSET_FETCH_VERSION, topic_name};

/// From one commit to the next: there is mostly one that a broker has just acknowledged when it is
/// killed.
const COMMIT_PAUSE: Duration = Duration::from_millis(20);
/// Commits until the offset is asked for again, besides on each new connection and at the end.
const COMMITS_BETWEEN_FETCHES: u32 = 10;

/// Who commits for one consumer in one partition. The group is the consumer's own, and has no
/// members.
pub(super) struct Committer {
    load: Rc<Load>,
    partition: i32,
    group: String,
    /// How far the consumer has read.
    progress: Rc<Cell<i64>>,
    last_answer: Instant,
    seen: GroupOffsets,
}

impl Committer {
    pub fn new(
        load: Rc<Load>,
        partition: i32,
        consumer: u32,
        progress: Rc<Cell<i64>>,
    ) -> Committer {
        let (group, last_answer) = (format!("{}-{consumer}", load.topic), load.start);
        let reader = Reader::Along(consumer);
        let seen = GroupOffsets { reader, commits: Vec::new(), fetches: Vec::new() };
        Committer { load, partition, group, progress, last_answer, seen }
    }

    /// Commits until the load is over, and once more then.
    pub async fn run(mut self) -> (i32, GroupOffsets) {
        let load = Rc::clone(&self.load);
        while let Err(error) = self.connect_and_commit().await {
            load.trouble(&error);
            let waited = self.last_answer.elapsed();
            if waited > load.args.patience {
                let (group, waited) = (&self.group, waited.as_secs_f64());
                if !self.was_served() {
                    // A cluster of one that wants three replicas of its offsets topic, or an ACL.
                    load.trouble(&error.context(format!("group {group} was never served")));
                    break;
                }
                load.problem(format!(
                    "group {group} gave up: no offset was committed or told for {waited:.1} s: \
                     {error:#}"
                ));
                break;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        (self.partition, self.seen)
    }

    /// Whether the broker ever took or told an offset.
    fn was_served(&self) -> bool {
        !self.seen.fetches.is_empty() || self.seen.commits.iter().any(|of| of.is_acknowledged)
    }

    /// Commits over one connection. `Ok` once the load is over and the last offset was told.
    async fn connect_and_commit(&mut self) -> Result<()> {
        let load = Rc::clone(&self.load);
        let coordinator = load.brokers.coordinator(Coordinated::Group, &self.group).await?;
        let client = Client::connect(coordinator, load.brokers.config.clone()).await?;
        self.fetch(&client).await?;
        for number in 1.. {
            let is_last = load.is_over();
            self.commit(&client).await?;
            if is_last || number % COMMITS_BETWEEN_FETCHES == 0 {
                self.fetch(&client).await?;
            }
            if is_last {
                break;
            }
            tokio::time::sleep(COMMIT_PAUSE).await;
        }
        Ok(())
    }

    async fn commit(&mut self, client: &Client) -> Result<()> {
        let (offset, topic) = (self.progress.get(), topic_name(&self.load.topic));
        let request = requests::offset_commit(&self.group, topic, [(self.partition, offset)]);
        let start_ns = self.load.nanoseconds(Instant::now());
        let answer = client.call(&request, OFFSET_COMMIT_VERSION).await;
        let outcome = answer.map_err(anyhow::Error::new).and_then(|answer| {
            let partition = answer.topics.first().and_then(|topic| topic.partitions.first());
            Ok(check_code(partition.context("OffsetCommit answers for no partition")?.error_code)?)
        });
        let (is_acknowledged, end_ns) = (outcome.is_ok(), self.load.nanoseconds(Instant::now()));
        self.seen.commits.push(OffsetCommit { offset, is_acknowledged, start_ns, end_ns });
        outcome.map(|()| self.last_answer = Instant::now())
    }

    async fn fetch(&mut self, client: &Client) -> Result<()> {
        let topic = topic_name(&self.load.topic);
        let request = requests::offset_fetch(&self.group, topic, self.partition);
        let start_ns = self.load.nanoseconds(Instant::now());
        let answer = client.call(&request, OFFSET_FETCH_VERSION).await?;
        let end_ns = self.load.nanoseconds(Instant::now());
        check_code(answer.error_code)?;
        let partition = answer.topics.first().and_then(|topic| topic.partitions.first());
        let partition = partition.context("OffsetFetch answers for no partition")?;
        check_code(partition.error_code)?;
        let offset = (partition.committed_offset >= 0).then_some(partition.committed_offset);
        self.seen.fetches.push(OffsetFetch { offset, start_ns, end_ns });
        self.last_answer = Instant::now();
        Ok(())
    }
}
