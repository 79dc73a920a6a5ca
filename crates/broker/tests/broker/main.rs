//! The broker as its connections see it: requests in, answers out, over a disk that can lose power.

mod admin;
mod cluster;
mod company;
mod configs;
mod configuration;
mod context;
mod features;
mod fetch;
mod fetch_limits;
mod groups;
mod held_syncs;
mod listeners;
mod offsets;
mod produce;
mod quorum;
mod records;
mod restart;
mod sessions;
mod settings;
mod storage;
mod timestamps;
mod topics;
mod unsynced;
mod unsynced_acks;
mod versions;
