//! The keys of the objects in the store. All keys of a cluster start with its prefix.

use tidelog_types::{
    TopicIdPartition, Uuid,
    backup::PointName,
    remote_log::{ObjectId, SweepEpoch},
};

/// What an object of a remote log contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ObjectKind {
    /// Record batches.
    Chunk,
    /// A list of older chunks.
    Page,
    /// The list of the pages and the newer chunks.
    Manifest,
}

impl ObjectKind {
    fn extension(self) -> &'static str {
        match self {
            ObjectKind::Chunk => "chunk",
            ObjectKind::Page => "page",
            ObjectKind::Manifest => "manifest",
        }
    }
}

/// Returns a prefix. Its random part tells the copies of a cluster apart.
#[must_use]
pub fn prefix(cluster_id: Uuid, random: Uuid) -> String {
    format!("{cluster_id}-{random}")
}

/// Returns whether a name has the form of a [`prefix`].
#[must_use]
pub fn is_prefix(name: &str) -> bool {
    after_uuid(name).is_some_and(|(_, random)| Uuid::parse(random).is_some())
}

/// Returns the folder that has one folder for each remote log.
#[must_use]
pub fn logs_folder(prefix: &str) -> String {
    format!("{prefix}/logs")
}

/// Returns the folder of a partition's remote log.
#[must_use]
pub fn log_folder(prefix: &str, partition: TopicIdPartition) -> String {
    format!("{}/{partition}", logs_folder(prefix))
}

/// Parses the last part of a [`log_folder`]. Returns `None` for any other name.
#[must_use]
pub fn parse_log_folder(name: &str) -> Option<TopicIdPartition> {
    let (topic_id, partition) = after_uuid(name)?;
    let id = TopicIdPartition { topic_id, partition: partition.parse().ok()? };
    (id.to_string() == name).then_some(id)
}

/// Returns the key of an object of a remote log.
#[must_use]
pub fn object(prefix: &str, partition: TopicIdPartition, kind: ObjectKind, id: ObjectId) -> String {
    format!("{}/{id}.{}", log_folder(prefix, partition), kind.extension())
}

/// Parses the last part of a key from [`object`]. Returns `None` for any other name.
#[must_use]
pub fn parse_name(name: &str) -> Option<(ObjectKind, ObjectId)> {
    let (id, extension) = name.split_once('.')?;
    let kinds = [ObjectKind::Chunk, ObjectKind::Page, ObjectKind::Manifest];
    kinds.into_iter().find(|kind| kind.extension() == extension).zip(ObjectId::parse(id))
}

/// Returns the key of the claim with which one cluster owns a prefix for an epoch.
#[must_use]
pub fn claim(prefix: &str, epoch: SweepEpoch) -> String {
    format!("{}/{epoch}", claims_folder(prefix))
}

/// Returns the folder of a prefix's claims.
#[must_use]
pub fn claims_folder(prefix: &str) -> String {
    format!("{prefix}/epochs")
}

/// Returns the key of a sweep point.
#[must_use]
pub fn point(prefix: &str, id: ObjectId) -> String {
    format!("{}/{id}.point", points_folder(prefix))
}

/// Returns the folder of a prefix's sweep points.
#[must_use]
pub fn points_folder(prefix: &str) -> String {
    format!("{prefix}/points")
}

/// Parses the last part of a key from [`point`]. Returns `None` for any other name.
#[must_use]
pub fn parse_point(name: &str) -> Option<ObjectId> {
    ObjectId::parse(name.strip_suffix(".point")?)
}

/// Returns the key of a restore point.
#[must_use]
pub fn restore_point(prefix: &str, name: PointName) -> String {
    format!("{}/{name}", restore_points_folder(prefix))
}

/// Returns the folder of a prefix's restore points.
#[must_use]
pub fn restore_points_folder(prefix: &str) -> String {
    format!("{prefix}/backups")
}

/// Returns the key of a pack.
#[must_use]
pub fn pack(prefix: &str, id: ObjectId) -> String {
    format!("{}/{id}.pack", packs_folder(prefix))
}

/// Returns the key of the empty object that marks a pack as damaged.
#[must_use]
pub fn damage_marker(prefix: &str, pack: ObjectId) -> String {
    format!("{}/{pack}.damaged", packs_folder(prefix))
}

/// Parses the last part of a key from [`damage_marker`]. Returns `None` for any other name.
#[must_use]
pub fn parse_damage_marker(name: &str) -> Option<ObjectId> {
    ObjectId::parse(name.strip_suffix(".damaged")?)
}

/// Returns the folder of a prefix's packs.
#[must_use]
pub fn packs_folder(prefix: &str) -> String {
    format!("{prefix}/packs")
}

/// Parses the last part of a key from [`pack`]. Returns `None` for any other name.
#[must_use]
pub fn parse_pack(name: &str) -> Option<ObjectId> {
    ObjectId::parse(name.strip_suffix(".pack")?)
}

/// Returns the key with which a cluster stops the sweeps of `prefix` while it restores from it.
#[must_use]
pub fn restore_hold(prefix: &str, cluster_id: Uuid) -> String {
    hold(prefix, &restore_holder(cluster_id))
}

/// Returns the name under which a cluster holds the prefix that it restores from.
#[must_use]
pub fn restore_holder(cluster_id: Uuid) -> String {
    format!("restore-{cluster_id}")
}

/// Returns the key with which the cluster with the prefix `holder` stops the sweeps of `prefix`.
#[must_use]
pub fn hold(prefix: &str, holder: &str) -> String {
    format!("{}/{holder}", holds_folder(prefix))
}

/// Returns the folder of the holds on a prefix.
#[must_use]
pub fn holds_folder(prefix: &str) -> String {
    format!("{prefix}/holds")
}

/// Splits a name after its leading UUID and a dash. The UUID may contain dashes itself.
fn after_uuid(name: &str) -> Option<(Uuid, &str)> {
    let (id, rest) = name.split_at_checked(22)?;
    Uuid::parse(id).zip(rest.strip_prefix('-'))
}
