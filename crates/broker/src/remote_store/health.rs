//! The recent failures of work with the remote store, for the log, the metrics and `status`.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use tidelog_base::{LogThrottle, lock};
use tracing::warn;

use super::RemoteError;
use crate::metrics::BrokerMetrics;

/// How long a failure is reported, unless the same work succeeds earlier. Nothing retries a read
/// whose consumer has left.
const REPORTED_FOR: Duration = Duration::from_secs(120);
/// The most failures that are remembered for one activity.
const SUBJECTS_MAX: usize = 16;

/// A kind of work with the remote store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Activity {
    /// A leader uploads records, or applies retention to them.
    Upload,
    /// A client reads records.
    Read,
    /// A replica loads the manifest, to delete local records or to start at the remote end.
    Replicate,
    /// A replica checks recorded damage, or uploads those records again.
    Repair,
    /// The controller claims an epoch, sweeps, or copies after a fork.
    Maintain,
    /// A node copies its logs for a restore point, or the controller stores the point.
    Backup,
    /// A leader loads a partition, or the controller takes a step of a restore.
    Restore,
}

/// Work that has failed and not succeeded since.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub activity: Activity,
    /// A partition's name, or the name of a task.
    pub subject: String,
    pub error: RemoteError,
    at: Instant,
}

/// The recent failures of this node.
pub(crate) struct Health {
    metrics: Arc<BrokerMetrics>,
    activities: Mutex<BTreeMap<Activity, ActivityHealth>>,
}

#[derive(Default)]
struct ActivityHealth {
    throttle: LogThrottle,
    /// Newest first.
    failures: Vec<Failure>,
}

impl Activity {
    /// Returns the label in metrics and reports.
    pub fn name(self) -> &'static str {
        match self {
            Activity::Upload => "upload",
            Activity::Read => "read",
            Activity::Replicate => "replicate",
            Activity::Repair => "repair",
            Activity::Maintain => "maintain",
            Activity::Backup => "backup",
            Activity::Restore => "restore",
        }
    }
}

impl Health {
    pub fn new(metrics: Arc<BrokerMetrics>) -> Health {
        Health { metrics, activities: Mutex::default() }
    }

    /// Records the outcome of work on `subject`. Logs and counts a failure.
    pub fn record(&self, activity: Activity, subject: &str, error: Option<&RemoteError>) {
        let mut activities = lock(&self.activities);
        let failures = &mut activities.entry(activity).or_default().failures;
        failures.retain(|failure| failure.subject != subject);
        let Some(error) = error else { return };
        let at = Instant::now();
        failures.insert(0, Failure { activity, subject: subject.into(), error: error.clone(), at });
        failures.truncate(SUBJECTS_MAX);
        drop(activities);
        self.log(activity, subject, error);
    }

    /// Only logs and counts a failure, because the list of losses reports it.
    pub fn log(&self, activity: Activity, subject: &str, error: &RemoteError) {
        let mut activities = lock(&self.activities);
        let throttle = &mut activities.entry(activity).or_default().throttle;
        if let Some(suppressed) = throttle.should_log(Instant::now()) {
            let activity = activity.name();
            warn!(activity, subject, %error, suppressed, "an operation on the remote store failed");
        }
        let cause = if error.is_damage() { "damage" } else { "unavailable" };
        self.metrics.remote.failures.with_label_values(&[activity.name(), cause]).inc();
    }

    /// Forgets the failures of work that has ended.
    pub fn clear(&self, activity: Activity) {
        lock(&self.activities).remove(&activity);
    }

    /// Returns the current failures, by activity and then newest first.
    pub fn failures(&self) -> Vec<Failure> {
        let activities = lock(&self.activities);
        let all = activities.values().flat_map(|health| &health.failures);
        all.filter(|failure| failure.at.elapsed() < REPORTED_FOR).cloned().collect()
    }
}
