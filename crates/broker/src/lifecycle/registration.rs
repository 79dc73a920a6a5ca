//! A broker's life in its cluster: it registers, tells that it is alive, and registers again where
//! the cluster has forgotten it.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_metadata::{RegisterBrokerRequest, encode_registration};
use tidelog_peers::{Answer, AskError, Heartbeat, Request};
use tidelog_types::{BrokerEpoch, ErrorCode, replication::BrokenLinks};
use tidelog_wal::{StorageError, Wal};
use tokio::time::{sleep, sleep_until, timeout};
use tracing::{error, info, warn};

use super::{Cluster, lease::Grant};
use crate::{
    common::blocking,
    config::timeouts::HEARTBEATS_PER_TIMEOUT,
    lifecycle::startup_signal::{MetadataLoopError, Starter},
};

/// How long a metadata leader is looked for before the log says so.
const ASK_PATIENCE: Duration = Duration::from_secs(10);
/// Time until a refused registration is tried again.
const REFUSED_PAUSE: Duration = Duration::from_millis(200);
/// Time between two heartbeats of a broker that waits to be let in.
const FENCED_PAUSE: Duration = Duration::from_millis(50);
/// Time between two looks at who leads the metadata.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);
/// Time between two checks whether a link to another broker has gone down or up.
const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long the renewal of an expired lease waits for metadata. Then the next heartbeat tries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a broker that stops looks for somebody to tell: all may stop together.
const GOODBYE_PATIENCE: Duration = Duration::from_secs(1);
/// Sessions after which a refusal counts that could have ended by itself: the broker in the way has
/// been heard of since.
const REFUSED_SESSIONS: u32 = 4;

/// What a broker needs to live in its cluster.
pub(crate) struct Registering {
    pub cluster: Arc<Cluster>,
    pub registration: RegisterBrokerRequest,
    pub starter: Arc<Starter>,
    pub wal: Wal,
    pub heartbeat_interval: Duration,
    pub session: Duration,
    /// This broker's own silence timeout, for a controller that sends none.
    pub silence: Duration,
    pub sync_timeout: Duration,
}

/// Runs until the broker leaves its cluster.
pub(crate) async fn keep_registered(given: Registering) {
    let registration = encode_registration(&given.registration);
    while let Some(broker_epoch) = given.register(&registration).await {
        if given.stay(broker_epoch).await == Stay::Left {
            return;
        }
    }
}

/// How a stay in the cluster ended.
#[derive(Debug, PartialEq, Eq)]
enum Stay {
    /// This broker has said goodbye.
    Left,
    /// The cluster does not know this registration any more.
    Forgotten,
}

impl Registering {
    /// Registers, whatever it takes. `None` where the cluster will not have this broker.
    async fn register(&self, registration: &Bytes) -> Option<BrokerEpoch> {
        let mut complaints = Complaints::default();
        loop {
            let request = Request::Register(registration.clone());
            let deadline = Instant::now() + ASK_PATIENCE;
            let Some(answer) = self.ask_leader(request, deadline).await else { continue };
            match answer {
                Ok(Answer::Registered { broker_epoch, .. }) => return Some(broker_epoch),
                Ok(Answer::Refused { code, message }) => {
                    if is_final(code) || self.is_too_late(&mut complaints) {
                        self.give_up(message);
                        return None;
                    }
                    complaints.tell("not registered with the cluster yet", message);
                }
                other => {
                    complaints.refused_since = None;
                    complaints.tell("not registered with the cluster yet", explain(other));
                }
            }
            sleep(REFUSED_PAUSE).await;
        }
    }

    /// Whether a refusal has lasted for longer than what could have ended it.
    fn is_too_late(&self, complaints: &mut Complaints) -> bool {
        let since = complaints.refused_since.get_or_insert_with(Instant::now);
        since.elapsed() > self.session * REFUSED_SESSIONS
    }

    /// A broker that another one has replaced must not go on, and one that starts never will.
    fn give_up(&self, message: String) {
        if let Err(error) = self.starter.tell(Err(MetadataLoopError::Refused(message))) {
            error!(%error, "the cluster has given this broker's place away; exiting");
            blocking::exit();
        }
    }

    fn is_disk_full(&self) -> bool {
        matches!(self.wal.refusal(), Some(StorageError::DiskFull { .. }))
    }

    /// Whether the disk takes longer for a write than it ever should. New metadata is not heard of
    /// until it goes on.
    fn does_disk_hang(&self) -> bool {
        self.wal.writing_for().is_some_and(|taken| taken > self.sync_timeout)
            || self.cluster.raft.status().is_sync_overdue
    }

    fn is_disk_slow(&self) -> bool {
        self.wal.is_disk_slow(self.sync_timeout)
    }

    async fn stay(&self, broker_epoch: BrokerEpoch) -> Stay {
        let mut leaving = self.cluster.leaving.subscribe();
        let mut standing = Standing { is_fenced: true, complaints: Complaints::default() };
        loop {
            let began = Instant::now();
            let wants_shutdown = *leaving.borrow_and_update();
            let (hangs, broken_links) = (self.does_disk_hang(), self.cluster.peers.broken_links());
            let heartbeat = Request::Heartbeat(Heartbeat {
                broker_id: self.registration.broker_id,
                broker_epoch,
                metadata_index: *self.cluster.followed.borrow(),
                wants_shutdown,
                is_disk_slow: self.is_disk_slow(),
                cannot_write: hangs || self.is_disk_full(),
                damaged: self.wal.damaged_logs(),
                broken_links: Some(broken_links.clone()),
            });
            // Half a session: whoever leads by then must hear of this broker in time.
            let patience = if wants_shutdown { GOODBYE_PATIENCE } else { self.session / 2 };
            let Some(answer) = self.ask_leader(heartbeat, began + patience).await else { continue };
            // It may go once nobody else can take over more of what it leads.
            if wants_shutdown && !matches!(answer, Ok(Answer::Heartbeat { is_fenced: false, .. })) {
                return Stay::Left;
            }
            let interval = self.renew_lease(&answer, began, hangs).await;
            if let Some(ended) = self.heed(answer, &mut standing) {
                return ended;
            }
            let waits = wants_shutdown || standing.is_fenced;
            let pause = if waits { FENCED_PAUSE.min(interval) } else { interval };
            tokio::select! {
                biased;
                () = sleep_until((began + pause).into()) => {}
                () = self.cluster.is_missed.notified() => {}
                _ = leaving.changed() => {}
                () = self.links_change(&broken_links) => {}
            }
        }
    }

    /// Renews or ends the lease, as the response to a heartbeat says. Returns the time from that
    /// heartbeat to the next.
    async fn renew_lease(
        &self,
        response: &Result<Answer, AskError>,
        sent_at: Instant,
        disk_hangs: bool,
    ) -> Duration {
        let Ok(Answer::Heartbeat { is_fenced, silence_timeout_ms, quorum_age_ms, index }) =
            *response
        else {
            return self.heartbeat_interval;
        };
        let silence = match silence_timeout_ms {
            0 => self.silence.min(self.session),
            _ => Duration::from_millis(silence_timeout_ms),
        };
        let quorum_age = Duration::from_millis(quorum_age_ms);
        // With such a disk the controller moves leadership, and this broker learns of it late. Its
        // successors may keep fetching other partitions here, so it can't wait for their silence.
        let is_behind = self.is_disk_slow() && *self.cluster.followed.borrow() < index;
        if is_fenced || disk_hangs || is_behind && self.cluster.touch.has_lapsed() {
            self.cluster.touch.revoke();
        } else if !is_behind && self.may_renew(index).await {
            self.cluster.touch.renew(Grant { sent_at, quorum_age, silence }, self.session);
        }
        // The controller's timeout may be shorter than this broker's own settings expect.
        let longest = (silence / HEARTBEATS_PER_TIMEOUT.into()).max(LOOK_INTERVAL);
        self.heartbeat_interval.min(longest)
    }

    /// Whether a lease may be renewed by a controller whose image has this index. After an expired
    /// lease, handlers must first see who has taken over meanwhile.
    async fn may_renew(&self, index: u64) -> bool {
        if !self.cluster.touch.has_lapsed() {
            return true;
        }
        let index = index.max(*self.cluster.followed.borrow());
        let mut published = self.cluster.published.subscribe();
        timeout(CATCH_UP_TIMEOUT, published.wait_for(|it| *it >= index)).await.is_ok()
    }

    /// Waits until other links are down than those that the controller knows of.
    async fn links_change(&self, reported: &BrokenLinks) {
        loop {
            sleep(LINK_CHECK_INTERVAL).await;
            if self.cluster.peers.broken_links() != *reported {
                return;
            }
        }
    }

    /// What a heartbeat's answer means for this broker's place in the cluster. `None`: it keeps it.
    fn heed(&self, answer: Result<Answer, AskError>, standing: &mut Standing) -> Option<Stay> {
        let Standing { is_fenced: was_fenced, complaints } = standing;
        match answer {
            Ok(Answer::Heartbeat { is_fenced, .. }) => {
                if is_fenced && !*was_fenced {
                    warn!("the cluster had not heard of this broker for too long");
                }
                *standing = Standing { is_fenced, complaints: Complaints::default() };
            }
            Ok(Answer::Refused { code: ErrorCode::BrokerIdNotRegistered, message }) => {
                info!(why = message, "registering again");
                return Some(Stay::Forgotten);
            }
            // A process keeps its epoch, so another one has the id.
            Ok(Answer::Refused { code: ErrorCode::StaleBrokerEpoch, message }) => {
                self.give_up(message);
                return Some(Stay::Left);
            }
            Ok(Answer::Refused { message, .. }) => {
                if *was_fenced && self.is_too_late(complaints) {
                    self.give_up(message);
                    return Some(Stay::Left);
                }
                complaints.tell("the metadata leader refuses this broker", message);
            }
            other => {
                complaints.refused_since = None;
                complaints.tell("the metadata leader does not hear this broker", explain(other));
            }
        }
        None
    }

    /// Asks the metadata leader. `None` once another node leads: the one before may never answer.
    async fn ask_leader(
        &self,
        request: Request,
        deadline: Instant,
    ) -> Option<Result<Answer, AskError>> {
        tokio::select! {
            biased;
            answer = self.cluster.peers.ask_leader(request, deadline) => Some(answer),
            () = another_leads(|| self.cluster.raft.status().leader) => None,
        }
    }
}

/// Waits until another node leads than the one that did a moment ago.
async fn another_leads(leader: impl Fn() -> Option<u64>) {
    let before = leader();
    while leader().is_none_or(|leader| Some(leader) == before) {
        sleep(LOOK_INTERVAL).await;
    }
}

/// What the metadata leader last thought of this broker.
struct Standing {
    is_fenced: bool,
    complaints: Complaints,
}

/// What is in this broker's way, told once for as long as it stays the same.
#[derive(Default)]
struct Complaints {
    told: Option<String>,
    refused_since: Option<Instant>,
}

impl Complaints {
    fn tell(&mut self, what: &str, why: String) {
        if self.told.as_ref() != Some(&why) {
            warn!(why, "{what}; trying again");
            self.told = Some(why);
        }
    }
}

fn explain(answer: Result<Answer, AskError>) -> String {
    match answer {
        Ok(other) => format!("the answer was {other:?}"),
        Err(error) => error.to_string(),
    }
}

/// Whether no time will change the metadata leader's mind.
fn is_final(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::InconsistentClusterId
            | ErrorCode::UnsupportedVersion
            | ErrorCode::InvalidRequest
    )
}

#[cfg(test)]
mod tests {
    use std::{iter::repeat, sync::Mutex};

    use super::*;

    #[tokio::test]
    async fn a_leader_is_waited_for_until_another_one_is_known() {
        let ends = [
            // Each look finds another answer.
            (vec![Some(1), None, Some(1), Some(2)], true),
            (vec![None, None, Some(1)], true),
            (vec![Some(1), None, Some(1)], false),
        ];
        for (found, is_over) in ends {
            let last = *found.last().expect("some");
            let looks = Mutex::new(found.clone().into_iter().chain(repeat(last)));
            let leader = || looks.lock().expect("nobody panics").next().expect("no end");
            let waited = tokio::time::timeout(LOOK_INTERVAL * 20, another_leads(leader)).await;
            assert_eq!(waited.is_ok(), is_over, "{found:?}");
        }
    }
}
