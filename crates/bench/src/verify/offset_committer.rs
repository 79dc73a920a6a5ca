//! Commits a consumer's position as its group's offset, and fetches it back for verification.

use std::{
    cell::Cell,
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use tidelog_client::{Client, check_code};

use super::{
    RETRY_BACKOFF,
    history::{GroupOffsets, OffsetCommit, OffsetFetch, Reader},
    round::RoundContext,
};
use crate::{
    command_config::is_refusal,
    request_builders::{
        self, CoordinatorType, OFFSET_COMMIT_VERSION, OFFSET_FETCH_VERSION, topic_name,
    },
};

/// The interval between offset commits. It is short so that a broker has usually just acknowledged
/// a commit when it is killed.
const COMMIT_INTERVAL: Duration = Duration::from_millis(20);
/// The number of commits between OffsetFetch requests. The offset is also fetched on each new
/// connection and at the end.
const COMMITS_BETWEEN_FETCHES: u32 = 10;

/// Commits the offsets of one consumer in one partition. Each consumer has its own group, which has
/// no members.
pub(super) struct Committer {
    load: Rc<RoundContext>,
    partition: i32,
    group: String,
    /// The consumer's current position.
    progress: Rc<Cell<i64>>,
    last_response: Instant,
    seen: GroupOffsets,
}

impl Committer {
    pub fn new(
        load: Rc<RoundContext>,
        partition: i32,
        consumer: u32,
        progress: Rc<Cell<i64>>,
    ) -> Committer {
        let (group, last_response) = (format!("{}-{consumer}", load.topic), load.start);
        let reader = Reader::Tailing(consumer);
        let seen = GroupOffsets { reader, commits: Vec::new(), fetches: Vec::new() };
        Committer { load, partition, group, progress, last_response, seen }
    }

    /// Commits periodically until the load is over, then commits one last time.
    pub async fn run(mut self) -> (i32, GroupOffsets) {
        let load = Rc::clone(&self.load);
        while let Err(error) = self.connect_and_commit().await {
            load.record_retry(&error);
            let waited = self.last_response.elapsed();
            if waited > load.args.patience || is_refusal(&error) {
                let (group, waited) = (&self.group, waited.as_secs_f64());
                if !self.was_served() {
                    // Not a failure: a single broker may require three replicas for its offsets
                    // topic, or an ACL may deny access.
                    load.record_retry(
                        &error.context(format!(
                            "the coordinator of group {group} was never available"
                        )),
                    );
                    break;
                }
                load.record_problem(format!(
                    "group {group} gave up: no offset was committed or fetched for {waited:.1} s: \
                     {error:#}"
                ));
                break;
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        (self.partition, self.seen)
    }

    /// Returns whether any OffsetCommit or OffsetFetch has succeeded.
    fn was_served(&self) -> bool {
        !self.seen.fetches.is_empty() || self.seen.commits.iter().any(|of| of.is_acknowledged)
    }

    /// Commits over one connection. Returns `Ok` once the load is over and the final offset has
    /// been fetched back.
    async fn connect_and_commit(&mut self) -> Result<()> {
        let load = Rc::clone(&self.load);
        let client = load.brokers.coordinator(CoordinatorType::Group, &self.group).await?;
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
            tokio::time::sleep(COMMIT_INTERVAL).await;
        }
        Ok(())
    }

    async fn commit(&mut self, client: &Client) -> Result<()> {
        let (offset, topic) = (self.progress.get(), topic_name(&self.load.topic));
        let request =
            request_builders::offset_commit(&self.group, topic, [(self.partition, offset)]);
        let start_ns = self.load.nanoseconds(Instant::now());
        let response = client.call(&request, OFFSET_COMMIT_VERSION).await;
        let outcome = response.map_err(anyhow::Error::new).and_then(|response| {
            let partition = response.topics.first().and_then(|topic| topic.partitions.first());
            Ok(check_code(
                partition.context("the OffsetCommit response has no partition")?.error_code,
            )?)
        });
        let (is_acknowledged, end_ns) = (outcome.is_ok(), self.load.nanoseconds(Instant::now()));
        self.seen.commits.push(OffsetCommit { offset, is_acknowledged, start_ns, end_ns });
        outcome.map(|()| self.last_response = Instant::now())
    }

    async fn fetch(&mut self, client: &Client) -> Result<()> {
        let topic = topic_name(&self.load.topic);
        let request = request_builders::offset_fetch(&self.group, topic, self.partition);
        let start_ns = self.load.nanoseconds(Instant::now());
        let response = client.call(&request, OFFSET_FETCH_VERSION).await?;
        let end_ns = self.load.nanoseconds(Instant::now());
        check_code(response.error_code)?;
        let partition = response.topics.first().and_then(|topic| topic.partitions.first());
        let partition = partition.context("the OffsetFetch response has no partition")?;
        check_code(partition.error_code)?;
        let offset = (partition.committed_offset >= 0).then_some(partition.committed_offset);
        self.seen.fetches.push(OffsetFetch { offset, start_ns, end_ns });
        self.last_response = Instant::now();
        Ok(())
    }
}
