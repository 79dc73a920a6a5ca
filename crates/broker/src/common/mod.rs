//! Helpers that all other folders may use: clocks, blocking work, random ids and shared limits.

pub(crate) mod blocking;
pub(crate) mod clock;
mod cluster_time;
pub(crate) mod decompression_limits;

use tidelog_types::Uuid;

/// Sixteen random bytes (UUID version 4) whose text does not look like a command line's option.
#[must_use]
pub fn random_uuid() -> Uuid {
    loop {
        let id = Uuid(uuid::Uuid::new_v4().into_bytes());
        if !id.to_string().starts_with('-') {
            return id;
        }
    }
}
