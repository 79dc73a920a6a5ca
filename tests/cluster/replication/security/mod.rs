//! Tests of TLS and logins between nodes and between clusters.

mod an_open_cluster_is_closed_without_an_outage;
mod mirrors_copy_a_secured_source;
mod nodes_authenticate_each_other;
