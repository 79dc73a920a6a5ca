//! Finds the topics that match a consumer's pattern, among those that it may describe.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use regex::bytes::{Regex, RegexBuilder};
use tidelog_coordinator::{
    modern_request::GroupError,
    record::{STRING_BYTES_MAX, modern::ResolvedPattern},
};
use tidelog_types::{ErrorCode, acl::Resource};

use super::{broker::Broker, request_context::RequestContext};
use crate::common::spawn_blocking::spawn_blocking;

/// The limit on the size of a compiled pattern.
const COMPILED_BYTES_MAX: usize = 1 << 20;
/// The limit on the time to match all topics, during which other patterns wait.
const MATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Resolves a pattern on a blocking thread. One pattern runs at a time, so that the other thread
/// stays free for followers.
pub(crate) async fn resolve(
    broker: &Arc<Broker>,
    context: &RequestContext,
    pattern: &str,
) -> Result<ResolvedPattern, GroupError> {
    let turn = Arc::clone(&broker.pattern_turn).acquire_owned().await;
    let (broker, context, pattern) = (Arc::clone(broker), context.clone(), pattern.to_owned());
    let resolving = spawn_blocking(move || {
        let _turn = turn;
        let (regex, image) = (compile(&pattern)?, broker.image.load_full());
        let started = Instant::now();
        let in_time = image.topics().iter().take_while(|_| started.elapsed() < MATCH_TIMEOUT);
        let matching = in_time.filter(|it| regex.is_match(it.name().as_bytes()));
        let visible = matching.filter(|it| broker.may_list(&context, Resource::topic(it.name())));
        let topics = visible.map(|topic| topic.shared_name()).collect();
        if started.elapsed() >= MATCH_TIMEOUT {
            let message = format!(
                "The pattern is too slow to match against all topic names. Simplify it: {pattern}"
            );
            return Err(GroupError::new(ErrorCode::InvalidRegularExpression, message));
        }
        Ok(ResolvedPattern { topics, metadata_version: image.index() })
    });
    resolving.await.unwrap_or(Err(ErrorCode::NotCoordinator.into()))
}

/// Compiles a pattern in RE2's syntax that must match a whole name.
fn compile(pattern: &str) -> Result<Regex, GroupError> {
    let invalid = |reason: &str| {
        let message = format!("The pattern is not valid in RE2's syntax ({reason}): {pattern}");
        GroupError::new(ErrorCode::InvalidRegularExpression, message)
    };
    if pattern.len() > STRING_BYTES_MAX {
        return Err(invalid("it has more than 32,767 bytes"));
    }
    let build = |text: &str| {
        let built = RegexBuilder::new(text).unicode(false).size_limit(COMPILED_BYTES_MAX).build();
        // The earlier lines of a syntax error repeat the pattern.
        built.map_err(|error| invalid(error.to_string().lines().last().unwrap_or_default()))
    };
    // Without this first check, `a)|(b` would be valid between the anchors.
    let bare = build(&translate(pattern))?;
    build(&format!("^(?:{})$", bare.as_str()))
}

/// Rewrites the syntax that the regex crate lacks: `\Q..\E`, and the literal hyphen in `[\w-.]`.
fn translate(mut pattern: &str) -> String {
    let mut expanded = String::new();
    while let Some((before, escaped)) = pattern.split_once('\\') {
        expanded.push_str(before);
        if let Some(quoted) = escaped.strip_prefix('Q') {
            let (literal, rest) = quoted.split_once("\\E").unwrap_or((quoted, ""));
            expanded.push_str(&regex::escape(literal));
            pattern = rest;
        } else {
            let (first, rest) = escaped.split_at(escaped.ceil_char_boundary(1));
            expanded.extend(["\\", first]);
            if "dDsSwW".contains(first) && rest.starts_with('-') {
                expanded.push('\\');
            }
            pattern = rest;
        }
    }
    expanded + pattern
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_must_match_the_whole_name() {
        for (pattern, name, matches) in [
            ("^topic", "topic-1", false),
            ("(^topic.*)", "topic-1", true),
            (r"a[\w-.]+", "a-b.c", true),
            ("a|b", "ab", false),
            (r"(?i)T\w+-\d", "topic-1", true),
            (r"\Qa.b\E.*", "a.b-1", true),
            (r"\Qa.b", "axb", false),
            (r"a\\Q|b", "b", true),
        ] {
            assert_eq!(compile(pattern).unwrap().is_match(name.as_bytes()), matches, "{pattern}");
        }
    }

    #[test]
    fn a_malformed_or_huge_pattern_is_rejected() {
        for pattern in ["[", "a)|(b", "(?=a)", "a\\", "(a{1000}){1000}", &"a".repeat(40_000)] {
            assert_eq!(compile(pattern).unwrap_err().code, ErrorCode::InvalidRegularExpression);
        }
    }
}
