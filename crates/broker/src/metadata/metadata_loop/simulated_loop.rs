//! The metadata loop and the publisher without threads, stepped by the simulator.

use std::sync::Arc;

use crossbeam::channel::{Receiver, bounded};

use super::{
    MetadataLoop, PublishMode, Publisher, RunningLoop,
    publisher_thread::{PUBLICATIONS_MAX, Publication},
};
use crate::lifecycle::startup_signal::MetadataLoopError;

/// The metadata loop, the publisher, and the queue of images between them.
pub(crate) struct SteppedLoop {
    state: RunningLoop,
    publisher: Publisher,
    publications: Receiver<Publication>,
}

impl SteppedLoop {
    /// Creates the loop, which has handled no event yet.
    pub fn new(inputs: MetadataLoop, publisher: Publisher) -> SteppedLoop {
        let (queue, publications) = bounded(PUBLICATIONS_MAX);
        let publishing = PublishMode::Threaded { queue, thread: None };
        SteppedLoop { state: RunningLoop::new(inputs, publishing), publisher, publications }
    }

    /// Lets the metadata loop handle one event, command or request. Returns false if there is none.
    ///
    /// # Errors
    /// Returns the error with which a real process would have exited.
    pub fn step(&mut self) -> Result<bool, MetadataLoopError> {
        let inputs = &self.state.inputs;
        if let Ok(event) = inputs.events.try_recv() {
            self.state.on_event(event)?;
        } else if let Ok(command) = inputs.commands.try_recv() {
            self.state.on_command(command);
        } else if let Some(request) =
            inputs.members.as_ref().and_then(|members| members.requests.try_recv().ok())
        {
            self.state.on_broker_request(request);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Runs the metadata loop's periodic checks.
    pub fn tick(&mut self) {
        self.state.on_tick();
    }

    /// Lets the publisher publish the next image. Returns false if there is none.
    pub fn publish(&mut self) -> bool {
        match self.publications.try_recv() {
            Ok(publication) => publication.publish(&mut self.publisher),
            Err(_) => {
                self.publisher.reopen_pending();
                return false;
            }
        }
        true
    }

    /// Returns the metadata loop's newest image.
    pub fn image(&self) -> &Arc<tidelog_metadata::MetadataImage> {
        &self.state.image
    }
}
