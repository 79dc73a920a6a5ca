//! The part of a node's report that is about tiered storage and backups.

use std::time::Duration;

use tidelog_protocol::extensions::{
    node_report::{BackupStatus, NodeProblem},
    problem_kinds::ProblemKind as Kind,
};

use crate::{
    api::broker::Broker,
    backup::BackupSettings,
    remote_store::{Activity, Failure, RemoteError},
};

/// How long an upload may be due before it is reported, as in `operations/alerts.yml`.
const UPLOAD_LAG_MAX: Duration = Duration::from_mins(10);
/// How much older than three intervals the last complete restore point may be, as in that file.
const BACKUP_LAG_MAX: Duration = Duration::from_mins(5);
/// The most partitions that the report names for one activity.
const NAMED_MAX: usize = 3;
/// The length at which the text of an error is truncated. A store may respond with a whole page.
const ERROR_BYTES_MAX: usize = 1000;

impl Broker {
    /// Returns the problems with the remote store. They name only the topics that `is_visible`.
    pub(crate) fn remote_store_problems(
        &self,
        is_visible: &dyn Fn(&str) -> bool,
    ) -> Vec<NodeProblem> {
        let Some(store) = &self.remote else {
            let detail =
                "the node has no remote.storage.url, but the cluster has tiered topics or backups";
            let missing = self.needs_store().then(|| Kind::NoRemoteStore.with_detail(detail));
            return Vec::from_iter(missing);
        };
        let mut failures = store.health.failures();
        failures.retain(|failure| is_current(failure, |topic, index| self.leads(topic, index)));
        let mut problems = failure_problems(&failures, is_visible);
        let lag_seconds = u64::try_from(self.metrics.remote.lag_seconds.get()).unwrap_or(0);
        if lag_seconds > UPLOAD_LAG_MAX.as_secs() {
            let minutes = lag_seconds / 60;
            let detail =
                format!("an upload to the remote store has been due for {minutes} minutes");
            problems.push(Kind::RemoteUploadLagging.with_detail(detail));
        }
        // One node is enough to report what all of them know.
        let is_controller = self.cluster.as_ref().is_none_or(|it| it.is_active_controller());
        if let Some((settings, age)) = self.backup_age()
            && is_controller
            && age > 3 * settings.interval + BACKUP_LAG_MAX
        {
            let minutes = age.as_secs() / 60;
            let detail =
                format!("the cluster has taken no complete restore point for {minutes} minutes");
            problems.push(Kind::BackupsLagging.with_detail(detail));
        }
        problems
    }

    /// Returns the state of backups, unless they are off.
    pub(crate) fn backup_status(&self) -> Option<BackupStatus> {
        let (settings, age) = self.backup_age()?;
        let has_point = self.image.load().backup().chain().complete.is_some();
        let retention = Duration::from_millis(settings.schedule.retention_ms);
        Some(BackupStatus { age: has_point.then_some(age), retention })
    }

    /// Returns the visible topics whose copied records are spared from their `retention.ms`.
    pub(crate) fn spared_topics(&self, is_visible: &dyn Fn(&str) -> bool) -> Vec<(String, i64)> {
        let (image, topics) = (self.image.load(), self.replicas.topics());
        let spared = image.backup().spared().filter_map(|(id, until_ms)| {
            let topic = topics.with_id(id).filter(|topic| is_visible(&topic.name))?;
            let expires = topic.settings.has_delete_policy() && topic.settings.retention_ms >= 0;
            expires.then(|| (topic.name.to_string(), until_ms))
        });
        spared.collect()
    }

    /// Updates the metrics of backups that follow from the metadata.
    pub(crate) fn export_backup_age(&self) {
        let (interval, age) =
            self.backup_age().map(|(it, age)| (it.interval, age)).unwrap_or_default();
        self.metrics.remote.backup_interval_seconds.set(interval.as_secs().cast_signed());
        self.metrics.remote.backup_age_seconds.set(age.as_secs().cast_signed());
    }

    /// Returns the settings and the time since the last complete point, unless backups are off.
    fn backup_age(&self) -> Option<(BackupSettings, Duration)> {
        let image = self.image.load();
        let settings = BackupSettings::of(&self.settings, &image, self.identity.node_id);
        let current_ms = image.backup().chain().current_ms;
        let age_ms = current_ms.map_or(0, |ms| self.clock.wall_ms().saturating_sub(ms).max(0));
        let age = Duration::from_millis(age_ms.unsigned_abs());
        (settings.is_enabled || current_ms.is_some()).then_some((settings, age))
    }

    /// Returns whether tiered topics or backups have their store in this node's data directory.
    pub(crate) fn is_store_on_data_disk(&self) -> bool {
        let is_in_data_dir = self.image.load().remote().store().is_some_and(|it| it.is_in_data_dir);
        is_in_data_dir && self.needs_store()
    }

    fn leads(&self, topic: &str, index: i32) -> bool {
        self.replicas.topics().named(topic).is_ok_and(|topic| topic.partition(index).is_ok())
    }

    fn needs_store(&self) -> bool {
        self.backup_age().is_some()
            || self.replicas.topics().iter().any(|topic| topic.settings.remote_storage_enable)
    }
}

/// Returns false for the upload of a former leader, which it doesn't try again.
fn is_current(failure: &Failure, leads: impl Fn(&str, i32) -> bool) -> bool {
    match (failure.activity, partition_of(&failure.subject)) {
        (Activity::Upload, Some((topic, index))) => leads(topic, index),
        _ => true,
    }
}

/// Describes the work that fails, by activity. The list of losses reports damaged records.
fn failure_problems(failures: &[Failure], is_visible: &dyn Fn(&str) -> bool) -> Vec<NodeProblem> {
    let problems = failures.chunk_by(|a, b| a.activity == b.activity).filter_map(|failures| {
        let kind = match failures[0].activity {
            Activity::Maintain => Kind::RemoteSweepFailing,
            Activity::Restore => Kind::RestoreFailing,
            Activity::Repair => Kind::RemoteLogDamaged,
            Activity::Upload | Activity::Read | Activity::Replicate | Activity::Backup => {
                Kind::RemoteStoreFailing
            }
        };
        let mut problem = kind.with_detail(describe(failures, is_visible)?);
        problem.facts.is_store_lost = matches!(failures[0].error, RemoteError::WrongStore(_));
        Some(problem)
    });
    problems.collect()
}

/// Describes failures of one activity with the newest error. An error names its object, so one
/// about a topic that is not visible is left out.
fn describe(failures: &[Failure], is_visible: &dyn Fn(&str) -> bool) -> Option<String> {
    let work = match failures.first()?.activity {
        Activity::Upload => "uploads fail",
        Activity::Read => "remote reads fail",
        Activity::Replicate => "loading the remote log's metadata fails",
        Activity::Maintain => "maintenance of the remote store fails",
        Activity::Repair => "the repair of the remote log fails",
        Activity::Backup => "backups fail",
        Activity::Restore => "the restore fails",
    };
    let visible = failures.iter().filter(|it| topic_of(&it.subject).is_none_or(is_visible));
    let named = Vec::from_iter(visible.take(NAMED_MAX));
    let Some(newest) = named.first() else {
        return Some(format!("{work} for a topic that this user may not describe"));
    };
    let subjects = named.iter().map(|it| it.subject.as_str());
    let partitions = Vec::from_iter(subjects.filter(|it| topic_of(it).is_some())).join(", ");
    let more = if failures.len() > named.len() { " and others" } else { "" };
    let scope = if partitions.is_empty() { partitions } else { format!(" for {partitions}{more}") };
    let error = newest.error.to_string();
    let error = &error[..error.floor_char_boundary(ERROR_BYTES_MAX)];
    Some(format!("{work}{scope}: {error}"))
}

/// Returns the topic in a partition's name, or `None` for the name of a task.
fn topic_of(subject: &str) -> Option<&str> {
    partition_of(subject).map(|(topic, _)| topic)
}

fn partition_of(subject: &str) -> Option<(&str, i32)> {
    let (topic, index) = subject.rsplit_once('-')?;
    Some((topic, index.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use prometheus::Registry;

    use super::*;
    use crate::{
        metrics::BrokerMetrics,
        remote_store::{Health, StoreError},
    };

    /// Records failures whose object has the subject's name, and hides the topic `secret`.
    fn problems(failures: &[(Activity, &str, &StoreError)]) -> Vec<(Kind, String)> {
        let health = Health::new(BrokerMetrics::register(&Registry::new()).unwrap().into());
        for &(activity, subject, cause) in failures {
            let (key, cause) = (subject.to_uppercase(), cause.clone());
            let error = RemoteError::Request { action: "read", key, cause };
            health.record(activity, subject, Some(&error));
        }
        let problems = failure_problems(&health.failures(), &|topic| topic != "secret");
        problems.into_iter().map(|problem| (problem.kind, problem.detail)).collect()
    }

    #[test]
    fn only_a_partitions_leader_reports_its_failed_upload() {
        let health = Health::new(BrokerMetrics::register(&Registry::new()).unwrap().into());
        let (key, cause) = (String::new(), StoreError::NotFound);
        let error = RemoteError::Request { action: "read", key, cause };
        for (activity, subject) in
            [(Activity::Upload, "a-b-0"), (Activity::Upload, "a-b-1"), (Activity::Read, "a-b-2")]
        {
            health.record(activity, subject, Some(&error));
        }
        let mut failures = health.failures();
        failures.retain(|failure| is_current(failure, |topic, index| (topic, index) == ("a-b", 1)));
        assert_eq!(Vec::from_iter(failures.iter().map(|each| &each.subject)), ["a-b-1", "a-b-2"]);
    }

    #[test]
    fn an_outage_is_one_problem_for_each_activity() {
        let (down, missing) = (&StoreError::Failed("down".to_owned()), &StoreError::NotFound);
        let mut failures =
            ["a-0", "a-1", "a-2", "a-3"].map(|it| (Activity::Upload, it, down)).to_vec();
        failures.extend([
            (Activity::Read, "b-0", missing),
            (Activity::Read, "b-1", missing),
            (Activity::Maintain, "sweep", down),
        ]);
        let expected = [
            (Kind::RemoteStoreFailing, "uploads fail for a-3, a-2, a-1 and others", "A-3", down),
            (Kind::RemoteStoreFailing, "remote reads fail for b-1, b-0", "B-1", missing),
            (Kind::RemoteSweepFailing, "maintenance of the remote store fails", "SWEEP", down),
        ];
        let expected = expected.map(|(kind, work, key, cause)| {
            (kind, format!("{work}: cannot read {key} in the remote store: {cause}"))
        });
        assert_eq!(problems(&failures), expected);
    }

    #[test]
    fn a_hidden_topic_is_a_problem_without_a_name_or_an_object() {
        let (down, missing) = (&StoreError::Failed("down".to_owned()), &StoreError::NotFound);
        let found = problems(&[
            (Activity::Upload, "a-0", down),
            (Activity::Upload, "secret-0", down),
            (Activity::Read, "secret-0", missing),
            (Activity::Read, "secret-1", missing),
        ]);
        let upload = "uploads fail for a-0 and others: cannot read A-0 in the remote store: down";
        let read = "remote reads fail for a topic that this user may not describe";
        let expected = [(Kind::RemoteStoreFailing, upload), (Kind::RemoteStoreFailing, read)];
        assert_eq!(found, expected.map(|(kind, text)| (kind, text.to_owned())));
    }

    #[test]
    fn a_lost_store_is_a_typed_fact_and_keeps_the_words_for_older_commands() {
        const WORDS: &str = "the store is lost";
        for (error, is_lost) in [
            (RemoteError::wrong_store("claims/1"), true),
            (RemoteError::Other(WORDS.into()), false),
        ] {
            let health = Health::new(BrokerMetrics::register(&Registry::new()).unwrap().into());
            health.record(Activity::Maintain, "sweep", Some(&error));
            let problem = failure_problems(&health.failures(), &|_| true).remove(0);
            assert_eq!(problem.facts.is_store_lost, is_lost);
            assert!(problem.detail.contains(WORDS), "{problem:?}");
        }
    }

    #[test]
    fn a_long_error_is_truncated() {
        let page = StoreError::Failed("é".repeat(40_000));
        let length = problems(&[(Activity::Read, "a-0", &page)])[0].1.len();
        assert!((ERROR_BYTES_MAX..ERROR_BYTES_MAX + 50).contains(&length), "{length}");
    }
}
