//! Formats the lines of the audit log: one JSON object for each change, refusal or failed login.

use std::{
    fmt::Write as _,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use arc_swap::ArcSwap;
use tidelog_metadata::MetadataImage;
use tidelog_protocol::ApiKey;
use tidelog_types::{Clock, ErrorCode, Groups, Identity, Principal};

use super::recent_events::RecentEvents;

/// The maximum length of a value before escaping. The rest is replaced with `...`.
const VALUE_BYTES_MAX: usize = 4096;
/// The size of most lines.
const LINE_BYTES: usize = 320;
/// How often a principal's trims of one partition appear among the changes.
const TRIM_INTERVAL: Duration = Duration::from_hours(24);
/// What separates the partition from the offset in the description of a trim.
pub(crate) const TRIM_OFFSET: &str = " before offset ";

/// The parts of the audit log. They are bounded separately, so that neither a client without rights
/// nor an application's routine can displace the record of changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuditStream {
    /// Changes that were made, or may have been.
    Changes,
    /// Refused requests, failed logins and rejected changes.
    Refusals,
    /// A principal's further trims of a partition within a day. Kafka Streams trims each partition
    /// of its repartition topics every 30 seconds.
    RepeatedTrims,
}

/// Stores the lines of the audit log.
pub trait AuditSink: Send + Sync {
    /// Appends a line, which ends in a newline. Must not wait for the disk.
    fn append(&self, stream: AuditStream, line: &str);
}

/// The audit log. Without a sink, it does nothing.
pub(crate) struct AuditLog {
    output: Option<AuditOutput>,
    clock: Arc<dyn Clock>,
    image: Arc<ArcSwap<MetadataImage>>,
}

struct AuditOutput {
    sink: Arc<dyn AuditSink>,
    failed_logins: RecentEvents<()>,
    trims: RecentEvents<()>,
}

impl AuditLog {
    pub fn new(
        sink: Option<Arc<dyn AuditSink>>,
        clock: Arc<dyn Clock>,
        image: Arc<ArcSwap<MetadataImage>>,
    ) -> AuditLog {
        let output = sink.map(|sink| AuditOutput {
            sink,
            failed_logins: RecentEvents::new(),
            trims: RecentEvents::audited_every(TRIM_INTERVAL),
        });
        AuditLog { output, clock, image }
    }

    pub fn is_enabled(&self) -> bool {
        self.output.is_some()
    }

    /// Records a requested change. `result` is `None` if the request ended without a response.
    pub fn change(
        &self,
        Identity { principal, groups }: &Identity,
        address: IpAddr,
        api: &str,
        description: &str,
        result: Option<ErrorCode>,
    ) {
        let (stream, result) = match result {
            Some(ErrorCode::None) => (AuditStream::Changes, "OK".to_owned()),
            None => (AuditStream::Changes, "UNKNOWN".to_owned()),
            Some(code @ (ErrorCode::RequestTimedOut | ErrorCode::NotController)) => {
                (AuditStream::Changes, code.name())
            }
            Some(code) => (AuditStream::Refusals, code.name()),
        };
        let is_repeated = stream == AuditStream::Changes
            && api == ApiKey::DeleteRecords.name()
            && self.repeats_trim(principal, description);
        let stream = if is_repeated { AuditStream::RepeatedTrims } else { stream };
        let fields = [
            ("principal", principal.as_str()),
            ("api", api),
            ("change", description),
            ("result", &result),
        ];
        self.write(stream, "change", address, groups, &fields);
    }

    /// Remembers a trim, and returns whether the changes have a recent one like it.
    fn repeats_trim(&self, principal: &Principal, description: &str) -> bool {
        let (Some(output), Some((partition, _))) =
            (&self.output, description.rsplit_once(TRIM_OFFSET))
        else {
            return false;
        };
        !output.trims.record((principal.as_str(), partition), self.clock.elapsed(), || ((), 0))
    }

    /// Records a failed login, once a minute for equal ones. `reason` must not contain a secret.
    pub fn login_failed(
        &self,
        listener: &str,
        address: SocketAddr,
        mechanism: &str,
        user: Option<&str>,
        reason: &str,
    ) {
        let Some(output) = &self.output else { return };
        let fields = [
            ("listener", listener),
            ("mechanism", mechanism),
            ("user", user.unwrap_or_default()),
            ("reason", reason),
        ];
        if output.failed_logins.record((address.ip(), fields), self.clock.elapsed(), || ((), 0)) {
            self.write(AuditStream::Refusals, "login_failed", address.ip(), &Groups::NONE, &fields);
        }
    }

    pub(super) fn write(
        &self,
        stream: AuditStream,
        event: &str,
        address: IpAddr,
        groups: &Groups,
        fields: &[(&str, &str)],
    ) {
        let Some(output) = &self.output else { return };
        let now = UNIX_EPOCH + Duration::from_millis(self.clock.wall_ms().try_into().unwrap_or(0));
        let (time, address) = (humantime::format_rfc3339_millis(now), address.to_canonical());
        let mut line = String::with_capacity(LINE_BYTES);
        write!(line, r#"{{"time":"{time}","event":"{event}","address":"{address}""#)
            .expect("writing to a String must not fail");
        let groups = self.describe_groups(groups);
        let groups = groups.as_deref().map(|text| ("groups", text));
        for (key, value) in fields.iter().chain(&groups) {
            line.extend([",\"", key, "\":"]);
            push_json_string(&mut line, value);
        }
        line.push_str("}\n");
        output.sink.append(stream, &line);
    }

    /// Lists only the groups that ACLs name, because a token may have hundreds of others.
    fn describe_groups(&self, groups: &Groups) -> Option<String> {
        let image = self.image.load();
        if groups.is_unknown() {
            return image.acls().has_active_groups().then(|| "unknown".to_owned());
        }
        let named = groups.principals().iter().filter(|group| image.acls().names(group));
        Some(Vec::from_iter(named.map(Principal::as_str)).join(",")).filter(|it| !it.is_empty())
    }
}

/// Appends a JSON string of printable ASCII, so that a client's text cannot control a terminal.
fn push_json_string(line: &mut String, text: &str) {
    let kept = &text[..text.floor_char_boundary(VALUE_BYTES_MAX)];
    line.push('"');
    let needs_escape = |byte| matches!(byte, b'"' | b'\\' | ..b' ' | 0x7f..);
    let (plain, rest) = kept.split_at(kept.bytes().position(needs_escape).unwrap_or(kept.len()));
    line.push_str(plain);
    for unit in rest.encode_utf16() {
        match u8::try_from(unit).map(char::from) {
            Ok(letter @ ('"' | '\\')) => line.extend(['\\', letter]),
            Ok(letter @ ' '..='~') => line.push(letter),
            _ => write!(line, "\\u{unit:04x}").expect("writing to a String must not fail"),
        }
    }
    line.push_str(if kept.len() < text.len() { "...\"" } else { "\"" });
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use tidelog_base::lock;

    use super::*;

    impl AuditSink for Mutex<String> {
        fn append(&self, _: AuditStream, line: &str) {
            lock(self).push_str(line);
        }
    }

    struct StoppedClock;

    impl Clock for StoppedClock {
        fn wall_ms(&self) -> i64 {
            1_800_000_000_123
        }

        fn elapsed(&self) -> Duration {
            Duration::ZERO
        }
    }

    #[test]
    fn equal_failed_logins_make_one_line_of_printable_ascii() {
        let lines = Arc::new(Mutex::new(String::new()));
        let audit =
            AuditLog::new(Some(Arc::clone(&lines) as _), Arc::new(StoppedClock), Arc::default());
        for port in [1, 2] {
            let address = ([10, 0, 0, 7], port).into();
            audit.login_failed("L", address, "PLAIN", Some("\"\\\n\u{202e}😀"), "wrong password");
        }
        let expected = concat!(
            r#"{"time":"2027-01-15T08:00:00.123Z","event":"login_failed","address":"10.0.0.7","#,
            r#""listener":"L","mechanism":"PLAIN","user":"\"\\\u000a\u202e\ud83d\ude00","#,
            r#""reason":"wrong password"}"#,
            "\n"
        );
        assert_eq!(*lock(&lines), expected);
    }

    #[test]
    fn a_long_value_is_truncated() {
        let mut line = String::new();
        push_json_string(&mut line, &"x".repeat(VALUE_BYTES_MAX + 1));
        assert_eq!(line, format!("\"{}...\"", "x".repeat(VALUE_BYTES_MAX)));
    }
}
