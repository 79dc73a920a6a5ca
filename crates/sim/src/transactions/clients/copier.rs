//! A transactional id and its processes, which crash, stall, and live on as zombies.

use std::time::Duration;

use rand::{Rng as _, seq::IndexedRandom as _};
use tidelog_types::transaction_messages::TransactionVersion;
use tracing::info;

use super::{ClientContext, producer::TransactionalProducer};
use crate::{
    situation_coverage::{Situation, reach},
    transactions::CopierId,
};

/// Transaction timeouts in milliseconds, each with its weight. The longest one outlasts the
/// interval at which leaders look for hanging transactions.
const TIMEOUTS_MS: [(u64, u32); 3] = [(300, 30), (1500, 10), (7000, 1)];
/// The transaction timeout of steady clients, which outlasts a failover.
const STEADY_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum time until a crashed or fenced process is replaced, unless it stays down.
const RESTART_DELAY_MAX: Duration = Duration::from_millis(60);
/// The maximum time for which a zombie is stalled.
const ZOMBIE_STALL_MAX: Duration = Duration::from_millis(300);
/// The maximum number of zombies of one copier.
const ZOMBIES_MAX: usize = 2;

/// The processes that share one transactional id.
pub struct Copier {
    id: CopierId,
    current: Option<TransactionalProducer>,
    /// Processes that were taken for dead and replaced.
    zombies: Vec<TransactionalProducer>,
    /// When the next process starts, if there is no current one. `None` if the copier is done.
    restarts_at: Option<Duration>,
}

impl Copier {
    pub fn new(id: CopierId) -> Copier {
        Copier { id, current: None, zombies: Vec::new(), restarts_at: Some(Duration::ZERO) }
    }

    /// Steps all processes. Once faults have ended at `healed_at`, the copier commits one more
    /// transaction and stops.
    pub fn step(&mut self, context: &mut ClientContext<'_>, healed_at: Option<Duration>) {
        let now = context.model.time.now;
        self.zombies.retain_mut(|zombie| {
            zombie.step(context);
            if zombie.is_fenced {
                reach(Situation::ZombieFenced);
            }
            !zombie.is_fenced
        });
        let Some(current) = &mut self.current else {
            if self.restarts_at.is_some_and(|at| now >= at) {
                self.current = Some(self.start(context));
            }
            return;
        };
        let has_sent = current.step(context);
        if healed_at.is_some() && current.last_commit_began_at >= healed_at {
            self.stop(context, None);
        } else if current.is_fenced {
            self.restart(context, RESTART_DELAY_MAX);
        } else if has_sent && context.has_faults {
            self.maybe_fail(context);
        }
    }

    /// Ends the zombies and all stalls. Sometimes the current process dies for good, so that only
    /// the timeout can end its transaction.
    pub fn heal(&mut self, context: &mut ClientContext<'_>) {
        let now = context.model.time.now;
        self.zombies.drain(..).for_each(|mut zombie| zombie.disconnect(context));
        self.stall(now);
        self.restarts_at = Some(now);
        if context.random.random_bool(0.2) {
            self.stop(context, None);
        }
    }

    /// Makes the current process send nothing before this time.
    pub fn stall(&mut self, until: Duration) {
        self.current.iter_mut().for_each(|current| current.stall(until));
    }

    /// Checks that the copier has stopped.
    ///
    /// # Errors
    /// Names the copier.
    pub fn is_done(&self) -> Result<(), String> {
        match self.restarts_at {
            Some(_) => Err(format!("{:?} has yet to commit a transaction", self.id)),
            None => Ok(()),
        }
    }

    /// The first two copiers keep one version each. The others change it with their processes.
    fn start(&self, context: &mut ClientContext<'_>) -> TransactionalProducer {
        let versions = [TransactionVersion::V1, TransactionVersion::V2];
        let any = versions.choose(context.random);
        let version =
            *versions.get(self.id.0).or(any).expect("the list of random choices must not be empty");
        let timeout = TIMEOUTS_MS.choose_weighted(context.random, |(_, weight)| *weight);
        let timeout = Duration::from_millis(timeout.expect("the random weights must be valid").0);
        let timeout = if context.shared.is_steady { STEADY_TIMEOUT } else { timeout };
        let process = context.shared.next_number() as usize;
        info!(copier = self.id.0, process, ?version, ?timeout, "a copier starts");
        TransactionalProducer::new(self.id, process, version, timeout)
    }

    fn maybe_fail(&mut self, context: &mut ClientContext<'_>) {
        let now = context.model.time.now;
        let current =
            self.current.as_mut().expect("a client that sent a request must have a producer");
        let longer_than_timeout = current.timeout * 3 / 2;
        match context.random.random_range(0..1000) {
            0..6 => self.restart(context, RESTART_DELAY_MAX),
            6..8 => self.restart(context, longer_than_timeout),
            8..12 => current.stall(now + context.delay_up_to(longer_than_timeout)),
            12..18 if self.zombies.len() < ZOMBIES_MAX => {
                current.stall(now + context.delay_up_to(ZOMBIE_STALL_MAX));
                self.zombies.extend(self.current.take());
            }
            _ => {}
        }
    }

    fn restart(&mut self, context: &mut ClientContext<'_>, delay_max: Duration) {
        let restarts_at = context.model.time.now + context.delay_up_to(delay_max);
        self.stop(context, Some(restarts_at));
    }

    fn stop(&mut self, context: &mut ClientContext<'_>, restarts_at: Option<Duration>) {
        self.current.take().into_iter().for_each(|mut current| current.disconnect(context));
        self.restarts_at = restarts_at;
    }
}
