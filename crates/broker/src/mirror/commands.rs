//! Executes an operator's requests on the active controller.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use tidelog_metadata::{
    Controller, ControllerError, MetadataImage,
    control::mirrors::{MirrorPlan, check_mirror_name, unknown_mirror},
    image::mirrors::Mirror,
};
use tidelog_protocol::mirror_tagged_field::{
    CreatePreview, MirrorDefinition, MirrorProblemKind, MirrorRequest, MirrorResponse, Promotion,
    decode, encode,
};
use tidelog_types::{ErrorCode, TopicId, TopicSettings};
use tokio::time::timeout;
use tracing::info;

use super::{
    Mirrors, RunningMirror, Source, SourceError,
    access::is_fence,
    topics::{TopicPattern, is_copied, mirrored_by},
};
use crate::{backup::Rejection, common::random_u64};

/// How long a command waits for the source, or for a cycle.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(15);
/// The bounds of the jump in producer ids. It is random, because the source may have jumped too.
const PRODUCER_ID_JUMP: (u64, u64) = (1 << 40, 1 << 46);
/// The most names that one sentence lists.
const NAMES_MAX: usize = 10;
/// Settings of older releases of Kafka that have no effect on records in format 2.
const OBSOLETE_SETTINGS: [&str; 3] = [
    "message.format.version",
    "message.downconversion.enable",
    "message.timestamp.difference.max.ms",
];

pub(super) fn find<'a>(image: &'a MetadataImage, name: &str) -> Result<&'a Mirror, Rejection> {
    let unknown = || (ErrorCode::ResourceNotFound, unknown_mirror(name).to_string());
    image.mirrors().get(name).ok_or_else(unknown)
}

impl Mirrors {
    pub(super) async fn execute(&self, request: &[u8]) -> Result<Bytes, Rejection> {
        let mut response = MirrorResponse::default();
        match decode(request).ok_or_else(|| invalid("the controller doesn't know that request"))? {
            MirrorRequest::Create { definition, validate_only } => {
                response.preview = Some(self.create(definition, validate_only).await?);
            }
            MirrorRequest::Describe { name, with_partitions } => {
                let image = self.parts.image.load_full();
                let all = || Vec::from_iter(image.mirrors().iter().map(|(it, _)| it.to_owned()));
                for name in name.map_or_else(all, |name| vec![name]) {
                    let running = self.running(&name)?;
                    response.mirrors.push(self.describe(&running, with_partitions).await?);
                }
            }
            MirrorRequest::Promote { name, topics, force, validate_only } => {
                let running = self.running(&name)?;
                response.promotion =
                    Some(self.promote(&running, topics, (force, validate_only)).await?);
            }
            MirrorRequest::Verify { name, run } => {
                response.verification = Some(self.verification(&name, run).await?);
            }
            MirrorRequest::Delete { name, validate_only } => {
                find(&self.parts.image.load(), &name)?;
                let mirror = name.clone();
                self.commit_unless(validate_only, move |it| it.delete_mirror(&mirror)).await?;
                if !validate_only {
                    info!(mirror = name, "deleted a mirror");
                }
            }
        }
        Ok(encode(&response))
    }

    async fn create(
        &self,
        definition: MirrorDefinition,
        validate_only: bool,
    ) -> Result<CreatePreview, Rejection> {
        check_mirror_name(&definition.name).map_err(refused)?;
        let mut source = self.parts.sources.open(&definition.name);
        let previewed = timeout(SOURCE_TIMEOUT, self.preview(&mut *source, &definition)).await;
        let preview = previewed.map_err(|_| invalid("the source has not responded in 15 s"))??;
        let MirrorDefinition { name, pattern, copies_acls, configs } = definition;
        let (source_cluster_id, created_ms) =
            (preview.source_cluster_id.clone(), self.parts.clock.wall_ms());
        let mirror = Mirror {
            pattern,
            source_cluster_id,
            copies_acls,
            configs,
            created_ms,
            ..Mirror::default()
        };
        let (least, most) = PRODUCER_ID_JUMP;
        let (jump, new) = ((least + random_u64() % (most - least)).cast_signed(), name.clone());
        self.commit_unless(validate_only, move |it| it.create_mirror(&new, mirror, jump)).await?;
        if !validate_only {
            info!(mirror = name, source_cluster_id = preview.source_cluster_id, "created a mirror");
        }
        Ok(preview)
    }

    async fn preview(
        &self,
        source: &mut dyn Source,
        definition: &MirrorDefinition,
    ) -> Result<CreatePreview, Rejection> {
        let (pattern, image) =
            (TopicPattern::new(&definition.pattern)?, self.parts.image.load_full());
        let mut listing = source.topics(None).await?;
        if image.cluster().cluster_id().is_some_and(|own| own.to_string() == listing.cluster_id) {
            return Err(invalid("the source is this cluster; correct bootstrap.servers"));
        }
        listing.topics.retain(|name, _| pattern.matches(name));
        let existing = Vec::from_iter(listing.topics.keys().filter(|name| {
            image.topics().get(name).is_some()
                && mirrored_by(&image, &definition.name, name).is_none()
        }));
        if !existing.is_empty() {
            return Err(invalid(&format!(
                "a mirror never overwrites a topic, and these exist here: {}; delete them, or \
                 leave them out with --topics",
                some_of(existing)
            )));
        }
        let mut preview =
            CreatePreview { source_cluster_id: listing.cluster_id.clone(), ..Default::default() };
        let names = Vec::from_iter(listing.topics.keys().cloned());
        let mut skipped: BTreeMap<String, Vec<&Arc<str>>> = BTreeMap::new();
        for (name, configs) in names.iter().zip(source.configs(names.clone()).await?) {
            let of_topic = |error: SourceError| SourceError(format!("topic {name}: {error}"));
            let partitions = listing.topic(name).map_err(of_topic)?.partitions.len();
            preview.topics.insert(name.to_string(), partitions);
            for warning in self.setting_warnings(&image, &configs.map_err(of_topic)?, definition) {
                skipped.entry(warning).or_default().push(name);
            }
        }
        let warnings =
            skipped.into_iter().map(|(text, topics)| format!("{text}: {}", some_of(topics)));
        preview.warnings.extend(warnings);
        if names.is_empty() {
            let text = "No topic matches yet. --topics is a regular expression for the whole name, \
                such as 'orders|payments' or 'order.*'";
            preview.warnings.push(text.to_owned());
        }
        if definition.copies_acls {
            self.preview_access(source, &image, &mut preview).await?;
        }
        Ok(preview)
    }

    /// Returns the settings of one topic that won't arrive.
    fn setting_warnings(
        &self,
        image: &MetadataImage,
        source: &BTreeMap<String, String>,
        definition: &MirrorDefinition,
    ) -> Vec<String> {
        let (defaults, mut warnings) = (self.topic_defaults(image), Vec::new());
        for (key, value) in source.iter().filter(|(key, _)| !definition.configs.contains_key(*key))
        {
            if is_copied(key) {
                let is_lost = TopicSettings::check(key, value).is_err();
                if is_lost && !OBSOLETE_SETTINGS.contains(&key.as_str()) {
                    warnings.push(format!("Tidelog doesn't support {key}={value}"));
                }
            } else if value == "true" && defaults.get(key).is_some_and(|own| own != *value) {
                warnings.push(format!("{key}={value} is not copied, unless -c sets it"));
            }
        }
        let is_compacted = source.get("cleanup.policy").is_some_and(|it| it.contains("compact"));
        if is_compacted && definition.configs.keys().any(|key| key.starts_with("remote.")) {
            warnings.push("Compacted topics are not tiered".to_owned());
        }
        warnings
    }

    async fn preview_access(
        &self,
        source: &mut dyn Source,
        image: &MetadataImage,
        preview: &mut CreatePreview,
    ) -> Result<(), Rejection> {
        let access = source.access().await?;
        let (fences, acls): (Vec<_>, Vec<_>) = access.acls.iter().partition(|acl| is_fence(acl));
        (preview.acls, preview.quotas) = (acls.len(), access.quotas.len());
        let known = BTreeSet::from_iter(image.scram().iter().map(|(user, ..)| user));
        let users = access.scram_users.iter().filter(|user| !known.contains(user.as_str()));
        for (text, names) in [
            ("Passwords can't be read, so create these users here", some_of(users)),
            ("ACLs that deny all writes are not copied", some_of(fences)),
            ("Tidelog can't store these ACLs or quotas", some_of(&access.unsupported)),
        ] {
            preview.warnings.extend((!names.is_empty()).then(|| format!("{text}: {names}")));
        }
        if !self.parts.settings.broker.authorizer_class_name.is_set() {
            preview.warnings.push("This cluster checks no ACLs; set authorizer.class.name".into());
        }
        Ok(())
    }

    async fn promote(
        &self,
        running: &RunningMirror,
        pattern: Option<String>,
        (force, validate_only): (bool, bool),
    ) -> Result<Promotion, Rejection> {
        let (name, is_complete) = (running.name.clone(), pattern.is_none());
        let pattern = Arc::new(TopicPattern::new(pattern.as_deref().unwrap_or(".*"))?);
        let image = self.parts.image.load_full();
        let is_done = unpromoted(&image, &name, &pattern).is_empty()
            && (!is_complete || find(&image, &name)?.is_promoted);
        let mut waits_for = None;
        if !force && !is_done {
            let mut cycles = running.status.subscribe();
            running.hurry.notify_one();
            let is_late = timeout(SOURCE_TIMEOUT, cycles.changed()).await.is_err();
            waits_for = is_late.then(|| "the source responds slowly, or not at all".to_owned());
        }
        let (image, status) = (self.parts.image.load_full(), running.status.borrow().clone());
        let report = self.describe(running, false).await?;
        let topics = report.topics.iter().map(|topic| topic.name.clone());
        let topics = Vec::from_iter(topics.filter(|topic| pattern.matches(topic)));
        if topics.is_empty() && !is_complete {
            return Err(invalid(&format!("no topic of the mirror {name} matches --topics")));
        }
        let checked = unpromoted(&image, &name, &pattern);
        if !force && !is_done {
            let mut problems = report.problems.iter().filter(|problem| {
                !matches!(
                    problem.kind,
                    MirrorProblemKind::SourceWritten | MirrorProblemKind::Unverified
                )
            });
            let unknown = || status.waits_for.clone().or(Some("the next round".to_owned()));
            waits_for = waits_for
                .or_else(|| problems.next().map(|problem| problem.detail.clone()))
                .or_else(|| unverified(&image, &checked))
                .or_else(|| status.waits_for.clone().filter(|_| status.readiness.is_empty()))
                .or_else(|| {
                    checked
                        .iter()
                        .find_map(|id| status.readiness.get(id).cloned().unwrap_or_else(unknown))
                });
        }
        if waits_for.is_none() && !validate_only && !is_done {
            let (mirror, now_ms) = (name.clone(), self.parts.clock.wall_ms());
            let plan = move |controller: &Controller| {
                let ids = unpromoted(controller.image(), &mirror, &pattern);
                if !force && (ids != checked || unverified(controller.image(), &ids).is_some()) {
                    return Ok(Vec::new());
                }
                controller.promote_mirror(&mirror, (&ids, is_complete), now_ms)
            };
            self.commit(plan).await?;
            let image = self.parts.image.load();
            let is_left = |topic: &String| {
                mirrored_by(&image, &name, topic).is_some_and(|it| it.promoted_ms.is_none())
            };
            if topics.iter().any(is_left) || (is_complete && !find(&image, &name)?.is_promoted) {
                waits_for = Some("the mirror's topics have just changed".to_owned());
            } else {
                info!(mirror = name, topics = topics.len(), force, "promoting mirrored topics");
            }
        }
        Ok(Promotion {
            topics,
            waits_for,
            moved_groups: Vec::from_iter(status.moved_groups.clone()),
        })
    }

    async fn commit_unless(
        &self,
        validate_only: bool,
        plan: impl FnOnce(&Controller) -> MirrorPlan + Send + 'static,
    ) -> Result<(), Rejection> {
        self.commit(move |controller| {
            plan(controller).map(|records| if validate_only { Vec::new() } else { records })
        })
        .await
    }
}

impl From<SourceError> for Rejection {
    fn from(error: SourceError) -> Rejection {
        (ErrorCode::InvalidRequest, error.0)
    }
}

/// Returns the matching topics of a mirror whose promotion has not begun.
fn unpromoted(image: &MetadataImage, mirror: &str, pattern: &TopicPattern) -> Vec<TopicId> {
    let topics =
        image.mirrors().copied_by(mirror).filter_map(|(id, _)| image.topics().get_by_id(id));
    topics.filter(|topic| pattern.matches(topic.name())).map(|topic| topic.topic_id()).collect()
}

/// Names a partition of these topics that must be verified before a planned promotion.
fn unverified(image: &MetadataImage, topics: &[TopicId]) -> Option<String> {
    let mirrors = image.mirrors();
    let ids = topics.iter().filter_map(|id| Some(mirrors.topic(*id)?.partition_ids(*id)));
    let id = ids.flatten().find(|id| mirrors.partition(*id).unverified_below.is_some())?;
    Some(format!("{} is unverified; run `tidelog mirror verify`", super::name_of(image, id)))
}

/// Lists the first few items, and counts the rest.
fn some_of(items: impl IntoIterator<Item: ToString>) -> String {
    let mut items = items.into_iter();
    let first = Vec::from_iter(items.by_ref().take(NAMES_MAX).map(|item| item.to_string()));
    match items.count() {
        0 => first.join(", "),
        more => format!("{}, and {more} more", first.join(", ")),
    }
}

fn invalid(text: &str) -> Rejection {
    (ErrorCode::InvalidRequest, text.to_owned())
}

fn refused(error: ControllerError) -> Rejection {
    (error.error_code(), error.to_string())
}
