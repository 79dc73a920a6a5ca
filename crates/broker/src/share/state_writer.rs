//! The task of a share group's partition: loads its state, stores each change, and expires locks.
//!
//! One write is in flight at a time, and the next holds all changes since. So the coordinator's
//! load doesn't grow with the number of records or consumers.

use std::{mem, sync::Arc, time::Duration};

use tidelog_base::lock;
use tidelog_metadata::record::ConfigResource;
use tidelog_replica::{EpochEnd, share_partition::SharePartition};
use tidelog_types::{
    ErrorCode, Offset,
    group_config::{AutoOffsetReset, ReadFromStart},
    share_messages::{ShareSnapshot, ShareStateOperation},
};
use tidelog_wal::SearchTarget;
use tokio::time::timeout;
use tracing::{debug, warn};

use super::{ShareGroups, dead_letters, led_partition::LedPartition};
use crate::partition::timestamp_search::{Search, TimestampAndOffset};

/// How often an idle task checks whether it is still needed.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of idle checks for which pending dead letters keep a partition without sessions
/// loaded. After that, the next fetch resumes them.
const DEAD_LETTER_CHECKS_MAX: u32 = 60;
/// The references to a partition without sessions: that of the table, and that of its task.
const OWN_REFERENCES: usize = 2;

pub(super) async fn run(shares: Arc<ShareGroups>, led: Arc<LedPartition>) {
    let mut is_stopping = shares.is_stopping.subscribe();
    let outcome = tokio::select! {
        biased;
        _ = is_stopping.wait_for(|is_stopping| *is_stopping) => Ok(()),
        outcome = load_and_write(&shares, &led) => outcome,
        never = dead_letters::run(&shares, &led) => match never {},
    };
    let (group, partition) = (led.group_id.as_str(), led.partition.log().name());
    debug!(group, partition, ?outcome, "dropped the state of a share group");
    led.set_records(None);
    let (key, mut partitions) =
        ((led.group_id.clone(), led.partition.id()), lock(&shares.partitions));
    if partitions.get(&key).is_some_and(|current| Arc::ptr_eq(current, &led)) {
        partitions.remove(&key);
    }
}

/// Returns once no session needs the partition, or with the reason why its state is invalid.
async fn load_and_write(shares: &ShareGroups, led: &Arc<LedPartition>) -> Result<(), ErrorCode> {
    let mut header = load(shares, led).await?;
    let (mut stored, mut idle_checks, mut exhausted) = (0, 0, 0);
    loop {
        led.offsets()?;
        let next_expiry = expire_locks(shares, led);
        let loaded = "a share partition's state must exist while its writer runs";
        let (is_archiving, version) = led.read(|it| it.archiving().next().is_some()).expect(loaded);
        if version > stored {
            let ((start, batches), version) = led.read(SharePartition::snapshot).expect(loaded);
            let (total, _) = led.read(SharePartition::exhausted_records).expect(loaded);
            shares.metrics().exhausted.inc_by(total - mem::replace(&mut exhausted, total));
            if led.changed_version() > stored {
                header.snapshot_epoch = header.snapshot_epoch.wrapping_add(1);
            }
            let snapshot = ShareSnapshot { start_offset: Some(start), batches, ..header };
            shares.call_coordinator(led, ShareStateOperation::Write(snapshot)).await?;
            (stored, idle_checks) = (version, 0);
            led.stored.send_replace(Some(stored));
        } else if idle_checks > if is_archiving { DEAD_LETTER_CHECKS_MAX } else { 0 } {
            return Ok(());
        } else {
            let was_unused = Arc::strong_count(led) <= OWN_REFERENCES;
            let _ = timeout(next_expiry.min(IDLE_CHECK_INTERVAL), led.changed.notified()).await;
            idle_checks += u32::from(was_unused);
        }
    }
}

/// Loads the state, and returns its epochs.
async fn load(shares: &ShareGroups, led: &LedPartition) -> Result<ShareSnapshot, ErrorCode> {
    let loaded = shares.call_coordinator(led, ShareStateOperation::Load(led.leader_epoch)).await?;
    let loaded = loaded.filter(ShareSnapshot::is_well_formed).ok_or(ErrorCode::InvalidRequest)?;
    let start_offset = match loaded.start_offset {
        Some(start_offset) => start_offset,
        None => initial_offset(shares, led).await?,
    };
    let mut records = SharePartition::new(start_offset, &loaded.batches);
    // The group can't have seen the records of later epochs, whatever their offsets are.
    let epoch_end = led.partition.epoch_end(loaded.leader_epoch);
    let log_end_offset = led.offsets()?.log_end_offset;
    let offset =
        if epoch_end == EpochEnd::UNDEFINED { log_end_offset } else { epoch_end.end_offset };
    if records.truncate(offset) {
        let (group, partition) = (led.group_id.as_str(), led.partition.log().name());
        warn!(
            group,
            partition,
            %offset,
            "a share group's delivery state covered records that the log no longer has: truncated \
             the state to this offset"
        );
    }
    led.set_records(Some(records));
    // This stores the leader epoch and an initial offset, and lets pending dead letters resume.
    led.change(|_| ());
    Ok(ShareSnapshot { leader_epoch: led.leader_epoch, batches: Vec::new(), ..loaded })
}

/// Applies `share.auto.offset.reset`.
async fn initial_offset(shares: &ShareGroups, led: &LedPartition) -> Result<Offset, ErrorCode> {
    let view = led.offsets()?;
    let (start, end) = (view.log_start_offset, view.high_watermark);
    let config = shares.config(&led.group_id);
    if config.consumer_read_from_start != ReadFromStart::None && is_held_from_start(shares, led) {
        return Ok(start);
    }
    match config.share_auto_offset_reset {
        AutoOffsetReset::Earliest => Ok(start),
        _ if !view.is_high_watermark_current => Err(ErrorCode::OffsetNotAvailable),
        AutoOffsetReset::Latest => Ok(end),
        AutoOffsetReset::ByDuration(age) => {
            let age_ms = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
            let since_ms = shares.node.clock.wall_ms().saturating_sub(age_ms).max(0);
            let topic = shares.node.replicas.topics().with_id(led.partition.id().topic_id).cloned();
            let topic = topic.ok_or(ErrorCode::UnknownTopicId)?;
            let target = SearchTarget::AtOrAfter(since_ms);
            let search = Search::new(&topic, &led.partition, target, start..end, None);
            let found = search.run(&shares.walker).await?;
            Ok(if found == TimestampAndOffset::NONE { end } else { Offset(found.offset) })
        }
    }
}

/// Returns whether the topic names the group, and the group has no explicit reset of its own.
fn is_held_from_start(shares: &ShareGroups, led: &LedPartition) -> bool {
    let image = shares.node.image.load();
    let overrides = image.configs().get(&ConfigResource::Group(led.group_id.clone()));
    let has_reset = overrides.is_some_and(|it| it.contains_key("share.auto.offset.reset"));
    !has_reset && shares.node.replicas.is_held_for(led.partition.id().topic_id, &led.group_id)
}

/// Releases the expired locks, and returns the time until the next one expires.
fn expire_locks(shares: &ShareGroups, led: &LedPartition) -> Duration {
    let (now, earliest) = (shares.now(), led.read(|it| it.locks().map(|lock| lock.until).min()));
    let Some((Some(earliest), _)) = earliest else { return Duration::MAX };
    if earliest <= now {
        shares.release(led, |lock| lock.until <= now);
    }
    earliest.saturating_sub(now)
}
