//! Network settings and connection limits, under Kafka's config names.

use std::{collections::BTreeMap, fmt, net::IpAddr, time::Duration};

use tidelog_types::{
    setting_definition::{Kind, PropertyValue},
    settings,
};

/// The limit used for `queued.max.request.bytes = -1`.
const QUEUED_BYTES_DEFAULT: u64 = 256 << 20;
/// The limit used for `queued.max.response.bytes = -1`, followed by the smallest usable limit.
const REPLY_BYTES_DEFAULT: u64 = 256 << 20;
const REPLY_BYTES_LEAST: u64 = 4 << 20;

settings! {
    /// Limits of all listeners of one process.
    pub struct NetConfig {
        /// Size of the largest request, in bytes. A larger one closes its connection.
        request_bytes_max: u32 = "socket.request.max.bytes",
            Kind::Int { min: 1024, max: 2_147_483_647 }, "104857600";
        /// Memory for the requests of all connections, in bytes; -1 means 268435456. When it is
        /// full, clients wait. A single request may exceed it.
        queued_bytes_max: i64 = "queued.max.request.bytes",
            Kind::Long { min: -1, max: i64::MAX }, "268435456";
        /// Memory for the responses to all connections, in bytes, at least 4194304; -1 means
        /// 268435456. When it is full, consumers get smaller responses or wait.
        reply_bytes_max: i64 = "queued.max.response.bytes",
            Kind::Long { min: -1, max: i64::MAX }, "268435456";
        /// Requests of one connection that may wait for their responses before no more are read
        /// from it.
        requests_in_flight_max: u32 = "queued.max.requests",
            Kind::Int { min: 1, max: 1_000_000 }, "500";
        /// Connections to the whole node; -1 allows as many as the limit on open files leaves room
        /// for. While file descriptors are left, the node accepts five more connections from its
        /// own machine, whatever this and the limits below say. So you can still correct a limit
        /// that is too low.
        connections_max: i32 = "max.connections",
            Kind::Int { min: -1, max: 2_147_483_647 }, "-1", dynamic;
        /// Connections from one IP address.
        connections_per_ip_max: u32 = "max.connections.per.ip",
            Kind::Int { min: 0, max: 2_147_483_647 }, "2147483647", dynamic;
        /// Limits for single IP addresses, in place of `max.connections.per.ip`.
        connections_per_ip_overrides: PerIpOverrides = "max.connections.per.ip.overrides",
            Kind::Form("ADDRESS:LIMIT pairs, such as 127.0.0.1:200,::1:50"), "", dynamic;
        /// New connections that the whole node accepts per second. Others wait.
        creation_rate_max: u32 = "max.connection.creation.rate",
            Kind::Int { min: 1, max: 2_147_483_647 }, "2147483647", dynamic;
        /// Connections that have not finished their TLS handshake and login. A further one closes
        /// an old one of the busiest address. Raise it if more clients than this connect at once.
        pending_logins_max: u32 = "max.connections.before.login",
            Kind::Int { min: 1, max: 100_000 }, "1000";
        /// How long a new connection may take for its TLS handshake and login, in milliseconds.
        /// After that, it is closed if another needs its place under a limit on connections.
        login_ms: i64 = "connection.login.timeout.ms",
            Kind::Long { min: 1, max: i64::MAX }, "30000";
        /// How long a connection may be silent before it is closed, in milliseconds; -1 means
        /// forever.
        idle_ms: i64 = "connections.max.idle.ms", Kind::Long { min: -1, max: i64::MAX }, "600000";
        /// How long a new connection may take to send its first request, in milliseconds; -1 means
        /// forever. After that, it is closed if another needs its place under a limit on
        /// connections.
        first_request_ms: i64 = "connection.first.request.timeout.ms",
            Kind::Long { min: -1, max: i64::MAX }, "30000";
        /// How long a request may take to arrive, in milliseconds, and a second more for each 65536
        /// bytes; -1 means forever. Raise it for clients with slow networks.
        request_ms: i64 = "connection.request.timeout.ms",
            Kind::Long { min: -1, max: i64::MAX }, "30000";
        /// How long a client may hold memory without progress when others need it, in milliseconds.
        /// Progress is 16384 bytes more of a request sent, or of a response read. It counts only
        /// while `queued.max.request.bytes` or `queued.max.response.bytes` is used up.
        request_stall_ms: u32 = "connection.request.stall.timeout.ms",
            Kind::Int { min: 0, max: 2_147_483_647 }, "1000";
        /// How long a client may take to accept 16384 more bytes of its responses, in milliseconds;
        /// -1 means forever. A consumer has `connections.max.idle.ms` while more than half of
        /// `queued.max.response.bytes` is free.
        write_stall_ms: i64 = "connection.write.stall.timeout.ms",
            Kind::Long { min: -1, max: i64::MAX }, "30000";
        /// Bytes of responses that may wait for one client. Beyond that, its next requests are not
        /// read.
        output_bytes_max: u32 = "connection.output.max.bytes",
            Kind::Int { min: 1, max: 2_147_483_647 }, "1048576";
        /// How long a stopping node waits for responses to be sent, in milliseconds.
        drain_ms: i64 = "connection.drain.timeout.ms",
            Kind::Long { min: 0, max: i64::MAX }, "5000";
        /// New connections that the kernel holds until the node accepts them. Raise it if many
        /// clients connect at once and some time out.
        backlog: i32 = "socket.listen.backlog.size", Kind::Int { min: 1, max: 65_535 }, "1024";
        /// Size of a connection's send buffer, in bytes; with -1 the kernel adapts it.
        send_buffer_bytes: i32 = "socket.send.buffer.bytes",
            Kind::Int { min: -1, max: 2_147_483_647 }, "-1";
        /// Size of a connection's receive buffer, in bytes; with -1 the kernel adapts it.
        receive_buffer_bytes: i32 = "socket.receive.buffer.bytes",
            Kind::Int { min: -1, max: 2_147_483_647 }, "-1";
    }
}

settings! {
    /// One listener's limits, which apply in addition to the node's. Their keys follow
    /// `listener.name.LISTENER.`.
    pub struct ListenerLimits {
        /// Connections to the listener.
        connections_max: u32 = "max.connections",
            Kind::Int { min: 0, max: 2_147_483_647 }, "2147483647", dynamic;
        /// New connections that the listener accepts per second. Others wait.
        creation_rate_max: u32 = "max.connection.creation.rate",
            Kind::Int { min: 1, max: 2_147_483_647 }, "2147483647", dynamic;
    }
}

impl NetConfig {
    /// Returns the connection limit for an IP address.
    pub(crate) fn connections_from(&self, ip: IpAddr) -> usize {
        let PerIpOverrides(overrides) = &self.connections_per_ip_overrides;
        let bound = overrides.get(&ip).copied().unwrap_or(self.connections_per_ip_max);
        usize::try_from(bound).unwrap_or(usize::MAX)
    }

    /// Returns the memory limit for requests, in bytes.
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        let bound = u64::try_from(self.queued_bytes_max).unwrap_or(QUEUED_BYTES_DEFAULT);
        bound.max(1) // so that a request can begin
    }

    /// Returns the memory limit for responses, in bytes.
    #[must_use]
    pub fn reply_bytes(&self) -> u64 {
        let bound = u64::try_from(self.reply_bytes_max).unwrap_or(REPLY_BYTES_DEFAULT);
        bound.max(REPLY_BYTES_LEAST)
    }

    /// Returns the connection limit, or `usize::MAX` if only the open file limit applies.
    #[must_use]
    pub fn connections(&self) -> usize {
        usize::try_from(self.connections_max).unwrap_or(usize::MAX)
    }
}

/// Connection limits for individual IP addresses. Kafka also accepts host names and resolves them
/// at startup. They are rejected here, because a name may later resolve to a different client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PerIpOverrides(BTreeMap<IpAddr, u32>);

impl PropertyValue for PerIpOverrides {
    fn read(text: &str) -> Option<PerIpOverrides> {
        let one = |text: &str| {
            let (ip, bound) = text.rsplit_once(':')?;
            let bound = bound.trim().parse::<u32>().ok()?;
            Some((ip.trim().parse::<IpAddr>().ok()?.to_canonical(), bound))
        };
        if text.trim().is_empty() {
            return Some(PerIpOverrides::default());
        }
        text.split(',').map(one).collect::<Option<_>>().map(PerIpOverrides)
    }
}

impl fmt::Display for PerIpOverrides {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (ip, bound)) in self.0.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            write!(f, "{comma}{ip}:{bound}")?;
        }
        Ok(())
    }
}

/// Converts milliseconds to a duration. A negative value means no timeout and returns `None`.
#[must_use]
pub fn milliseconds(value: i64) -> Option<Duration> {
    u64::try_from(value).ok().map(Duration::from_millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minus_one_selects_the_default_limit() {
        let mut config = NetConfig { queued_bytes_max: -1, ..NetConfig::default() };
        assert_eq!((config.queued_bytes(), config.connections()), (256 << 20, usize::MAX));
        config.queued_bytes_max = 10;
        config.connections_max = 7;
        assert_eq!((config.queued_bytes(), config.connections()), (10, 7));
        assert_eq!(milliseconds(-1), None);
    }

    #[test]
    fn per_ip_overrides_are_parsed_or_rejected() {
        const KEY: &str = "max.connections.per.ip.overrides";
        let mut config = NetConfig { connections_per_ip_max: 5, ..NetConfig::default() };
        assert_eq!(config.set(KEY, "127.0.0.1:200, ::ffff:10.0.0.1:7,::1:50"), Ok(()));
        let ips = ["127.0.0.1", "10.0.0.1", "::1", "10.0.0.2"];
        let bounds = ips.map(|ip| config.connections_from(ip.parse().expect("an address")));
        assert_eq!(bounds, [200, 7, 50, 5]);
        assert_eq!(config.get(KEY).as_deref(), Some("10.0.0.1:7,127.0.0.1:200,::1:50"));
        for text in ["localhost:5", "127.0.0.1", "127.0.0.1:-1", "127.0.0.1:5,", ":5"] {
            let refused = config.set(KEY, text).expect_err(text).to_string();
            let expected = "ADDRESS:LIMIT pairs, such as 127.0.0.1:200,::1:50";
            assert_eq!(refused, format!("{KEY} = {text:?}: expected {expected}"));
        }
    }
}
