//! Real nodes on loopback, with a metadata group and a service that only write down what comes.

mod behind;
mod forming;
mod frames;
mod fuzz;
mod harness;
mod links;
mod questions;
mod raft_group;
mod records;
mod strangers;
mod versions;
