//! A session's operations on groups.

use super::Session;
use crate::{
    command_error::Failure,
    group::{
        delete,
        list::GroupList,
        outline::GroupOutline,
        progress::GroupProgress,
        reset::{ResetPlan, ResetSpec},
    },
};

impl Session {
    /// `tidelog group list` without lags.
    pub async fn groups(&mut self) -> Result<GroupList, Failure> {
        GroupList::fetch(&mut self.cluster).await
    }

    /// `tidelog group describe`.
    pub async fn group(&mut self, name: &str) -> Result<GroupProgress, Failure> {
        let mut groups = GroupProgress::fetch(&mut self.cluster, &[name.to_owned()]).await?;
        Ok(groups.pop().expect("each name has a result"))
    }

    pub async fn group_outline(&mut self, name: &str) -> Result<GroupOutline, Failure> {
        GroupOutline::fetch(&mut self.cluster, name).await
    }

    /// `tidelog group reset --dry-run`.
    pub async fn plan_reset(&mut self, spec: &ResetSpec<'_>) -> Result<ResetPlan, Failure> {
        ResetPlan::new(&mut self.cluster, spec).await
    }

    /// `tidelog group reset`.
    pub async fn reset(
        &mut self,
        plan: &ResetPlan,
        requires_unchanged: bool,
    ) -> Result<(), Failure> {
        plan.apply(&mut self.cluster, requires_unchanged).await.map(drop)
    }

    /// `tidelog group delete`.
    pub async fn delete_group(&mut self, name: &str) -> Result<(), Failure> {
        delete::check_deletable(&mut self.cluster, &[name.to_owned()]).await?;
        delete::delete_group(&mut self.cluster, name).await
    }
}
