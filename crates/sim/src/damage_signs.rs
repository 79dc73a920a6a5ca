//! Fails a run in which a node logs damage although the simulator has flipped no bit.

use std::{fmt, sync::Mutex};

use tidelog_base::lock;
use tracing::{Event, Subscriber, field::Field};
use tracing_subscriber::{Layer, layer::Context};

use crate::{
    disk_damage::Damage,
    node::Node,
    planted_bugs,
    violation::{Check, ensure},
};

/// The words by which warnings and errors report damage.
const SIGNS: [&str; 7] = [
    "damage",
    "state was lost",
    "unreadable",
    "cannot be read",
    "cannot decode",
    "cannot rebuild",
    "may be missing",
];
/// The words for the end of the WAL after a power loss, which is no damage.
const TORN_WRITE: &str = "incomplete or damaged write";

/// The first sign since the last check.
static LOGGED: Mutex<Option<String>> = Mutex::new(None);

/// The log layer that looks for signs of damage.
pub struct DamageSigns;

/// Checks what a node has logged in its turn. After a power cut, all its reads fail.
pub fn check(node: &Node, damage: &Damage) {
    let Some(sign) = lock(&LOGGED).take() else { return };
    let has_flipped =
        damage.has_flipped() || node.store.as_ref().is_some_and(|it| it.has_flipped());
    let has_cause = has_flipped || node.disk.is_off() || planted_bugs::may_log_damage();
    ensure!(Check::DamageSigns, has_cause, "no bit was flipped, and the node logs: {sign}");
}

impl<S: Subscriber> Layer<S> for DamageSigns {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            if field.name() != "message" {
                return;
            }
            let message = format!("{value:?}");
            if SIGNS.iter().any(|sign| message.contains(sign)) && !message.contains(TORN_WRITE) {
                lock(&LOGGED).get_or_insert(message);
            }
        });
    }
}
