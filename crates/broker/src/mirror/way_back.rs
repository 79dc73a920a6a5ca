//! What the active controller knows about a mirror's way back, `tidelog mirror copy-back`.
//!
//! The copier writes to the source, so the controller can't tell its records and commits from late
//! ones. Once a mirror has a way back, the copier watches the source instead, and reports here.
//!
//! The copier commits its group's offsets, then reports, and only then writes. So a controller that
//! has read one of its writes has either received a report, or listed that group before.

use std::{collections::BTreeSet, time::Duration};

use tidelog_base::lock;
use tidelog_metadata::{MetadataImage, image::mirrors::Mirror};
use tidelog_protocol::extensions::mirror::{
    MirrorProblem, MirrorProblemKind, WayBack, WayBackReport, is_way_back_group, way_back_group,
};
use tidelog_types::{TopicId, mirror::LocalOffsets};
use tokio::time::Instant;
use tracing::info;

use super::{Mirrors, RunningMirror, topics::TopicPattern, way_back_topics::way_back_topics};
use crate::common::Rejection;

/// How long `verify` waits for the copier to check the source. That usually takes three seconds.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// The age up to which `verify` trusts a report. The copier sends one about once a second.
const VERIFIED_REPORT_AGE_MAX: Duration = Duration::from_secs(5);

/// Forgotten when this node ceases to be the active controller.
#[derive(Default)]
pub(super) struct WayBackState {
    /// Whether a report has arrived, or the coordinators have listed the copier's group.
    pub exists: bool,
    report: Option<WayBackReport>,
    /// The time of that report, or else of this controller's first cycle.
    since: Option<Instant>,
    /// When the last run of `verify` had compared its records.
    pub compared_at: Option<Instant>,
}

impl WayBackState {
    /// Starts the time in which the copier must find this controller.
    pub fn on_activation(&mut self) {
        self.since.get_or_insert_with(Instant::now);
    }

    /// Looks for the copier's group, and removes all such groups, which no mirror compares.
    pub fn on_offsets(
        &mut self,
        image: &MetadataImage,
        mirror: &str,
        local: &mut Vec<LocalOffsets>,
    ) {
        let own_group = way_back_group(mirror);
        let topics = BTreeSet::from_iter(image.mirrors().topics_of(mirror).map(|(id, _)| id));
        for group in local.iter().filter(|group| group.group_id == own_group) {
            // A deleted mirror of this name may have left its group, with offsets in other topics.
            self.exists |= group.offsets.iter().any(|offset| topics.contains(&offset.id.topic_id));
        }
        local.retain(|group| !is_way_back_group(&group.group_id));
    }

    /// Returns the reasons why the copier can't rule out another client's records at the source,
    /// or `None` if it has yet to check the source after the comparison.
    pub fn verification_failures(&self, mirror: &str) -> Option<Vec<String>> {
        const UNCHECKED: &str = "cannot check the source for writes since the promotion";
        let unreported = format!(
            "{UNCHECKED}: the way back has sent no current report; run `tidelog mirror copy-back \
             {mirror}`"
        );
        let received_at = self.since.filter(|since| since.elapsed() <= VERIFIED_REPORT_AGE_MAX);
        let (Some(report), Some(received_at)) = (&self.report, received_at) else {
            return Some(vec![unreported]);
        };
        let mut failures = Vec::new();
        for MirrorProblem { kind, detail, .. } in &report.problems {
            failures.push(match kind {
                MirrorProblemKind::Stopped => format!("the way back has stopped: {detail}"),
                _ => format!("{UNCHECKED}: the way back is failing: {detail}"),
            });
        }
        let compared_at = self.compared_at.unwrap_or(received_at);
        let since_comparison = received_at.checked_duration_since(compared_at);
        let is_checked = match (report.checked_age_ms, since_comparison) {
            (Some(age_ms), Some(since)) => Duration::from_millis(age_ms) <= since,
            (None, _) | (_, None) => false,
        };
        if is_checked || !failures.is_empty() {
            return Some(failures);
        }
        let is_late = compared_at.elapsed() >= CHECK_TIMEOUT;
        is_late.then(|| vec![format!("{UNCHECKED}: the copier can't reach all of its partitions")])
    }
}

impl Mirrors {
    pub(super) fn accept_way_back(
        &self,
        name: &str,
        report: WayBackReport,
    ) -> Result<(), Rejection> {
        let running = self.running(name)?;
        let mut state = lock(&running.way_back);
        state.report = Some(report);
        state.since = Some(Instant::now());
        if !std::mem::replace(&mut state.exists, true) {
            info!(mirror = name, "a mirror has a way back, whose copier now watches the source");
        }
        Ok(())
    }
}

impl RunningMirror {
    pub(super) fn has_way_back(&self) -> bool {
        lock(&self.way_back).exists
    }

    pub(super) fn describe_way_back(&self, image: &MetadataImage) -> Option<WayBack> {
        if !self.has_way_back() {
            return None;
        }
        let selected = way_back_topics(image, &self.name, None);
        let needs_copier = selected.is_ok_and(|selected| !selected.topics.is_empty());
        let state = lock(&self.way_back);
        let age = state.since.map_or(Duration::ZERO, |since| since.elapsed());
        let report_age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        Some(WayBack { report: state.report.clone(), report_age_ms, needs_copier })
    }
}

/// Returns the mirror's promoted topics that its `exclude` leaves to the way back.
pub(super) fn covered_topics(
    image: &MetadataImage,
    name: &str,
    mirror: &Mirror,
) -> BTreeSet<TopicId> {
    let exclude = mirror.exclude.as_deref().and_then(|pattern| TopicPattern::new(pattern).ok());
    let mut covered = BTreeSet::new();
    for (id, mirrored) in image.mirrors().topics_of(name) {
        let Some(topic) = image.topics().get_by_id(id) else { continue };
        let is_excluded = exclude.as_ref().is_some_and(|exclude| exclude.matches(topic.name()));
        if mirrored.promoted_ms.is_some() && !is_excluded {
            covered.insert(id);
        }
    }
    covered
}
