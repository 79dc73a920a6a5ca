//! Reads a topic for the records page, within limits on time, bytes and memory.

pub(crate) mod download;
mod excerpt;
pub(crate) mod scan;
mod selection;
