//! Elects one copier for a mirror: the leader of the way back's group in this cluster.
//!
//! A coordinator keeps a group's leader for as long as that is a member, and removes a member no
//! sooner than [`SESSION_TIMEOUT`] after its last heartbeat. The leader stops writing before that.

use std::{
    cell::{Cell, RefCell},
    future::pending,
    rc::Rc,
    time::Duration,
};

use kafka_protocol::{
    messages::{
        HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest, SyncGroupRequest,
        join_group_request::JoinGroupRequestProtocol,
    },
    protocol::StrBytes,
};
use tidelog_client::request_builders::group_id;
use tidelog_types::ErrorCode;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::brokers::{Brokers, Result, Trouble};

/// Also the rebalance timeout.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a heartbeat lets the leader write, from when it was sent.
const LEASE: Duration = Duration::from_secs(8);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// After this time, the member looks for another coordinator.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const STANDING_BY: &str = "for the other copier of this mirror to stop";
const PROTOCOL: StrBytes = StrBytes::from_static_str("tidelog-way-back");

pub(crate) struct Membership {
    pub group: String,
    brokers: Brokers,
    member_id: RefCell<StrBytes>,
    generation: Cell<i32>,
    role: Cell<Role>,
    /// When the current lease began, and when it ends. One that has ended is never extended.
    lease: Cell<Option<(Instant, Instant)>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Joining,
    Leader,
    Standby,
}

/// One uninterrupted lease.
#[derive(Clone)]
pub(crate) struct Tenure {
    pub membership: Rc<Membership>,
    began_at: Instant,
}

impl Membership {
    pub fn new(group: String, brokers: Brokers) -> Rc<Membership> {
        Rc::new(Membership {
            group,
            brokers,
            member_id: RefCell::default(),
            generation: Cell::new(-1),
            role: Cell::new(Role::Joining),
            lease: Cell::new(None),
        })
    }

    /// Stays in the group. Returns only if this cluster refuses that.
    pub async fn run(&self, log: &dyn Fn(&str, &str)) -> Trouble {
        let mut logged = None;
        loop {
            let result = match self.role.get() {
                Role::Joining => self.join().await,
                Role::Leader | Role::Standby => {
                    let unanswered = Trouble::passing("Tidelog has not responded to a heartbeat");
                    timeout(HEARTBEAT_TIMEOUT, self.heartbeat()).await.unwrap_or(Err(unanswered))
                }
            };
            let state = match result {
                Ok(()) if self.role.get() == Role::Joining => continue,
                Ok(()) if self.role.get() == Role::Leader => None,
                Ok(()) => Some(STANDING_BY.to_owned()),
                Err(trouble) if trouble.remedy.is_some() => return trouble,
                Err(trouble) => {
                    self.brokers.forget_coordinator(&self.group);
                    self.brokers.try_another();
                    self.lease_end().is_none().then(|| format!("for Tidelog: {trouble}"))
                }
            };
            if let Some(text) = state.as_ref().filter(|_| state != logged) {
                log("waiting", text);
            }
            logged = state;
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Waits until this member may write.
    pub async fn elected(self: &Rc<Self>) -> Tenure {
        loop {
            if let (Some((began_at, _)), Some(_)) = (self.lease.get(), self.lease_end()) {
                return Tenure { membership: Rc::clone(self), began_at };
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns the member id and the generation for an offset commit.
    pub fn identity(&self) -> (StrBytes, i32) {
        (self.member_id.borrow().clone(), self.generation.get())
    }

    /// Lets a successor begin at once. If that fails, the session expires.
    pub async fn leave(&self) {
        self.lease.set(None);
        let request = LeaveGroupRequest::default()
            .with_group_id(group_id(&self.group))
            .with_member_id(self.member_id.take());
        // A join may still occupy the member's own connection.
        let brokers = self.brokers.separate();
        let leave = async { brokers.coordinator(&self.group).await?.call(&request).await };
        let _ = timeout(HEARTBEAT_TIMEOUT, leave).await;
    }

    async fn join(&self) -> Result<()> {
        let coordinator = self.brokers.coordinator(&self.group).await?;
        let timeout_ms = SESSION_TIMEOUT.as_millis() as i32;
        let request = JoinGroupRequest::default()
            .with_group_id(group_id(&self.group))
            .with_member_id(self.identity().0)
            .with_session_timeout_ms(timeout_ms)
            .with_rebalance_timeout_ms(timeout_ms)
            .with_protocol_type(PROTOCOL)
            .with_protocols(vec![JoinGroupRequestProtocol::default().with_name(PROTOCOL)]);
        let joined = coordinator.call(&request).await?;
        if joined.error_code == ErrorCode::MemberIdRequired.code() {
            self.member_id.replace(joined.member_id);
            return Ok(());
        }
        if !self.is_member(joined.error_code)? {
            return Ok(());
        }
        let is_leader = joined.leader == joined.member_id;
        if !is_leader {
            self.lease.set(None);
        }
        self.member_id.replace(joined.member_id.clone());
        self.generation.set(joined.generation_id);
        let request = SyncGroupRequest::default()
            .with_group_id(group_id(&self.group))
            .with_member_id(joined.member_id)
            .with_generation_id(joined.generation_id);
        if self.is_member(coordinator.call(&request).await?.error_code)? {
            self.role.set(if is_leader { Role::Leader } else { Role::Standby });
            self.heartbeat().await?;
        }
        Ok(())
    }

    async fn heartbeat(&self) -> Result<()> {
        let coordinator = self.brokers.coordinator(&self.group).await?;
        let (member_id, generation) = self.identity();
        let request = HeartbeatRequest::default()
            .with_group_id(group_id(&self.group))
            .with_member_id(member_id)
            .with_generation_id(generation);
        let sent_at = Instant::now();
        let code = coordinator.call(&request).await?.error_code;
        if self.is_member(code)? && self.role.get() == Role::Leader {
            let current = self.lease.get().filter(|_| self.lease_end().is_some());
            let began_at = current.map_or_else(Instant::now, |(began_at, _)| began_at);
            self.lease.set(Some((began_at, sent_at + LEASE)));
        }
        Ok(())
    }

    /// Returns whether a response confirms the current generation. Otherwise the member rejoins.
    fn is_member(&self, code: i16) -> Result<bool> {
        match ErrorCode::from_wire(code) {
            Some(ErrorCode::RebalanceInProgress) => {}
            Some(ErrorCode::IllegalGeneration) => self.lease.set(None),
            Some(ErrorCode::UnknownMemberId) => {
                self.lease.set(None);
                self.member_id.take();
            }
            Some(ErrorCode::InvalidSessionTimeout) => {
                let cause = format!("Tidelog refuses a session timeout of {SESSION_TIMEOUT:?}");
                return Err(Trouble::lasting(cause, "lower its group.min.session.timeout.ms"));
            }
            Some(ErrorCode::InconsistentGroupProtocol) => {
                let cause = format!("a consumer uses the group {}", self.group);
                return Err(Trouble::lasting(cause, "stop it, and give it another group id"));
            }
            _ => {
                let subject = format_args!("the group {}", self.group);
                return self.brokers.side.check(code, subject, "Read on that group").map(|()| true);
            }
        }
        self.role.set(Role::Joining);
        Ok(false)
    }

    fn lease_end(&self) -> Option<Instant> {
        self.lease.get().map(|(_, end)| end).filter(|end| Instant::now() < *end)
    }
}

impl Tenure {
    pub fn elapsed(&self) -> Duration {
        self.began_at.elapsed()
    }

    /// Returns at once if this member may still write, and otherwise never.
    pub async fn require(&self) {
        if self.end().is_none() {
            pending::<()>().await;
        }
    }

    pub async fn ended(&self) {
        while let Some(end) = self.end() {
            sleep_until(end.min(Instant::now() + HEARTBEAT_INTERVAL)).await;
        }
    }

    fn end(&self) -> Option<Instant> {
        let (began_at, _) = self.membership.lease.get()?;
        self.membership.lease_end().filter(|_| began_at == self.began_at)
    }
}
