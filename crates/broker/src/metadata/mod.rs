//! The metadata thread, which runs the controller and publishes each committed image, and the
//! queues to and from it.

pub(crate) mod controller_handle;
pub(crate) mod coordinator_mailbox;
pub(crate) mod coordinator_metadata;
pub(crate) mod metadata_loop;
mod queue_byte_limit;
