//! The metadata thread and the publisher without their threads, for a simulation that gives each
//! its turns.

use std::sync::Arc;

use crossbeam::channel::{Receiver, bounded};

use super::{
    MetadataLoop, Publisher, Publishing, RunningLoop,
    publisher_thread::{PUBLICATIONS_MAX, Publication},
};
use crate::lifecycle::startup_signal::MetadataLoopError;

/// Both, and what is on its way from one to the other.
pub(crate) struct SteppedLoop {
    state: RunningLoop,
    publisher: Publisher,
    publications: Receiver<Publication>,
}

impl SteppedLoop {
    /// Nothing has happened yet.
    pub fn new(given: MetadataLoop, publisher: Publisher) -> SteppedLoop {
        let (queue, publications) = bounded(PUBLICATIONS_MAX);
        let publishing = Publishing::Beside { queue, thread: None };
        SteppedLoop { state: RunningLoop::new(given, publishing), publisher, publications }
    }

    /// The metadata thread takes one event, command or request; false where there is none.
    ///
    /// # Errors
    /// The process would have ended.
    pub fn follow(&mut self) -> Result<bool, MetadataLoopError> {
        let given = &self.state.given;
        if let Ok(event) = given.events.try_recv() {
            self.state.on_event(event)?;
        } else if let Ok(command) = given.commands.try_recv() {
            self.state.on_command(command);
        } else if let Some(request) =
            given.members.as_ref().and_then(|members| members.requests.try_recv().ok())
        {
            self.state.on_broker_request(request);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// What the metadata thread does from time to time.
    pub fn watch_members(&mut self) {
        self.state.watch_members();
    }

    /// The publisher shows the next image; false where there is none.
    pub fn publish(&mut self) -> bool {
        match self.publications.try_recv() {
            Ok(publication) => publication.publish(&mut self.publisher),
            Err(_) => {
                self.publisher.open_returning();
                return false;
            }
        }
        true
    }

    /// The newest image that the metadata thread has.
    pub fn image(&self) -> &Arc<tidelog_metadata::MetadataImage> {
        &self.state.image
    }
}
