//! Keeps the topics of a consumer group's patterns current.
//!
//! The shard matches no pattern itself. When the metadata has changed, it asks the handler of a
//! subscriber's heartbeat, which has that member's rights and may take its time.

use std::sync::Arc;
use std::time::Duration;

use super::{ModernChange, ModernPlanner};
use crate::record::modern::{ModernRecord, ResolvedPattern};
use crate::shard::RebalanceCause;

/// The shortest time between two requests to resolve the same pattern.
const CHECK_INTERVAL: Duration = Duration::from_millis(400);

impl ModernPlanner<'_> {
    /// Stores the topics of a pattern that a member still subscribes to.
    pub(crate) fn update_pattern(&mut self, pattern: &Arc<str>, resolved: &ResolvedPattern) {
        if self.group.index.pattern_users.contains_key(pattern) {
            self.store_pattern(pattern.clone(), resolved);
            self.update_epoch(RebalanceCause::TopicsChanged);
        }
    }

    /// Stores a pattern's topics, unless newer ones are known.
    pub(super) fn store_pattern(&mut self, pattern: Arc<str>, resolved: &ResolvedPattern) {
        let mut check = self.group.pattern_checks.get(&pattern).copied().unwrap_or_default();
        if resolved.metadata_version < check.metadata_version {
            return;
        }
        if self.group.patterns.get(&pattern).is_none_or(|known| known.topics != resolved.topics) {
            self.record(ModernRecord::Pattern(pattern.clone(), Some(Arc::new(resolved.clone()))));
        }
        check.metadata_version = resolved.metadata_version;
        self.change(ModernChange::PatternCheck(pattern, check));
    }

    /// Returns the member's pattern if it must be resolved again now.
    pub(super) fn begin_pattern_check(&mut self, member_id: &str) -> Option<Arc<str>> {
        let pattern = self.group.members[member_id].pattern.clone()?;
        let mut check = self.group.pattern_checks.get(&pattern).copied().unwrap_or_default();
        let is_current = check.metadata_version >= self.metadata.version();
        if is_current || self.base.now.elapsed < check.next_check_at {
            return None;
        }
        // The pattern's record is missing only if the log was damaged.
        if self.group.patterns.contains_key(&pattern) {
            check.next_check_at = self.base.after(CHECK_INTERVAL);
            self.change(ModernChange::PatternCheck(pattern.clone(), check));
        }
        Some(pattern)
    }

    pub(super) fn remove_unused_patterns(&mut self) {
        for pattern in self.group.patterns.clone().keys() {
            if !self.group.index.pattern_users.contains_key(pattern) {
                self.record(ModernRecord::Pattern(pattern.clone(), None));
            }
        }
    }
}
