//! Appends a plan's records at the offset for which they were planned, or not at all.

use std::time::Duration;

use bytes::Bytes;
use tidelog_base::{Backoff, lock};
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::{ErrorCode, LeaderEpoch, Principal, ProducerEpoch, ProducerId};
use tokio::time::sleep;
use uuid::Uuid;

use super::{Author, AwaitedBatch, FIRST_PRODUCER_ID, Log, Replayed, USER_HEADER};
use crate::{
    error::{ApiError, Code},
    health::wall_ms,
    record::Record,
    topic::{Location, check},
};

/// How old the end offset may be when a batch is sent, even if the process was paused. A partition
/// rejects the second batch for an offset only while it remembers the first, at least 15 minutes.
const END_AGE_MAX: Duration = Duration::from_secs(30);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(200));

/// How often a write retries the check and the creation of the topic.
const PREPARE_RETRIES_MAX: u32 = 20;

/// Whether this node may write the topic.
pub(crate) enum Writability {
    Writable {
        topic_id: Uuid,
    },
    Refused(Obstacle),
    /// There is no topic, and this node may create it.
    Missing,
}

/// Why the partition has not acknowledged a batch.
enum ProduceError {
    TooLarge,
    /// A retry may succeed, and the batch may be stored already.
    Retriable(String),
}

/// Why the registry refuses writes.
#[derive(Debug, Clone)]
pub(crate) enum Obstacle {
    /// A mirror or another registry writes the topic.
    OtherOwner(String),
    /// The topic can't keep every id.
    WrongSettings(String),
}

/// Records, and the end of the log with which they were planned.
pub(crate) struct PlannedBatch {
    pub topic_id: Option<Uuid>,
    offset: i64,
    leader_epoch: LeaderEpoch,
    records: Vec<(Bytes, Option<Bytes>)>,
}

impl From<String> for ProduceError {
    fn from(why: String) -> ProduceError {
        ProduceError::Retriable(why)
    }
}

impl PlannedBatch {
    fn encode(&self, user: Option<&Principal>) -> Bytes {
        let now_ms = wall_ms();
        let producer_id = ProducerId(FIRST_PRODUCER_ID + self.offset);
        let mut builder = BatchBuilder::new(now_ms).producer(producer_id, ProducerEpoch(0), 0);
        let user_header = user.map(|user| (USER_HEADER, Some(user.as_str().as_bytes())));
        for (key, value) in &self.records {
            // A tombstone takes no memory, so no user is charged for it.
            let headers = if value.is_some() { user_header.as_slice() } else { &[] };
            builder.push_with_headers(now_ms, Some(key), value.as_deref(), headers);
        }
        builder.build()
    }
}

impl Replayed {
    pub fn batch_of(&self, records: &[Record]) -> PlannedBatch {
        PlannedBatch {
            topic_id: self.topic_id,
            offset: self.position.offset,
            leader_epoch: LeaderEpoch(self.evidence.leader_epoch),
            records: self.state.encode(records),
        }
    }
}

impl Log {
    /// Creates the topic if it is missing, and returns its id if this node may write it. The
    /// caller must read to the end afterwards, because a mirror may have appended until now.
    pub async fn prepare(&self) -> Result<Uuid, ApiError> {
        let mut backoff = RETRY_BACKOFF;
        let mut retries = 0;
        loop {
            let why = match self.find_writable().await {
                Ok(Writability::Writable { topic_id }) => return Ok(topic_id),
                Ok(Writability::Refused(
                    Obstacle::OtherOwner(why) | Obstacle::WrongSettings(why),
                )) => {
                    return Err(Code::NotPermitted.because(why));
                }
                Ok(Writability::Missing) => match self.topic.create().await {
                    Ok(()) => "this node's metadata doesn't have it yet".to_owned(),
                    Err(why) => why,
                },
                Err(why) => why,
            };
            if retries == PREPARE_RETRIES_MAX {
                let name = &self.topic.config.topic;
                let why = format!("the schema registry can't write its topic {name}: {why}");
                return Err(Code::Unavailable.because(why));
            }
            retries += 1;
            sleep(backoff.delay()).await;
        }
    }

    pub async fn find_writable(&self) -> Result<Writability, String> {
        let location = self.topic.locate().await?;
        if let Some(obstacle) = self.find_obstacle(location.as_ref()).await? {
            return Ok(Writability::Refused(obstacle));
        }
        Ok(match location {
            Some(location) => Writability::Writable { topic_id: location.id },
            None => Writability::Missing,
        })
    }

    /// Returns what prevents writes, and remembers it for `tidelog status`.
    pub(super) async fn find_obstacle(
        &self,
        location: Option<&Location>,
    ) -> Result<Option<Obstacle>, String> {
        let mut obstacle = None;
        if let Some(location) = location {
            obstacle = self.obstacle_in_topic(location).await?;
        }
        if obstacle.is_none() {
            obstacle = self.other_registry().await?;
        }
        lock(&self.obstacle).clone_from(&obstacle);
        Ok(obstacle)
    }

    async fn obstacle_in_topic(&self, location: &Location) -> Result<Option<Obstacle>, String> {
        let name = &self.topic.config.topic;
        let mirror = self.mirror_of(location).await?;
        let policy = self.topic.cleanup_policy().await?;
        if let Some(mirror) = mirror {
            return Ok(Some(Obstacle::OtherOwner(refusal(&format!(
                "the mirror {mirror} copies {name}; write to the source, or promote the mirror"
            )))));
        }
        let why = if location.partitions > 1 {
            format!("{name} has {} partitions; it must have one", location.partitions)
        } else if policy != "compact" {
            format!("{name} has cleanup.policy={policy}, which deletes schemas; set compact")
        } else {
            return Ok(None);
        };
        Ok(Some(Obstacle::WrongSettings(refusal(&why))))
    }

    async fn other_registry(&self) -> Result<Option<Obstacle>, String> {
        let name = &self.topic.config.topic;
        let group = &self.topic.config.confluent_group;
        match self.topic.has_other_registry().await {
            Ok(false) => Ok(None),
            Ok(true) => Ok(Some(Obstacle::OtherOwner(refusal(&format!(
                "another registry writes {name}: the group {group} has members. Stop that registry"
            ))))),
            Err(why) => {
                Err(format!("cannot describe the group {group} (registry.confluent.group): {why}"))
            }
        }
    }

    /// A mirror creates its topics, so one that is free stays free.
    async fn mirror_of(&self, location: &Location) -> Result<Option<String>, String> {
        if *lock(&self.unmirrored) == Some(location.id) {
            return Ok(None);
        }
        let mirror =
            self.topic.mirror().await.map_err(|why| format!("cannot describe mirrors: {why}"))?;
        if mirror.is_none() && self.history()?.is_mirrored {
            return Err("this node's metadata doesn't have the promotion yet".to_owned());
        }
        *lock(&self.unmirrored) = mirror.is_none().then_some(location.id);
        Ok(mirror)
    }

    /// Returns whether the records are stored. If not, another node was faster, and the caller must
    /// plan again. Only one call may run at a time, and `failure` gets each reason for a retry.
    pub async fn append(
        &self,
        batch: PlannedBatch,
        user: Option<&Principal>,
        failure: &mut String,
    ) -> Result<bool, ApiError> {
        let offset = batch.offset;
        let topic_id =
            batch.topic_id.expect("the topic must exist before the first plan is stored");
        assert!(
            !batch.records.is_empty() && (0..FIRST_PRODUCER_ID).contains(&offset),
            "offset {offset}"
        );
        let bytes = batch.encode(user);
        let records = batch.records.clone();
        *lock(&self.awaited) = Some(AwaitedBatch { topic_id, offset, records, author: None });
        let mut backoff = RETRY_BACKOFF;
        loop {
            match self.produce(&batch, bytes.clone()).await {
                // A success may be that of another node's batch, so only the log tells the result.
                Ok(()) => {}
                Err(ProduceError::Retriable(why)) => {
                    *failure = format!("cannot write to {}: {why}", self.topic.config.topic);
                }
                Err(ProduceError::TooLarge) => return Err(self.too_large(bytes.len())),
            }
            while let Err(why) = self.catch_up().await {
                *failure = why;
            }
            let is_plan_valid = self.is_plan_valid(&batch);
            let author = lock(&self.awaited).as_ref().and_then(|awaited| awaited.author);
            match author {
                Some(Author::Own) => return Ok(true),
                Some(Author::OtherNode) => return Ok(false),
                Some(Author::Foreign) => return Err(self.foreign_write(offset)),
                // The log has no batch at the offset yet, so this one is sent again.
                None if is_plan_valid => sleep(backoff.delay()).await,
                None => return Ok(false),
            }
        }
    }

    /// Returns whether the log is still the one with which the batch was planned.
    fn is_plan_valid(&self, batch: &PlannedBatch) -> bool {
        let Some(replayed) = &*self.replayed() else { return false };
        replayed.topic_id == batch.topic_id
            && replayed.position.offset == batch.offset
            && !LeaderEpoch(replayed.evidence.leader_epoch).is_unclean_since(batch.leader_epoch)
    }

    /// Sends the batch's bytes once, unless the log may have changed since the plan.
    async fn produce(&self, batch: &PlannedBatch, bytes: Bytes) -> Result<(), ProduceError> {
        let retriable = |why: &str| Err(ProduceError::Retriable(why.to_owned()));
        let location = self.topic.locate().await?;
        let is_fresh = self.last_round.borrow().started.elapsed() < END_AGE_MAX;
        let end_offset = self.replayed().as_ref().map(|replayed| replayed.position.offset);
        if !is_fresh || end_offset != Some(batch.offset) {
            return retriable("the log may have grown");
        }
        let location = match location {
            Some(location) if Some(location.id) == batch.topic_id => location,
            _ => return retriable("the topic was deleted"),
        };
        if LeaderEpoch(location.leader_epoch).is_unclean_since(batch.leader_epoch) {
            return retriable("the log may have lost records");
        }
        let code = self.topic.produce(&location, bytes).await?;
        match ErrorCode::from_wire(code) {
            Some(ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge) => {
                Err(ProduceError::TooLarge)
            }
            _ => check(code).map_err(ProduceError::Retriable),
        }
    }

    fn too_large(&self, bytes: usize) -> ApiError {
        Code::InvalidSchema.because(format!(
            "the change takes {bytes} bytes, which exceeds max.message.bytes of {}; raise that \
             setting, or split the schema and use references",
            self.topic.config.topic
        ))
    }

    fn foreign_write(&self, offset: i64) -> ApiError {
        Code::NotPermitted.because(format!(
            "another client has written to {} at offset {offset} during this request, which may \
             have been stored after that record; stop that client, and run `tidelog status`",
            self.topic.config.topic
        ))
    }
}

fn refusal(why: &str) -> String {
    format!("the schema registry refuses writes, because {why}")
}
