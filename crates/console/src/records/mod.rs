//! Reads a topic for the records page, within limits on time, bytes and memory.

mod excerpt;
pub(crate) mod scan;
mod selection;
