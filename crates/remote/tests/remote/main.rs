//! Tests the formats of the remote store's objects, their keys, and remote retention.

mod backups;
mod chunks;
mod examples;
mod fuzz_corpus;
mod keys;
mod maintenance;
mod manifests;
mod retention;
mod tiering;
