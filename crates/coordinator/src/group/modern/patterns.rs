//! Keeps the topics of a consumer group's patterns current.
//!
//! The shard matches no pattern itself. It asks the handler of a subscriber's heartbeat, which has
//! that member's rights and may take its time. All subscribers share the result, so it is stale
//! when the metadata has changed, and also when that member is gone.

use std::sync::Arc;
use std::time::Duration;

use super::{ModernChange, ModernPlanner, PatternCheck};
use crate::record::modern::{ModernRecord, ResolvedPattern};
use crate::shard::RebalanceCause;

/// The shortest time between two requests to resolve the same pattern.
const CHECK_INTERVAL: Duration = Duration::from_millis(400);
/// How often a pattern is resolved again in any case. A member's rights can change without the
/// metadata, when it logs in again with a token that has other groups.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

impl ModernPlanner<'_> {
    /// Stores the topics of a pattern that a member still subscribes to.
    pub(crate) fn update_pattern(
        &mut self,
        member_id: &str,
        pattern: &Arc<str>,
        resolved: &ResolvedPattern,
    ) {
        if self.group.index.pattern_users.contains_key(pattern) {
            self.store_pattern(member_id.into(), pattern.clone(), resolved);
            self.update_epoch(RebalanceCause::TopicsChanged);
        }
    }

    /// Stores a pattern's topics, unless newer ones are known.
    pub(super) fn store_pattern(
        &mut self,
        member_id: Arc<str>,
        pattern: Arc<str>,
        resolved: &ResolvedPattern,
    ) {
        let mut check = self.group.pattern_checks.get(&pattern).cloned().unwrap_or_default();
        if resolved.metadata_version < check.metadata_version {
            return;
        }
        if self.group.patterns.get(&pattern).is_none_or(|known| known.topics != resolved.topics) {
            self.record(ModernRecord::Pattern(pattern.clone(), Some(Arc::new(resolved.clone()))));
        }
        check.metadata_version = resolved.metadata_version;
        check.resolved_for = Some(member_id);
        check.resolved_at = self.base.now.elapsed;
        self.change(ModernChange::PatternCheck(pattern, check));
    }

    /// Returns the member's pattern if it must be resolved again now.
    pub(super) fn begin_pattern_check(&mut self, member_id: &str) -> Option<Arc<str>> {
        let pattern = self.group.members[member_id].pattern.clone()?;
        let mut check = self.group.pattern_checks.get(&pattern).cloned().unwrap_or_default();
        if self.base.now.elapsed < check.next_check_at || !self.is_stale(&check, member_id) {
            return None;
        }
        // The pattern's record is missing only if the log was damaged.
        if self.group.patterns.contains_key(&pattern) {
            check.next_check_at = self.base.after(CHECK_INTERVAL);
            self.change(ModernChange::PatternCheck(pattern.clone(), check));
        }
        Some(pattern)
    }

    /// Returns whether the topics of this member's pattern may have changed.
    fn is_stale(&self, check: &PatternCheck, member_id: &str) -> bool {
        let Some(resolved_for) = check.resolved_for.as_deref() else { return true };
        let pattern_of = |member_id| self.group.members.get(member_id)?.pattern.as_ref();
        // Only the same member refreshes, or members with different rights would take turns.
        let is_refresh_due = resolved_for == member_id
            && self.base.now.elapsed >= check.resolved_at + REFRESH_INTERVAL;
        check.metadata_version < self.metadata.version()
            || pattern_of(resolved_for) != pattern_of(member_id)
            || is_refresh_due
    }

    pub(super) fn remove_unused_patterns(&mut self) {
        for pattern in self.group.patterns.clone().keys() {
            if !self.group.index.pattern_users.contains_key(pattern) {
                self.record(ModernRecord::Pattern(pattern.clone(), None));
            }
        }
    }
}
