//! The rules of compaction: which segments are due, and which records stay.

pub(crate) mod offset_map;
pub(crate) mod record_filter;
pub(crate) mod room;
pub(crate) mod schedule;
pub(crate) mod segment_selection;
pub(crate) mod throttle;
pub(crate) mod transactions;
