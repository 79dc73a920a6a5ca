//! What the registry's topic says: subjects, versions, ids, references and settings.
//!
//! Architecture invariant: pure. Schemas are text here, so no stored one can stop a replay.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use serde_json::Value;
use tidelog_types::{Principal, schema_ids::IdBound};
use uuid::Uuid;

use crate::{
    gap::{Gap, ORDINARY_ID_MAX},
    job::Fingerprint,
    record::{Key, Members, Record, Reference, Schema, json_bytes, take},
    redpanda::seq_of,
    shares::Shares,
    subject::{self, is_within},
};

/// The memory of a version or a setting with its index entries, apart from its texts.
const ENTRY_BYTES: usize = 512;
const REFERENCE_BYTES: usize = 256;
const DELETED_ID_BYTES: usize = 64;

/// A subject and a version's number.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct VersionKey {
    pub subject: Arc<str>,
    pub number: i32,
}

#[derive(Default)]
pub(crate) struct State {
    pub versions: BTreeMap<VersionKey, Version>,
    pub contexts: BTreeMap<String, Context>,
    /// The stored values of the CONFIG and MODE keys.
    pub settings: BTreeMap<Key, Members>,
    /// An estimate that counts each text once.
    pub memory_bytes: usize,
    /// The part of it that each user has written.
    pub shares: Shares,
    /// The last writer of each setting.
    setting_users: BTreeMap<Key, Principal>,
    /// The keys whose last record is unreadable.
    pub unreadable: BTreeMap<Bytes, UnreadableRecord>,
    /// The ids that stand for several schemas, each with its context.
    pub conflicts: BTreeSet<(String, i32)>,
    /// The subjects and ids of the [`Key::DeletedId`] records.
    pub deleted_ids: BTreeSet<(String, i32)>,
    /// The last gap in the ids.
    pub gap: Gap,
    /// Whether the reader has found a possible loss that no gap covers yet.
    pub awaits_gap: bool,
    by_guid: BTreeSet<(Uuid, VersionKey)>,
    /// Each referenced version with one that refers to it.
    referrers: BTreeSet<(VersionKey, VersionKey)>,
    /// The spellings of keys in the log that are not those of [`Key::encode`].
    spellings: BTreeMap<Key, Vec<Bytes>>,
}

#[derive(Default)]
pub(crate) struct Context {
    by_id: BTreeSet<IdEntry>,
    /// The highest id that was ever given.
    pub highest_id: i32,
    /// The value of its [`Key::HighestId`].
    pub recorded_highest_id: i32,
    /// The highest id in the records of this load, including those that tombstones have removed.
    replayed_id: i32,
    /// Whether it has its [`Key::Context`].
    pub is_listed: bool,
}

/// Orders the versions of each id by the offset of the record that has changed them last.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct IdEntry {
    id: i32,
    offset: i64,
    key: VersionKey,
}

pub(crate) struct Version {
    pub key: VersionKey,
    pub id: i32,
    pub guid: Uuid,
    pub schema: Arc<Schema>,
    pub is_deleted: bool,
    pub timestamp_ms: i64,
    /// The offset of the record that has changed it last.
    pub offset: i64,
    /// The members of its record that this release doesn't know.
    pub others: Members,
    /// The user who has written its record.
    user: Option<Principal>,
    /// Caches the child's result.
    pub fingerprint: OnceLock<Fingerprint>,
}

/// A record of the topic.
pub(crate) struct StoredRecord {
    pub offset: i64,
    pub timestamp_ms: i64,
    pub key: Bytes,
    pub value: Option<Bytes>,
    /// The logged-in user who has caused it.
    pub user: Option<Principal>,
}

pub(crate) struct UnreadableRecord {
    pub offset: i64,
    pub why: String,
}

impl State {
    /// Applies a record. One that can't be read is remembered until its key is written again.
    pub fn replay(&mut self, record: &StoredRecord) {
        match self.apply(record) {
            Err(why) if record.value.is_some() => {
                let unreadable = UnreadableRecord { offset: record.offset, why };
                self.unreadable.insert(Bytes::copy_from_slice(&record.key), unreadable);
            }
            _ => drop(self.unreadable.remove(&record.key)),
        }
    }

    /// Returns the keys and values to append for a plan. A key keeps the spelling that it has in
    /// the log, and a tombstone goes to all of its spellings.
    pub fn encode(&self, records: &[Record]) -> Vec<(Bytes, Option<Bytes>)> {
        let mut encoded = Vec::new();
        for (key, value) in records {
            let own_spelling = Bytes::from(key.encode());
            let others = self.spellings.get(key).map(Vec::as_slice).unwrap_or_default();
            if value.is_null() {
                encoded.push((own_spelling, None));
                encoded.extend(others.iter().map(|spelling| (spelling.clone(), None)));
            } else {
                // Redpanda's spelling is valid only at its own offset.
                let latest = others.iter().rfind(|spelling| seq_of(spelling).is_none());
                let spelling = latest.cloned().unwrap_or(own_spelling);
                encoded.push((spelling, Some(value.to_string().into())));
            }
        }
        encoded
    }

    /// Returns a subject's versions in ascending order, also the soft-deleted ones.
    pub fn versions_of(
        &self,
        subject: &str,
    ) -> impl DoubleEndedIterator<Item = &Version> + Clone + use<'_> {
        let first = VersionKey::new(subject, i32::MIN);
        let last = VersionKey { number: i32::MAX, ..first.clone() };
        self.versions.range(first..=last).map(|(_, version)| version)
    }

    /// Returns the versions that have an id. The one that has changed last comes first.
    pub fn with_id(
        &self,
        context: &str,
        id: i32,
    ) -> impl Iterator<Item = &Version> + Clone + use<'_> {
        let at = |offset| IdEntry { id, offset, key: VersionKey::default() };
        let range = at(i64::MIN)..at(i64::MAX);
        let entries = self.contexts.get(context).map(|context| context.by_id.range(range).rev());
        entries.into_iter().flatten().map(|entry| &self.versions[&entry.key])
    }

    pub fn has_id(&self, context: &str, id: i32) -> bool {
        self.with_id(context, id).next().is_some()
    }

    /// Returns whether an id stands for several schemas.
    pub fn has_conflict(&self, context: &str, id: i32) -> bool {
        self.conflicts.contains(&(context.to_owned(), id))
    }

    /// Returns the highest id that was ever given in a context, or 0.
    pub fn highest_id(&self, context: &str) -> i32 {
        self.contexts.get(context).map_or(0, |context| context.highest_id)
    }

    /// Makes sure that no id of an earlier state is given again.
    pub fn keep_ids_of(&mut self, before: &State) {
        for (name, known) in &before.contexts {
            let context = self.context(name);
            context.highest_id = context.highest_id.max(known.highest_id);
        }
    }

    /// Returns the id after which a context's new ids begin.
    pub fn last_id(&self, context: &str) -> i32 {
        let last = self.highest_id(context).max(self.gap.floor);
        match self.gap.high_floor {
            Some(high_floor) if last > ORDINARY_ID_MAX => last.max(high_floor),
            _ => last,
        }
    }

    /// Returns the last id of the contexts that are too high for the bound, and have ids left.
    pub fn last_high_id(&self) -> Option<i32> {
        let highest_ids = self.contexts.values().map(|context| context.highest_id);
        let high_ids = highest_ids.filter(|id| (ORDINARY_ID_MAX + 1..i32::MAX).contains(id));
        high_ids.chain(self.gap.high_floor).max()
    }

    /// Returns the bound of the ids that compaction keeps, which no later load may be behind.
    pub fn kept_bound(&self) -> IdBound {
        self.bound_of(|context| context.by_id.last().map_or(0, |last| last.id))
    }

    /// Also counts the ids that another registry has deleted without keeping the highest.
    pub fn id_bound(&self) -> IdBound {
        self.bound_of(|context| context.replayed_id)
    }

    fn bound_of(&self, highest_of: fn(&Context) -> i32) -> IdBound {
        let mut bound = IdBound { floor: self.gap.floor, sum: 0, highest: self.gap.floor };
        for context in self.contexts.values() {
            bound.sum += i64::from(highest_of(context).max(context.recorded_highest_id));
            if context.highest_id <= ORDINARY_ID_MAX {
                bound.highest = bound.highest.max(context.highest_id);
            }
        }
        bound
    }

    /// Keeps the id of an ignored record from new schemas, in case its writer has used it.
    pub fn reserve_id(&mut self, record: &StoredRecord) {
        let mut alone = State::default();
        alone.replay(record);
        self.keep_ids_of(&alone);
    }

    pub fn with_guid(&self, guid: Uuid) -> impl Iterator<Item = &Version> + Clone {
        let entries = self.by_guid.range((guid, VersionKey::default())..);
        entries.take_while(move |(other, _)| *other == guid).map(|(_, key)| &self.versions[key])
    }

    /// Returns the versions that refer to this one, also the soft-deleted ones.
    pub fn referrers_of<'a>(&'a self, version: &'a Version) -> impl Iterator<Item = &'a Version> {
        let entries = self.referrers.range((version.key.clone(), VersionKey::default())..);
        let own = entries.take_while(|(target, _)| *target == version.key);
        own.map(|(_, referrer)| &self.versions[referrer])
    }

    fn apply(&mut self, record: &StoredRecord) -> Result<(), String> {
        let Some(key) = Key::decode(&record.key)? else { return Ok(()) };
        let Some(bytes) = &record.value else {
            self.note_spelling(&key, record);
            self.apply_tombstone(key);
            return Ok(());
        };
        let value = serde_json::from_slice(bytes).map_err(|why| format!("its value: {why}"))?;
        self.note_spelling(&key, record);
        self.apply_value(key, value, record)
    }

    fn apply_value(&mut self, key: Key, value: Value, record: &StoredRecord) -> Result<(), String> {
        let members = |value| match value {
            Value::Object(members) => Ok(members),
            _ => Err("its value is not a JSON object"),
        };
        match key {
            Key::Schema(subject, number) => {
                let key = VersionKey::new(subject, number);
                self.insert(Version::read(key, members(value)?, record)?);
            }
            Key::Config(_) | Key::Mode(_) => self.set(key, members(value)?, record.user.as_ref()),
            Key::DeleteSubject(subject) => {
                // Redpanda names no version.
                let last = take(&mut members(value)?, "version")?.unwrap_or(i32::MAX);
                self.soft_delete(&subject, last, record.offset);
            }
            Key::ClearSubject(scope) => {
                let deleted = self.within(&scope).filter(|version| version.is_deleted);
                for key in Vec::from_iter(deleted.map(|version| version.key.clone())) {
                    self.remove(&key);
                }
            }
            Key::Context(name) => self.context(&name).is_listed = true,
            Key::HighestId(name) => {
                let id = serde_json::from_value(value).map_err(|_| "its value is not an id")?;
                let context = self.context(&name);
                context.recorded_highest_id = id;
                context.highest_id = context.highest_id.max(id);
            }
            Key::DeletedId(subject, id) => {
                let bytes = DELETED_ID_BYTES + subject.len();
                if self.deleted_ids.insert((subject, id)) {
                    self.memory_bytes += bytes;
                }
            }
            Key::Gap => {
                let gap: Gap =
                    serde_json::from_value(value).map_err(|_| "its value is not a gap")?;
                if gap.floor > self.gap.floor {
                    self.gap = gap;
                }
            }
        }
        Ok(())
    }

    fn apply_tombstone(&mut self, key: Key) {
        match key {
            Key::Schema(subject, number) => self.remove(&VersionKey::new(subject, number)),
            Key::Config(_) | Key::Mode(_) => self.unset(&key),
            Key::Context(name) => self.context(&name).is_listed = false,
            Key::DeletedId(subject, id) => {
                let bytes = DELETED_ID_BYTES + subject.len();
                if self.deleted_ids.remove(&(subject, id)) {
                    self.memory_bytes -= bytes;
                }
            }
            // A tombstone neither undoes a deletion nor lowers the ids.
            Key::DeleteSubject(_) | Key::ClearSubject(_) | Key::HighestId(_) | Key::Gap => {}
        }
    }

    /// Returns the versions of a subject or of a context.
    pub fn within<'a>(&'a self, scope: &'a str) -> Box<dyn Iterator<Item = &'a Version> + 'a> {
        if !subject::is_context(scope) {
            return Box::new(self.versions_of(scope));
        }
        Box::new(self.versions.values().filter(|version| is_within(&version.key.subject, scope)))
    }

    fn note_spelling(&mut self, key: &Key, record: &StoredRecord) {
        if key.encode() == record.key {
            return;
        }
        let mut spellings = self.spellings.remove(key).unwrap_or_default();
        spellings.retain(|known| *known != record.key);
        if record.value.is_some() {
            spellings.push(Bytes::copy_from_slice(&record.key));
        }
        if !spellings.is_empty() {
            self.spellings.insert(key.clone(), spellings);
        }
    }

    fn insert(&mut self, mut version: Version) {
        self.remove(&version.key);
        let key = version.key.clone();
        let id = version.id;
        let context = version.context().to_owned();
        if self.with_id(&context, id).next().is_some_and(|other| other.schema != version.schema) {
            self.conflicts.insert((context.clone(), id));
        }
        // Versions with equal schemas share one copy, which counts once.
        let shared = self.with_guid(version.guid).find(|other| other.schema == version.schema);
        match shared.map(|other| Arc::clone(&other.schema)) {
            Some(shared) => version.schema = shared,
            None => self.memory_bytes += version.schema.bytes(),
        }
        self.memory_bytes += version.own_bytes();
        self.shares.charge(version.user.as_ref(), self.charge_of(&version));
        self.referrers.extend(version.referenced().map(|target| (target, key.clone())));
        self.by_guid.insert((version.guid, key.clone()));
        let context = self.context(&context);
        context.by_id.insert(version.id_entry());
        context.highest_id = context.highest_id.max(id);
        context.replayed_id = context.replayed_id.max(id);
        self.versions.insert(key, version);
    }

    fn remove(&mut self, key: &VersionKey) {
        let Some(version) = self.versions.remove(key) else { return };
        let context = version.context();
        let had_id = self.context(context).by_id.remove(&version.id_entry());
        let had_guid = self.by_guid.remove(&(version.guid, key.clone()));
        assert!(had_id && had_guid, "{key:?}");
        for target in version.referenced() {
            self.referrers.remove(&(target, key.clone()));
        }
        self.memory_bytes -= version.own_bytes();
        self.shares.refund(version.user.as_ref(), self.charge_of(&version));
        if !self.with_guid(version.guid).any(|other| Arc::ptr_eq(&other.schema, &version.schema)) {
            self.memory_bytes -= version.schema.bytes();
        }
        if self.has_conflict(context, version.id) && !self.has_several_schemas(context, version.id)
        {
            self.conflicts.remove(&(context.to_owned(), version.id));
        }
    }

    fn has_several_schemas(&self, context: &str, id: i32) -> bool {
        let mut versions = self.with_id(context, id);
        let Some(first) = versions.next() else { return false };
        versions.any(|other| other.schema != first.schema)
    }

    /// Returns the user's charge for a version that is not in the state. A text counts once.
    fn charge_of(&self, version: &Version) -> usize {
        let has_text = |other: &Version| {
            other.user == version.user && Arc::ptr_eq(&other.schema, &version.schema)
        };
        let is_charged = self.with_guid(version.guid).any(has_text);
        version.own_bytes() + if is_charged { 0 } else { version.schema.bytes() }
    }

    fn soft_delete(&mut self, subject: &str, last: i32, offset: i64) {
        let deleted = self
            .versions_of(subject)
            .filter(|version| version.key.number <= last && !version.is_deleted);
        for key in Vec::from_iter(deleted.map(|version| version.key.clone())) {
            let version = self.versions.get_mut(&key).expect("the version was just found");
            let before = version.id_entry();
            version.is_deleted = true;
            version.offset = offset;
            let after = version.id_entry();
            let by_id = &mut self.context(subject::context_of(subject)).by_id;
            let was_indexed = by_id.remove(&before);
            assert!(was_indexed, "{key:?} is not indexed");
            by_id.insert(after);
        }
    }

    fn set(&mut self, key: Key, value: Members, user: Option<&Principal>) {
        self.unset(&key);
        let bytes = setting_bytes(&value);
        self.memory_bytes += bytes;
        self.shares.charge(user, bytes);
        if let Some(user) = user {
            self.setting_users.insert(key.clone(), user.clone());
        }
        self.settings.insert(key, value);
    }

    fn unset(&mut self, key: &Key) {
        let Some(value) = self.settings.remove(key) else { return };
        let bytes = setting_bytes(&value);
        self.memory_bytes -= bytes;
        let user = self.setting_users.remove(key);
        self.shares.refund(user.as_ref(), bytes);
    }

    fn context(&mut self, name: &str) -> &mut Context {
        self.contexts.entry(name.to_owned()).or_default()
    }
}

impl VersionKey {
    pub fn new(subject: impl Into<Arc<str>>, number: i32) -> VersionKey {
        VersionKey { subject: subject.into(), number }
    }
}

impl Version {
    fn read(
        key: VersionKey,
        mut members: Members,
        record: &StoredRecord,
    ) -> Result<Version, String> {
        if key.subject.is_empty() {
            return Err("its key has no subject".to_owned());
        }
        let schema = Schema::take_from(&mut members)?;
        let id = take(&mut members, "id")?.ok_or("its value has no id")?;
        let is_deleted = take(&mut members, "deleted")?.unwrap_or(false);
        let is_unknown = |(name, _): &(String, Value)| name != "subject" && name != "version";
        Ok(Version {
            key,
            id,
            guid: schema.guid_in_record(&members),
            schema: Arc::new(schema),
            is_deleted,
            timestamp_ms: record.timestamp_ms,
            offset: record.offset,
            others: members.into_iter().filter(is_unknown).collect(),
            user: record.user.clone(),
            fingerprint: OnceLock::new(),
        })
    }

    pub fn context(&self) -> &str {
        subject::context_of(&self.key.subject)
    }

    fn id_entry(&self) -> IdEntry {
        IdEntry { id: self.id, offset: self.offset, key: self.key.clone() }
    }

    fn referenced(&self) -> impl Iterator<Item = VersionKey> {
        self.schema.references.iter().map(|reference| target_of(self.context(), reference))
    }

    fn own_bytes(&self) -> usize {
        let references = self.schema.references.len() * REFERENCE_BYTES;
        ENTRY_BYTES + self.key.subject.len() + references + json_bytes(&self.others)
    }
}

/// Returns the version that a reference names, for a schema in this context.
pub(crate) fn target_of(context: &str, reference: &Reference) -> VersionKey {
    VersionKey::new(subject::qualify(context, &reference.subject), reference.version)
}

fn setting_bytes(value: &Members) -> usize {
    ENTRY_BYTES + 2 * json_bytes(value)
}
