//! Where images are published: on the metadata thread, or on one beside it.
//!
//! Publishing opens logs. A node that is alone does it where it follows the metadata. In a cluster
//! others wait for the metadata thread, so it only hands each image on.

use std::{
    io, process,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use tidelog_metadata::{MetadataDelta, MetadataImage};

use super::publisher::Publisher;
use crate::metadata::controller_handle::Settle;

/// Images that may wait to be published. The metadata thread waits where there are more.
pub(super) const PUBLICATIONS_MAX: usize = 4096;

/// Time between two looks at replicas that come back while their old logs are still going.
const RETURN_INTERVAL: Duration = Duration::from_millis(100);

/// Who publishes.
pub(crate) enum Publishing {
    /// The metadata thread itself.
    Here(Box<Publisher>),
    /// A thread beside it.
    Beside {
        /// The images, in order.
        queue: Sender<Publication>,
        /// `None` once it has ended.
        thread: Option<JoinHandle<()>>,
    },
}

/// One image on its way, and who is to be answered once it is seen.
pub(crate) struct Publication {
    image: Arc<MetadataImage>,
    /// `None` where the image is that of before.
    delta: Option<MetadataDelta>,
    planned: Vec<Settle>,
}

impl Publishing {
    /// For a node that is alone.
    pub fn here(publisher: Publisher) -> Publishing {
        Publishing::Here(Box::new(publisher))
    }

    /// For a node in a cluster.
    ///
    /// # Errors
    /// When the system gives no thread.
    pub fn beside(publisher: Publisher) -> io::Result<Publishing> {
        let (queue, publications) = bounded(PUBLICATIONS_MAX);
        let builder = thread::Builder::new().name("publisher".to_owned());
        let thread = builder.spawn(move || run(publisher, &publications))?;
        Ok(Publishing::Beside { queue, thread: Some(thread) })
    }

    /// Has an image published, then answers who waited for it.
    pub fn publish(
        &mut self,
        image: Arc<MetadataImage>,
        delta: MetadataDelta,
        planned: Vec<Settle>,
    ) {
        self.take(Publication { image, delta: Some(delta), planned });
    }

    /// Answers once `image`, which was handed on before, is published.
    pub fn answer(&mut self, image: &Arc<MetadataImage>, planned: Vec<Settle>) {
        if !planned.is_empty() {
            self.take(Publication { image: Arc::clone(image), delta: None, planned });
        }
    }

    fn take(&mut self, publication: Publication) {
        match self {
            Publishing::Here(publisher) => publication.publish(publisher),
            Publishing::Beside { queue, .. } => {
                queue.send(publication).expect("it publishes until this thread ends");
            }
        }
    }

    /// Publishes what waits, and ends.
    pub fn finish(self) {
        let Publishing::Beside { queue, thread } = self else { return };
        drop(queue);
        if thread.is_some_and(|thread| thread.join().is_err()) {
            process::abort(); // it panicked: what it knew is lost
        }
    }
}

impl Publication {
    pub(super) fn publish(self, publisher: &mut Publisher) {
        let Publication { image, delta, planned } = self;
        if let Some(delta) = delta {
            publisher.publish(image, &delta);
        }
        planned.into_iter().for_each(|settle| settle(Ok(())));
    }
}

fn run(mut publisher: Publisher, publications: &Receiver<Publication>) {
    loop {
        match publications.recv_timeout(RETURN_INTERVAL) {
            Ok(publication) => publication.publish(&mut publisher),
            Err(RecvTimeoutError::Timeout) => publisher.open_returning(),
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
