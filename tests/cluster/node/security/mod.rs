//! Tests of TLS, logins and ACLs.

mod acl_commands;
mod admin_port_access;
mod command_config;
mod logins;
mod secure_listeners;
mod security_settings;
