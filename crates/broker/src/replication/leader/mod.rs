//! The leader's side of replication: it serves its followers' fetches and proposes ISR changes.

pub(super) mod alter_isr;
mod catch_up_window;
pub(super) mod fetch_handler;
mod fetch_session;
pub(super) mod follower_liveness;
mod log_reader;
mod sent_responses;
