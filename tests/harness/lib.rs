//! What the tests of whole processes share: a broker started, watched and ended by pid.
//!
//! Architecture invariant: judges from outside. Nothing here uses a crate of ours; what the broker
//! says on its sockets, in its log and by its exit status is all that counts. Only processes that a
//! test started are ended, by pid, and traffic goes to the loopback address only.

pub mod any_node;
pub mod batch;
pub mod cluster;
pub mod dialogue;
pub mod disks;
pub mod full_run;
pub mod groups;
pub mod http;
pub mod links;
pub mod load;
pub mod node;
pub mod ports;
pub mod programs;
pub mod replicas;
pub mod seed;
pub mod service;
pub mod settings;
pub mod small_disk;
pub mod topics;
pub mod updates;
pub mod wire;
