//! The web console: pages about a cluster, rendered on the server. Start at [`Console::respond`].
//!
//! Architecture invariants:
//! * This crate reads no state of the broker and checks no ACL. It sends Kafka requests as its
//!   user, through the queries of the `tidelog` commands.
//! * A page and its JSON are views of one typed result, so both have the same data.
//! * Every change goes through `form::serve`.
//! * No user's text reaches a page unescaped: `maud::PreEscaped` is never used.
//! * Pages are built on a thread of their own, so they delay neither Kafka clients nor probes.
//! * Schemas are compiled and applied only in the child process of `tidelog_records`.

mod assets;
mod browser_checks;
mod cluster_activity;
mod form;
mod html;
mod page;
mod pages;
mod records;
mod routes;
mod service;
mod urls;
mod user_slots;
mod visit;

pub use browser_checks::is_known_host;
pub use service::{ConnectionSlot, Console, ConsoleConfig, LoginFailure, User, UserSession};
pub use tidelog_client::{Relay, RelayedResponse};
pub use urls::HOME;
