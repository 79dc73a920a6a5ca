//! Plans what only `tidelog schema` and the console request. Confluent's API has neither parameter.

use serde_json::{Value, json};

use super::{Planned, Planner, Stop};
use crate::request::Submission;

impl Planner<'_> {
    /// For a list with `summary=true`: describes a subject by its latest version, which is a
    /// soft-deleted one only if all are.
    pub(super) fn summary_of(&self, subject: &str) -> Option<Value> {
        let live = self.latest_version(subject);
        let latest = live.or_else(|| self.state.versions_of(subject).next_back())?;
        Some(json!({
            "subject": subject,
            "schemaType": latest.schema.schema_type,
            "version": latest.key.number,
            "id": latest.id,
            "compatibility": self.level_of(subject),
            "mode": self.mode_of(subject),
            "deleted": latest.is_deleted,
        }))
    }

    /// For a check with `asRegistration=true`: plans the registration, drops its records, and
    /// returns why it would fail.
    pub(super) fn refusal_of(&self, subject: &str, sent: &Submission) -> Planned<Option<String>> {
        match self.register(subject, sent) {
            Err(Stop::Failed(error)) => Ok(Some(error.message)),
            Err(needs @ Stop::Needs(_)) => Err(needs),
            Ok(_) => Ok(None),
        }
    }
}
