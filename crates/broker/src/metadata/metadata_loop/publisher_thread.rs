//! Publishes metadata images, either on the metadata thread or on a separate publisher thread.
//!
//! Publishing opens logs. A standalone node does that on the metadata thread. In a cluster other
//! nodes depend on that thread, so it only queues each image for the publisher thread.

use std::{
    io, process,
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use tidelog_metadata::{MetadataDelta, MetadataImage};

use super::publisher::Publisher;
use crate::{common::thread_pulse::Pulse, metadata::controller_handle::Completion};

/// Capacity of the queue of unpublished images. The metadata thread blocks while it is full.
pub(super) const PUBLICATIONS_MAX: usize = 4096;

/// Interval between attempts to open replicas that were reassigned here while their old logs are
/// still being deleted.
const REOPEN_INTERVAL: Duration = Duration::from_millis(100);

/// The thread on which images are published.
pub(crate) enum PublishMode {
    /// The metadata thread publishes.
    Inline(Box<Publisher>),
    /// A separate publisher thread publishes.
    Threaded {
        /// The queue of images to publish, in order.
        queue: Sender<Publication>,
        /// The publisher thread. `None` when the simulator steps the publisher.
        thread: Option<JoinHandle<()>>,
    },
}

/// An image to publish, and the requests to complete afterwards.
pub(crate) struct Publication {
    image: Arc<MetadataImage>,
    /// The changes from the previous image, or `None` if the image is unchanged.
    delta: Option<MetadataDelta>,
    completions: Vec<Completion>,
}

impl PublishMode {
    /// Publishes on the metadata thread, for a standalone node.
    pub fn inline(publisher: Publisher) -> PublishMode {
        PublishMode::Inline(Box::new(publisher))
    }

    /// Starts the publisher thread, for a node in a cluster.
    ///
    /// # Errors
    /// Fails if the thread can't be spawned.
    pub fn threaded(publisher: Publisher) -> io::Result<PublishMode> {
        let (queue, publications) = bounded(PUBLICATIONS_MAX);
        let builder = thread::Builder::new().name("publisher".to_owned());
        let thread = builder.spawn(move || run(publisher, &publications))?;
        Ok(PublishMode::Threaded { queue, thread: Some(thread) })
    }

    /// Publishes an image, and then completes the requests that waited for it.
    pub fn publish(
        &mut self,
        image: Arc<MetadataImage>,
        delta: MetadataDelta,
        completions: Vec<Completion>,
    ) {
        self.submit(Publication { image, delta: Some(delta), completions });
    }

    /// Completes requests once `image`, which was submitted earlier, is published.
    pub fn complete_after(&mut self, image: &Arc<MetadataImage>, completions: Vec<Completion>) {
        if !completions.is_empty() {
            self.submit(Publication { image: Arc::clone(image), delta: None, completions });
        }
    }

    fn submit(&mut self, publication: Publication) {
        match self {
            PublishMode::Inline(publisher) => publication.publish(publisher),
            PublishMode::Threaded { queue, .. } => {
                queue.send(publication).expect("the metadata publisher must be running");
            }
        }
    }

    /// Publishes all queued images and stops the publisher thread.
    pub fn finish(self) {
        let PublishMode::Threaded { queue, thread } = self else { return };
        drop(queue);
        if thread.is_some_and(|thread| thread.join().is_err()) {
            process::abort(); // the thread panicked, so its state is lost
        }
    }
}

impl Publication {
    pub(super) fn publish(self, publisher: &mut Publisher) {
        let Publication { image, delta, completions } = self;
        if let Some(delta) = delta {
            publisher.publish(image, &delta);
        }
        completions.into_iter().for_each(|complete| complete(Ok(())));
    }
}

fn run(mut publisher: Publisher, publications: &Receiver<Publication>) {
    let mut reopened_at = Instant::now();
    loop {
        publisher.parts.metrics.publisher_pulse.beat();
        let is_pending = publisher.parts.replicas.has_pending_reopen();
        let timeout = if is_pending { REOPEN_INTERVAL } else { Pulse::INTERVAL };
        match publications.recv_timeout(timeout) {
            Ok(publication) => publication.publish(&mut publisher),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if is_pending && reopened_at.elapsed() >= REOPEN_INTERVAL {
            publisher.reopen_pending();
            reopened_at = Instant::now();
        }
    }
}
