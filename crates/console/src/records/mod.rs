//! Reads a topic for the records page, within limits on time, bytes and memory.

pub(crate) mod download;
pub(crate) mod excerpt;
pub(crate) mod results;
pub(crate) mod scan;
mod selection;
