//! The operator of a mirror, who creates it, verifies it if necessary, and promotes it.

use std::time::Duration;

use rand::{Rng as _, rngs::StdRng, seq::IndexedRandom as _};
use tidelog_metadata::MetadataImage;
use tidelog_protocol::extensions::mirror::{
    MirrorDefinition, MirrorRequest, MirrorResponse, decode, encode,
};
use tidelog_types::mirror::{PeerMirrorRequest, PeerMirrorResponse};
use tokio::sync::oneshot::{self, error::TryRecvError};
use tracing::info;

use crate::{
    fault_plan::FAULT_PERIOD,
    node::Node,
    planted_bugs::{self, PlantedBug},
    situation_coverage::{Situation, reach},
};

/// The name of the mirror.
pub const MIRROR: &str = "old";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// An operator who sends one request at a time, each to any node.
#[derive(Default)]
pub struct Operator {
    /// The time of the first request for a promotion.
    pub promotes_at: Duration,
    /// Whether the next request for a promotion is forced.
    pub forces: bool,
    /// The longest time between two requests. Each one starts a cycle of the mirror.
    interval_max: Duration,
    /// The first difference that a comparison with the source has found.
    pub difference: Option<String>,
    /// The last reason why the mirror was not promoted.
    pub waits_for: Option<String>,
    next_request_at: Duration,
    response: Option<oneshot::Receiver<MirrorResponse>>,
    /// The id of the current comparison.
    run: u64,
    /// Whether that comparison has begun. The operator awaits its result, as the command does.
    is_comparing: bool,
}

impl Operator {
    pub fn new(random: &mut StdRng, now: Duration) -> Operator {
        Operator {
            promotes_at: now + random.random_range(FAULT_PERIOD / 3..FAULT_PERIOD),
            forces: random.random(),
            interval_max: Duration::from_millis([200, 600, 2000][random.random_range(0..3)]),
            next_request_at: now + random.random_range(Duration::ZERO..FAULT_PERIOD / 4),
            ..Operator::default()
        }
    }

    /// Returns the time at which the operator has stopped the source's clients.
    pub fn quiet_at(&self) -> Duration {
        self.promotes_at + FAULT_PERIOD / 6 * u32::from(self.forces)
    }

    /// Handles the response, or sends the next request.
    pub fn step(
        &mut self,
        nodes: &[Node],
        image: &MetadataImage,
        random: &mut StdRng,
        now: Duration,
    ) {
        match self.response.as_mut().map(oneshot::Receiver::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => {}
            Some(response) => {
                self.on_response(response.unwrap_or_default());
                self.response = None;
                self.next_request_at = now + random.random_range(Duration::ZERO..self.interval_max);
            }
        }
        let is_urgent = self.forces && now >= self.promotes_at && self.response.is_none();
        if now < self.next_request_at && !is_urgent {
            return;
        }
        let Some(request) = self.next_request(image, now) else { return };
        let Some(running) = nodes.choose(random).and_then(|node| node.running.as_ref()) else {
            return;
        };
        let request = PeerMirrorRequest::Operator(encode(&request));
        let sent = running.broker.send_mirror_request(request, REQUEST_TIMEOUT);
        let (sender, receiver) = oneshot::channel();
        running.runtime.spawn(async move {
            match sent.await {
                Ok(PeerMirrorResponse::Operator(json)) => {
                    drop(sender.send(decode(&json).expect("the response must decode")));
                }
                other => info!(?other, "the operator's request has failed"),
            }
        });
        (self.response, self.next_request_at) = (Some(receiver), now + REQUEST_TIMEOUT);
    }

    fn next_request(&self, image: &MetadataImage, now: Duration) -> Option<MirrorRequest> {
        let (name, mirrors) = (MIRROR.to_owned(), image.mirrors());
        let Some(mirror) = mirrors.get(MIRROR) else {
            let pattern = "source-.*".to_owned();
            let definition = MirrorDefinition { name, pattern, ..MirrorDefinition::default() };
            return Some(MirrorRequest::Create { definition, validate_only: false });
        };
        let validate_only = now < self.promotes_at;
        let mut ids = mirrors.topics().flat_map(|(id, topic)| topic.partition_ids(id));
        let is_unverified = ids.any(|id| mirrors.partition(id).unverified_below.is_some());
        let is_forced = self.forces || planted_bugs::is_enabled(PlantedBug::PromotedWithoutSource);
        let force = is_forced && !validate_only;
        // Only the requests for a promotion start cycles, so they continue between comparisons.
        let verifies = (is_unverified || self.is_comparing) && !force && self.run % 2 == 1;
        (!mirror.is_promoted).then_some(match verifies {
            true => MirrorRequest::Verify { name, run: self.run },
            false => MirrorRequest::Promote {
                name,
                topics: None,
                force,
                keep_own_offsets: false,
                validate_only,
            },
        })
    }

    fn on_response(&mut self, MirrorResponse { promotion, verification, .. }: MirrorResponse) {
        if let Some(promotion) = promotion {
            self.waits_for = promotion.waits_for;
            self.run |= 1;
        }
        self.is_comparing = verification.as_ref().is_some_and(|it| !it.is_finished);
        let Some(verification) = verification.filter(|it| it.is_finished) else { return };
        info!(?verification, "the operator has verified the mirror");
        if verification.equal == verification.partitions {
            reach(Situation::MirrorVerified);
        }
        if !verification.differences.is_empty() {
            reach(Situation::MirrorDiffers);
        }
        self.difference = self.difference.take().or(verification.differences.into_iter().next());
        self.run += 1;
    }
}
