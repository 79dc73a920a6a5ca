//! Plans soft and permanent deletions.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{Planned, Planner, respond_after};
use crate::{
    error::{ApiError, Code},
    record::{Key, Record},
    request::Selector,
    state::Version,
    subject::DEFAULT_CONTEXT,
};

impl Planner<'_> {
    pub(super) fn delete_version(&self, subject: &str, selector: Selector) -> Planned {
        let version = self.find_version(subject, selector, true)?;
        let number = version.key.number;
        let is_permanent = self.query.is_on("permanent");
        self.check_changeable(subject)?;
        let name = format!("version {number} of {subject}");
        let codes = [Code::VersionSoftDeleted, Code::VersionNotSoftDeleted];
        check_order(version.is_deleted, is_permanent, &name, codes)?;
        self.check_unreferenced(&[version], is_permanent)?;
        let records = match is_permanent {
            true => self.remove(subject, &[version]),
            false => {
                let mut record =
                    version.schema.record(subject, number, version.id, &version.others);
                record.1["deleted"] = true.into();
                vec![record]
            }
        };
        respond_after(records, number)
    }

    pub(super) fn delete_subject(&self, subject: &str) -> Planned {
        let all = self.existing_versions(subject, true)?;
        let (live, is_permanent) =
            (Vec::from_iter(self.live_versions(subject)), self.query.is_on("permanent"));
        self.check_changeable(subject)?;
        let codes = [Code::SubjectSoftDeleted, Code::SubjectNotSoftDeleted];
        check_order(live.is_empty(), is_permanent, subject, codes)?;
        let deleted = if is_permanent { &all } else { &live };
        self.check_unreferenced(deleted, is_permanent)?;
        // Compaction drops an earlier record of this key, so this one must cover its versions too.
        let value = json!({ "subject": subject, "version": all.last().map(|it| it.key.number) });
        let records = match is_permanent {
            true => self.remove(subject, deleted),
            false => vec![(Key::DeleteSubject(subject.to_owned()), value)],
        };
        respond_after(records, Vec::from_iter(deleted.iter().map(|version| version.key.number)))
    }

    /// Returns the tombstones of these versions. A subject's settings go with its last version.
    fn remove(&self, subject: &str, versions: &[&Version]) -> Vec<Record> {
        let mut records = tombstones(versions);
        if self.state.versions_of(subject).count() == versions.len() {
            let keys = [Key::Config(subject.to_owned()), Key::Mode(subject.to_owned())];
            let keys = keys.into_iter().filter(|key| self.state.settings.contains_key(key));
            records.extend(keys.map(|key| (key, Value::Null)));
        }
        records
    }

    /// Records outlive a soft deletion, so a soft-deleted schema prevents only a permanent one.
    pub(super) fn check_unreferenced(
        &self,
        versions: &[&Version],
        is_permanent: bool,
    ) -> Result<(), ApiError> {
        let deleted = BTreeSet::from_iter(versions.iter().map(|version| &version.key));
        for version in versions {
            let mut referrers =
                self.state.referrers_of(version).filter(|it| !deleted.contains(&it.key));
            if let Some(referrer) = referrers.find(|it| is_permanent || !it.is_deleted) {
                let name = match self.may_see(&referrer.key.subject) {
                    true => format!("version {} of {}", referrer.key.number, referrer.key.subject),
                    false => "a schema that you may not see".to_owned(),
                };
                let how = if is_permanent { " permanently" } else { "" };
                return Err(Code::Referenced.because(format!(
                    "{name} refers to version {} of {}; delete that schema{how} first",
                    version.key.number, version.key.subject
                )));
            }
        }
        Ok(())
    }
}

pub(super) fn tombstones(versions: &[&Version]) -> Vec<Record> {
    assert!(versions.iter().all(|it| it.is_deleted), "a soft deletion must come first");
    let removed = versions
        .iter()
        .map(|it| (Key::Schema(it.key.subject.to_string(), it.key.number), Value::Null));
    let in_contexts = versions.iter().filter(|it| it.context() != DEFAULT_CONTEXT);
    let remembered =
        in_contexts.map(|it| (Key::DeletedId(it.key.subject.to_string(), it.id), json!({})));
    removed.chain(remembered).collect()
}

/// A permanent deletion follows a soft one.
fn check_order(
    is_deleted: bool,
    is_permanent: bool,
    name: &str,
    [repeated, early]: [Code; 2],
) -> Result<(), ApiError> {
    match (is_deleted, is_permanent) {
        (true, false) => Err(repeated.because(format!("{name} is soft-deleted already"))),
        (false, true) => Err(early.because(format!("{name} must be soft-deleted first"))),
        _ => Ok(()),
    }
}
