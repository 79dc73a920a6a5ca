//! The building blocks of pages. They render typed values, and mark those that aren't exact.

pub(crate) mod cell;
pub(crate) mod charts;
pub(crate) mod inputs;
pub(crate) mod layout;
pub(crate) mod table;
pub(crate) mod text;
