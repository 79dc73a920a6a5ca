//! The requests of Tidelog's own commands and of the console.

pub(crate) mod backup_requests;
pub(crate) mod console_relay;
pub(crate) mod deletion_recorder;
pub(crate) mod group_reset_requests;
pub(crate) mod loss_recorder;
pub(crate) mod loss_requests;
pub(crate) mod mirror_requests;
mod tagged_reply;
