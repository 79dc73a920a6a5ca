//! Previews, creates and alters a mirror.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidelog_metadata::{
    ControllerResult, CreateTopic, MIN_INSYNC, MetadataImage, control::mirrors::check_mirror_name,
    image::mirrors::Mirror,
};
use tidelog_mirror::{
    lookup::{copy_of, is_promoted},
    new_topics::producer_id_jump,
};
use tidelog_protocol::extensions::mirror::{CreatePreview, MirrorDefinition};
use tidelog_types::TopicId;
use tokio::time::timeout;
use tracing::info;

use super::{
    Mirrors, Source, SourceConfigs, SourceError, SourceListing,
    access::is_fence,
    commands::{SOURCE_TIMEOUT, find},
    differences::{Differences, OwnTopic, reads_any},
    source_state::{read_groups, select},
    topics::TopicSelection,
};
use crate::common::{Rejection, random_u64};

impl Mirrors {
    pub(super) async fn create(
        &self,
        definition: MirrorDefinition,
        validate_only: bool,
    ) -> Result<CreatePreview, Rejection> {
        check_mirror_name(&definition.name)
            .map_err(|error| Rejection::new(error.error_code(), error.to_string()))?;
        let new = Mirror { created_ms: self.node.clock.wall_ms(), ..Mirror::default() };
        let (name, mirror) = defined(definition, new);
        let preview = self.preview(&name, &mirror).await?;
        let mirror = Mirror { source_cluster_id: preview.source_cluster_id.clone(), ..mirror };
        let jump = producer_id_jump(random_u64());
        let created = name.clone();
        self.commit_unless(validate_only, move |controller| {
            controller.create_mirror(&created, mirror, jump)
        })
        .await?;
        if !validate_only {
            info!(mirror = name, source_cluster_id = preview.source_cluster_id, "created a mirror");
        }
        Ok(preview)
    }

    pub(super) async fn alter(
        &self,
        definition: MirrorDefinition,
        validate_only: bool,
    ) -> Result<CreatePreview, Rejection> {
        let old = find(&self.node.image.load(), &definition.name)?.clone();
        let (name, mirror) = defined(definition, old);
        let preview = if mirror.is_promoted {
            // It copies nothing, so the source needn't respond.
            TopicSelection::of(&mirror)?;
            let source_cluster_id = mirror.source_cluster_id.clone();
            CreatePreview { source_cluster_id, ..CreatePreview::default() }
        } else {
            self.preview(&name, &mirror).await?
        };
        if preview.source_cluster_id != mirror.source_cluster_id {
            return Err(Rejection::invalid(format!(
                "{name}.properties names another cluster than the mirror's source; correct \
                 bootstrap.servers"
            )));
        }
        let altered = name.clone();
        self.commit_unless(validate_only, move |controller| {
            controller.alter_mirror(&altered, mirror)
        })
        .await?;
        if !validate_only {
            self.running(&name)?.start_cycle.notify_one();
            info!(mirror = name, "altered a mirror");
        }
        Ok(preview)
    }

    /// Adds what these topics have only at the source. With `new_replicas`, it includes those that
    /// don't exist here yet.
    pub(super) async fn compare_topics(
        &self,
        image: &MetadataImage,
        mirror: &Mirror,
        listing: &SourceListing,
        configs: &BTreeMap<Arc<str>, SourceConfigs>,
        new_replicas: Option<usize>,
        differences: &mut Differences,
    ) {
        let defaults = self.node.broker_defaults().await;
        differences.compare_defaults(&defaults, configs, &mirror.configs);
        for (name, configs) in configs {
            let replicas = match image.topics().get(name) {
                Some(topic) => topic.partitions().map(|(_, state)| state.replicas.len()).min(),
                None => new_replicas,
            };
            let Some(replicas) = replicas else { continue };
            let Ok(source) = listing.topic(name) else { continue };
            let overrides =
                mirror.configs.iter().map(|(key, value)| (key.as_str(), value.as_str()));
            let settings =
                &defaults.controller.with_stored(image.configs().topic(name).chain(overrides));
            let configured = settings.min_insync_replicas;
            let min_insync = if mirror.configs.contains_key(MIN_INSYNC) {
                configured
            } else {
                image.configs().min_insync(name, configured).for_replicas(replicas)
            };
            let own = OwnTopic { name, replicas, min_insync, settings, overrides: &mirror.configs };
            differences.compare_topic(&own, source, configs);
        }
    }

    async fn preview(&self, name: &str, mirror: &Mirror) -> Result<CreatePreview, Rejection> {
        let mut source = self.sources.open(name);
        let previewed =
            timeout(SOURCE_TIMEOUT, self.read_preview(&mut *source, name, mirror)).await;
        previewed.map_err(|_| Rejection::invalid("the source has not responded in 15 s"))?
    }

    async fn read_preview(
        &self,
        source: &mut dyn Source,
        name: &str,
        mirror: &Mirror,
    ) -> Result<CreatePreview, Rejection> {
        let selection = TopicSelection::of(mirror)?;
        let image = &*self.node.image.load_full();
        let mut listing = source.topics(None).await?;
        if image.cluster().cluster_id().is_some_and(|own| own.to_string() == listing.cluster_id) {
            return Err(Rejection::invalid(
                "the source is this cluster; correct bootstrap.servers",
            ));
        }
        select(&mut listing, image, name, &selection);
        listing.topics.retain(|topic, _| !is_promoted(image, name, topic));
        let mut differences = check_names(image, name, &selection, &listing)?;
        let source_cluster_id = listing.cluster_id.clone();
        let mut preview = CreatePreview { source_cluster_id, ..CreatePreview::default() };
        let names = Vec::from_iter(listing.topics.keys().cloned());
        let mut configs = BTreeMap::new();
        for (topic, found) in names.iter().zip(source.configs(names.clone()).await?) {
            let of_topic = |error: SourceError| SourceError(format!("topic {topic}: {error}"));
            let partitions = listing.topic(topic).map_err(of_topic)?.partitions.len();
            preview.topics.insert(topic.to_string(), partitions);
            configs.insert(Arc::clone(topic), found.map_err(of_topic)?);
        }
        let first_new = names.iter().find(|topic| image.topics().get(topic).is_none());
        let replicas = match first_new {
            Some(topic) => self.replicas_of(topic).await,
            None => None,
        };
        self.compare_topics(image, mirror, &listing, &configs, replicas, &mut differences).await;
        preview.groups = preview_groups(source, image, &names, &mut differences).await;
        if names.is_empty() && image.mirrors().topics_of(name).next().is_none() {
            let text = "No topic matches yet. --topics is a regular expression for the whole name, \
                such as 'orders|payments' or 'order.*'";
            preview.warnings.push(text.to_owned());
        }
        if mirror.copies_acls {
            self.preview_access(source, image, name, &mut preview, &mut differences).await?;
        }
        preview.warnings.extend(differences.into_vec().iter().map(ToString::to_string));
        Ok(preview)
    }

    async fn preview_access(
        &self,
        source: &mut dyn Source,
        image: &MetadataImage,
        mirror: &str,
        preview: &mut CreatePreview,
        differences: &mut Differences,
    ) -> Result<(), Rejection> {
        let access = source.access().await?;
        differences.compare_access(image, mirror, &access);
        preview.acls = access.acls.iter().filter(|acl| !is_fence(acl)).count();
        preview.quotas = access.quotas.len();
        if !self.node.settings.broker.authorizer_class_name.is_set() {
            preview.warnings.push("This cluster checks no ACLs; set authorizer.class.name".into());
        }
        Ok(())
    }

    /// Returns the replication factor that a new topic would get.
    async fn replicas_of(&self, name: &Arc<str>) -> Option<usize> {
        let request = [CreateTopic::with_defaults(name)];
        let planned = self.node.controller.without_topic_policy().plan(1, move |controller| {
            let mut response =
                controller.create_topics(&request, true, &mut || TopicId::ZERO).response;
            ControllerResult::unchanged(response.remove(0).result.ok())
        });
        let Ok(Ok(Some(created))) = planned.await else { return None };
        usize::try_from(created.replication_factor).ok()
    }
}

/// Returns the ids of the source's groups that have offsets in these topics.
async fn preview_groups(
    source: &mut dyn Source,
    image: &MetadataImage,
    topics: &[Arc<str>],
    differences: &mut Differences,
) -> Vec<String> {
    let groups = match read_groups(source, BTreeMap::new()).await {
        Ok(groups) => groups,
        Err(error) => {
            differences.add("The source's groups can't be read now", [error]);
            return Vec::new();
        }
    };
    let topics = topics.iter().map(AsRef::as_ref).collect();
    differences.compare_groups(image, &groups, &topics);
    let readers = groups.iter().filter(|group| reads_any(group, &topics));
    Vec::from_iter(BTreeSet::from_iter(readers.map(|group| group.id.clone())))
}

/// Returns the mirror's name, and `base` with the definition.
fn defined(definition: MirrorDefinition, base: Mirror) -> (String, Mirror) {
    let MirrorDefinition { name, pattern, exclude, copies_acls, configs } = definition;
    (name, Mirror { pattern, exclude, copies_acls, configs, ..base })
}

/// Rejects topics that exist here. Returns the mirror's topics that its patterns no longer select.
fn check_names(
    image: &MetadataImage,
    mirror: &str,
    selection: &TopicSelection,
    listing: &SourceListing,
) -> Result<Differences, Rejection> {
    let mut taken = Differences::default();
    let mut differences = Differences::default();
    for name in listing.topics.keys().filter(|name| image.topics().get(name).is_some()) {
        if copy_of(image, mirror, name).is_none() {
            taken.add_topic(
                "a mirror never overwrites a topic, and these exist in this cluster",
                name,
            );
        } else if !selection.matches(name) {
            differences.add_topic(
                "These topics are outside the mirror's selection, but are copied until you delete \
                 or promote them in this cluster",
                name,
            );
        }
    }
    match taken.into_vec().first() {
        Some(taken) => Err(Rejection::invalid(format!(
            "{taken}; delete them, or leave them out with --exclude"
        ))),
        None => Ok(differences),
    }
}
