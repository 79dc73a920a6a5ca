//! A session's operations on topics, settings, users and rights.

use std::{collections::BTreeMap, slice};

use tidelog_client::request_builders::NewTopic;

use super::Session;
use crate::{
    acl::{self, AclRow},
    command_error::Failure,
    config::{
        requests::{Mode, Resource, SettingRow, explain},
        settings::{Change, check_distinct},
    },
    log_dirs,
    mirror::{self, MirroredTopic},
    rights::Rights,
    topic::{
        self, TopicRow,
        alter::{self, Plan, TargetCounts},
        counts::replication_factor,
        create_delete::{self, Deletion},
        describe::{self, TopicDescription, TopicSummary},
        last_write::LastWrites,
        retention::{self, Retention},
    },
    user::{self, UserRow},
};

impl Session {
    /// `tidelog topic list`.
    pub async fn topics(&mut self, includes_internal: bool) -> Result<Vec<TopicRow>, Failure> {
        self.cluster.refresh(None).await?;
        let log_dirs = log_dirs::describe(&mut self.cluster, None).await;
        let listed = topic::listed(&self.cluster, includes_internal);
        Ok(listed.iter().map(|topic| topic.row(&log_dirs)).collect())
    }

    /// Queries the last writes of topics that [`Session::topics`] has just listed.
    pub async fn last_writes(&mut self, topics: &[String]) -> LastWrites {
        LastWrites::query(&mut self.cluster, topics).await
    }

    /// Returns the retention of those topics whose settings the user may describe.
    pub async fn retentions(
        &self,
        topics: &[String],
        may_describe_cluster: bool,
    ) -> Result<BTreeMap<String, Retention>, Failure> {
        retention::query(&self.cluster, topics, may_describe_cluster).await
    }

    /// `tidelog topic describe`.
    pub async fn topic(&mut self, name: &str) -> Result<TopicDescription, Failure> {
        Ok(describe::describe(&mut self.cluster, &[name.to_owned()]).await?.remove(0))
    }

    /// Fails if the topic doesn't exist.
    pub async fn topic_summary(&mut self, name: &str) -> Result<TopicSummary, Failure> {
        describe::summary(&mut self.cluster, name).await
    }

    /// Returns `None` if the topic is writable.
    pub async fn topic_mirror(&self, name: &str) -> Result<Option<MirroredTopic>, Failure> {
        Ok(MirroredTopic::find(&mirror::list(&self.cluster).await?, name))
    }

    /// Returns every setting of a topic, with its value, its origin and its description.
    pub async fn topic_settings(&mut self, name: &str) -> Result<Vec<SettingRow>, Failure> {
        explain(&mut self.cluster, &Resource::Topic(name.to_owned())).await
    }

    /// Fails if the protocol can't carry this number of replicas.
    pub async fn replication_factor(
        &mut self,
        replicas: Option<i32>,
    ) -> Result<Option<i16>, Failure> {
        replication_factor(&mut self.cluster, replicas).await
    }

    /// Creates a topic, and waits until it has leaders.
    pub async fn create_topic(&mut self, new: &NewTopic<'_>) -> Result<(), Failure> {
        create_delete::create_one(&mut self.cluster, new, false).await.map(drop)
    }

    /// Plans a change of a topic's settings and partition count, which the controller validates.
    pub async fn plan_alteration(
        &mut self,
        name: &str,
        changes: &[Change],
        partitions: Option<i32>,
    ) -> Result<Plan, Failure> {
        check_distinct(changes)?;
        let names = [name.to_owned()];
        self.cluster.find_topics(&names).await?;
        let counts = TargetCounts { partitions, replicas: None, is_for_all: false };
        let plan = alter::plan(&mut self.cluster, counts, &names, changes).await?;
        plan.send(&mut self.cluster, Mode::ValidateOnly).await?;
        Ok(plan)
    }

    pub async fn alter_topic(&mut self, plan: &Plan) -> Result<(), Failure> {
        plan.send(&mut self.cluster, Mode::Apply).await
    }

    /// Returns what deleting a topic would lose.
    pub async fn preview_deletion(&mut self, name: &str) -> Result<Deletion, Failure> {
        Deletion::preview(&mut self.cluster, name).await
    }

    pub async fn delete_topic(&mut self, name: &str) -> Result<(), Failure> {
        let name = name.to_owned();
        create_delete::delete(&mut self.cluster, slice::from_ref(&name), |_| Ok(())).await
    }

    /// `tidelog user list`.
    pub async fn users(&mut self) -> Result<Vec<UserRow>, Failure> {
        user::listed(&mut self.cluster).await
    }

    /// Returns the principals in `super.users`, or `None` if the user may not see them.
    pub async fn super_users(&mut self) -> Option<Vec<String>> {
        user::super_users(&mut self.cluster).await
    }

    /// `tidelog acl list`, or `None` if the cluster has no authorizer.
    pub async fn acls(&self) -> Result<Option<Vec<AclRow>>, Failure> {
        acl::all(&self.cluster).await
    }

    pub async fn cluster_rights(&self) -> Result<Rights, Failure> {
        Rights::on_cluster(&self.cluster).await
    }

    /// Doesn't fail for a topic that doesn't exist.
    pub async fn topic_rights(&self, name: &str) -> Result<Rights, Failure> {
        Rights::on_topic(&self.cluster, name).await
    }

    pub async fn group_rights(&mut self, name: &str) -> Result<Rights, Failure> {
        Rights::on_group(&mut self.cluster, name).await
    }
}
