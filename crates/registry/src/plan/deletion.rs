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

/// The codes for a deletion out of order. A permanent deletion must follow one soft deletion.
struct OrderCodes {
    soft_again: Code,
    permanent_first: Code,
}

const VERSION_CODES: OrderCodes = OrderCodes {
    soft_again: Code::VersionSoftDeleted,
    permanent_first: Code::VersionNotSoftDeleted,
};
const SUBJECT_CODES: OrderCodes = OrderCodes {
    soft_again: Code::SubjectSoftDeleted,
    permanent_first: Code::SubjectNotSoftDeleted,
};

impl Planner<'_> {
    pub(super) fn delete_version(&self, subject: &str, selector: Selector) -> Planned {
        let version = self.find_version(subject, selector, true)?;
        let number = version.key.number;
        let is_permanent = self.query.is_on("permanent");
        self.check_changeable(subject)?;
        let name = format!("version {number} of {subject}");

        check_order(version.is_deleted, is_permanent, &name, VERSION_CODES)?;
        self.check_unreferenced(&[version], is_permanent)?;
        let records = match is_permanent {
            true => self.remove(subject, &[version]),
            false => {
                let (key, mut value) =
                    version.schema.record(subject, number, version.id, &version.others);
                value["deleted"] = true.into();
                vec![(key, value)]
            }
        };
        respond_after(records, number)
    }

    pub(super) fn delete_subject(&self, subject: &str) -> Planned {
        let all = self.existing_versions(subject, true)?;
        let live = Vec::from_iter(self.live_versions(subject));
        let is_permanent = self.query.is_on("permanent");
        self.check_changeable(subject)?;

        check_order(live.is_empty(), is_permanent, subject, SUBJECT_CODES)?;
        let deleted = if is_permanent { &all } else { &live };
        self.check_unreferenced(deleted, is_permanent)?;
        // Compaction drops an earlier record of this key, so this one must cover its versions too.
        let value =
            json!({ "subject": subject, "version": all.last().map(|last| last.key.number) });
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
            let prevents_deletion = |referrer: &&Version| {
                !deleted.contains(&referrer.key) && (is_permanent || !referrer.is_deleted)
            };
            if let Some(referrer) = self.state.referrers_of(version).find(prevents_deletion) {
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
    let mut records = Vec::new();
    for Version { key, is_deleted, .. } in versions {
        assert!(is_deleted, "a soft deletion must come first");
        records.push((Key::Schema(key.subject.to_string(), key.number), Value::Null));
    }
    // Without these, a read of the id would get the schema that has it in the default context.
    for version in versions.iter().filter(|version| version.context() != DEFAULT_CONTEXT) {
        records.push((Key::DeletedId(version.key.subject.to_string(), version.id), json!({})));
    }
    records
}

/// A permanent deletion follows a soft one.
fn check_order(
    is_deleted: bool,
    is_permanent: bool,
    name: &str,
    codes: OrderCodes,
) -> Result<(), ApiError> {
    match (is_deleted, is_permanent) {
        (true, false) => Err(codes.soft_again.because(format!("{name} is soft-deleted already"))),
        (false, true) => {
            Err(codes.permanent_first.because(format!("{name} must be soft-deleted first")))
        }
        _ => Ok(()),
    }
}
