//! Finding other nodes: their identities and addresses, seeds, and forming or joining a cluster.

pub(crate) mod behind;
pub(crate) mod book;
pub(crate) mod forming;
pub(crate) mod introduction;
pub(crate) mod names;
pub(crate) mod seeds;
pub(crate) mod survey;
