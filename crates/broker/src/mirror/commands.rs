//! Executes an operator's requests on the active controller.

use std::time::Duration;

use bytes::Bytes;
use tidelog_metadata::{
    Controller, MetadataImage,
    control::mirrors::{MirrorPlan, unknown_mirror},
    image::mirrors::Mirror,
};
use tidelog_mirror::promotion::PromoteOptions;
use tidelog_protocol::extensions::mirror::{MirrorRequest, MirrorResponse, decode, encode};
use tidelog_types::ErrorCode;
use tracing::info;

use super::{Mirrors, SourceError, way_back_topics::way_back_topics};
use crate::common::Rejection;

/// How long a command waits for the source, or for cycles.
pub(super) const SOURCE_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) fn find<'a>(image: &'a MetadataImage, name: &str) -> Result<&'a Mirror, Rejection> {
    image.mirrors().get(name).ok_or_else(|| not_found(name))
}

pub(super) fn not_found(name: &str) -> Rejection {
    Rejection::new(ErrorCode::ResourceNotFound, unknown_mirror(name).to_string())
}

impl Mirrors {
    pub(super) async fn execute(&self, request: &[u8]) -> Result<Bytes, Rejection> {
        let Some(request) = decode(request) else {
            return Err(Rejection::invalid(
                "the active controller doesn't support this mirror request; upgrade the \
                 controller",
            ));
        };
        let mut response = MirrorResponse::default();
        match request {
            MirrorRequest::Create { definition, validate_only } => {
                response.preview = Some(self.create(definition, validate_only).await?);
            }
            MirrorRequest::Alter { definition, validate_only } => {
                response.preview = Some(self.alter(definition, validate_only).await?);
            }
            MirrorRequest::Describe { name, with_partitions } => {
                let image = self.node.image.load_full();
                let names = match name {
                    Some(name) => vec![name],
                    None => image.mirrors().iter().map(|(name, _)| name.to_owned()).collect(),
                };
                for name in names {
                    let running = self.running(&name)?;
                    response.mirrors.push(self.describe(&running, with_partitions).await?);
                }
            }
            MirrorRequest::Promote { name, topics, force, keep_own_offsets, validate_only } => {
                let running = self.running(&name)?;
                let options = PromoteOptions {
                    mirror: name,
                    pattern: topics,
                    force,
                    keep_own_offsets,
                    validate_only,
                };
                response.promotion = Some(self.promote(&running, options).await?);
            }
            MirrorRequest::Verify { name, run } => {
                response.verification = Some(self.verification(&name, run, None).await?);
            }
            MirrorRequest::VerifyTopics { name, run, topics } => {
                response.verification = Some(self.verification(&name, run, Some(&topics)).await?);
            }
            MirrorRequest::Delete { name, validate_only } => {
                find(&self.node.image.load(), &name)?;
                let mirror = name.clone();
                self.commit_unless(validate_only, move |controller| {
                    controller.delete_mirror(&mirror)
                })
                .await?;
                if !validate_only {
                    info!(mirror = name, "deleted a mirror");
                }
            }
            MirrorRequest::ReportWayBack { name, report } => self.accept_way_back(&name, report)?,
            MirrorRequest::ListWayBack { name, topics } => {
                let image = self.node.image.load();
                response.way_back_topics = Some(way_back_topics(&image, &name, topics.as_deref())?);
            }
            MirrorRequest::EndWayBack { name, topics } => self.end_way_back(name, topics).await?,
        }
        Ok(encode(&response))
    }

    pub(super) async fn commit_unless(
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
        Rejection::invalid(error.0)
    }
}
