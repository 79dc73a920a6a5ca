//! Tests with real nodes on loopback, whose Raft group and request handler only record what they
//! receive.

mod cluster_formation;
mod frame_round_trip;
mod fuzz_corpus;
mod harness;
mod logins;
mod mutual_tls;
mod protocol_versions;
mod protocol_violations;
mod raft_group;
mod raft_transport;
mod replica_fetch;
mod request_routing;
mod slow_pings;
mod stale_directory;
