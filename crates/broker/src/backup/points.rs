//! The active controller tries to take a restore point in each interval, and on request.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use tidelog_base::Backoff;
use tidelog_remote::backup::{
    pause,
    point_attempt::{NextPoint, TakenPoint},
};
use tidelog_types::{ErrorCode, backup::PeerBackupResponse};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout, timeout_at},
};
use tracing::info;

use super::{Backups, POLL_INTERVAL, Rejection, rejection, unavailable};
use crate::remote_store::{Activity, RemoteError};

/// How long a request waits for its point.
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);
/// The first delay after a partial point or a failure.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);

/// Connects the requests for a point with the task that takes it.
#[derive(Default)]
pub(super) struct PointRequests {
    is_requested: AtomicBool,
    /// Whether a pack may have been removed, or marked as damaged, since the last point.
    pub must_check_packs: AtomicBool,
    wake: Notify,
    /// The number of attempts that have begun.
    begun: AtomicU64,
    /// The last attempt that has ended with a point, or with an error for the operator.
    ended: watch::Sender<Option<EndedAttempt>>,
}

#[derive(Clone)]
struct EndedAttempt {
    number: u64,
    result: Result<TakenPoint, RemoteError>,
}

/// The last attempt of this node since it became the controller, or backups were turned on.
#[derive(Clone, Copy)]
struct LastAttempt {
    began_at: Instant,
    /// The time until the next attempt, if this one has made no complete point.
    retry_after: Option<Duration>,
}

/// Takes points whenever backups are on and this node is the active controller. Never returns.
pub(super) async fn run(backups: Arc<Backups>) {
    let mut changes = backups.node.backups_changed.subscribe();
    let requests = &backups.requests;
    let mut pause_timeout = pause::TIMEOUT_MIN;
    let mut last: Option<LastAttempt> = None;
    let mut backoff = Backoff::new(FIRST_BACKOFF, Duration::MAX / 4);
    loop {
        let settings = backups.settings();
        let chain = backups.node.image.load().backup().chain();
        if !settings.is_enabled && chain.current_ms.is_none() {
            last = None;
            backups.store.health.clear(Activity::Backup);
            let _ = changes.changed().await; // the replica manager has the sender
            continue;
        }
        let due_at = last.map(|last| last.next_due_at(settings.interval));
        let is_due = due_at.is_none_or(|due_at| due_at <= Instant::now());
        if !backups.is_active_controller() {
            last = None;
            requests.ended.send_replace(None);
        } else if !settings.is_enabled {
            if backups.replace_chain(chain, chain.ended(), None).await.is_ok() {
                info!("backups are off; the restore points stay for backup.retention.ms");
                continue;
            }
        } else if is_due || requests.is_requested.load(Ordering::SeqCst) {
            // The previous controller may not have acted on a verification.
            requests.must_check_packs.fetch_or(last.is_none(), Ordering::SeqCst);
            let began_at = Instant::now();
            let next = Box::pin(backups.attempt_point(&mut pause_timeout)).await;
            last = Some(LastAttempt { began_at, retry_after: retry_delay(next, &mut backoff) });
            continue;
        }
        let mut wake_at = Instant::now() + POLL_INTERVAL;
        if let Some(due_at) = due_at
            && !is_due
        {
            wake_at = wake_at.min(due_at);
        }
        let _ = timeout_at(wake_at, requests.wake.notified()).await;
    }
}

impl Backups {
    /// Returns whether a deletion of topics should wait for [`Backups::await_point`].
    pub fn takes_points(&self) -> bool {
        self.is_active_controller() && self.settings().is_enabled
    }

    /// Waits for a point that is taken from now on, for five seconds or this `limit` at most.
    pub async fn await_point(&self, limit: Duration) {
        let _ = timeout(limit, self.create_point(None)).await;
    }

    /// Requests a point, and waits for one that a retry would not improve. After the timeout, it
    /// responds with what the attempts so far have achieved.
    pub(super) async fn create_point(
        &self,
        after: Option<u64>,
    ) -> Result<PeerBackupResponse, Rejection> {
        if !self.is_active_controller() {
            return Err(rejection(ErrorCode::NotController));
        }
        if !self.settings().is_enabled {
            let text = "backups are off; turn them on with `tidelog config set backup.enable=true`";
            return Err(Rejection::invalid(text));
        }
        let requests = &self.requests;
        // Only the attempts that begin after the first request count.
        let begun = requests.begun.load(Ordering::SeqCst);
        let after = after.unwrap_or(begun).min(begun);
        if after == begun {
            requests.is_requested.store(true, Ordering::SeqCst);
            requests.wake.notify_one();
        }
        let mut ended = requests.ended.subscribe();
        let has_final_point = ended.wait_for(|ended| match ended {
            Some(EndedAttempt { number, result: Ok(taken) }) => *number > after && taken.is_final(),
            Some(_) | None => false,
        });
        drop(timeout(CREATE_TIMEOUT, has_final_point).await);
        let last = requests.ended.borrow().clone();
        let point = match last {
            Some(EndedAttempt { number, result }) if number > after => {
                Some(result.map_err(|error| unavailable(&error))?.name)
            }
            Some(_) | None => None,
        };
        Ok(PeerBackupResponse::PointCreated { after, point })
    }

    /// Takes a point, and reports the outcome.
    async fn attempt_point(self: &Arc<Backups>, pause_timeout: &mut Duration) -> NextPoint {
        let requests = &self.requests;
        let is_requested = requests.is_requested.swap(false, Ordering::SeqCst);
        let must_check_packs = requests.must_check_packs.swap(false, Ordering::SeqCst);
        let number = requests.begun.fetch_add(1, Ordering::SeqCst) + 1;
        match self.take_point(pause_timeout, is_requested, must_check_packs).await {
            Ok(taken) => {
                let next = taken.next_point();
                self.store.health.record(Activity::Backup, "point", None);
                requests.ended.send_replace(Some(EndedAttempt { number, result: Ok(taken) }));
                next
            }
            Err(error) => {
                requests.must_check_packs.fetch_or(must_check_packs, Ordering::SeqCst);
                if let Some(report) = error.to_report() {
                    self.store.health.record(Activity::Backup, "point", Some(&report));
                    requests.ended.send_replace(Some(EndedAttempt { number, result: Err(report) }));
                }
                NextPoint::AfterBackoff
            }
        }
    }
}

impl LastAttempt {
    fn next_due_at(self, interval: Duration) -> Instant {
        match self.retry_after {
            Some(delay) => self.began_at + delay.min(interval),
            None => self.began_at + interval,
        }
    }
}

fn retry_delay(next: NextPoint, backoff: &mut Backoff) -> Option<Duration> {
    match next {
        NextPoint::AfterInterval => {
            backoff.reset();
            None
        }
        NextPoint::AtOnce => {
            backoff.reset();
            Some(backoff.delay())
        }
        NextPoint::AfterBackoff => Some(backoff.delay()),
    }
}
