//! The names of subjects and contexts, and the topics whose ACLs apply to them.
//!
//! A subject outside the default context is qualified, as in `:.team:orders-value`. Without a name,
//! that stands for the context itself, and the empty string for the default context.

use crate::error::{ApiError, Code};

pub(crate) const DEFAULT_CONTEXT: &str = ".";
/// Has only settings, which apply to all contexts.
pub(crate) const GLOBAL_CONTEXT: &str = ":.__GLOBAL:";
const NAME_BYTES_MAX: usize = 1024;

/// Returns a subject's context, such as `.team`, and its name there.
pub(crate) fn split(subject: &str) -> (&str, &str) {
    match subject.strip_prefix(':').filter(|rest| rest.starts_with('.')) {
        Some(rest) => rest.split_once(':').unwrap_or((rest, "")),
        None => (DEFAULT_CONTEXT, subject),
    }
}

pub(crate) fn context_of(subject: &str) -> &str {
    let (context, _) = split(subject);
    context
}

/// Returns whether a scope stands for a whole context, not for one subject.
pub(crate) fn is_context(scope: &str) -> bool {
    let (_, name) = split(scope);
    name.is_empty()
}

/// Returns the one spelling of a subject. It is in `context` unless it names its own.
pub(crate) fn qualify<'a>(mut context: &'a str, mut subject: &'a str) -> String {
    // The prefix of the default context is dropped, and another prefix may follow it.
    while subject.starts_with(":.") {
        (context, subject) = split(subject);
        if context != DEFAULT_CONTEXT {
            break;
        }
    }
    if context == DEFAULT_CONTEXT { subject.to_owned() } else { format!(":{context}:{subject}") }
}

/// Returns the topic whose ACLs apply to a subject.
pub(crate) fn topic_of(subject: &str) -> String {
    let (context, name) = split(subject);
    let topic = name.strip_suffix("-key").or(name.strip_suffix("-value")).unwrap_or(name);
    if context == DEFAULT_CONTEXT { topic.to_owned() } else { format!("{}.{topic}", &context[1..]) }
}

/// Returns whether a subject is `scope`, or is in the context that `scope` stands for.
pub(crate) fn is_within(subject: &str, scope: &str) -> bool {
    subject == scope
        || scope == GLOBAL_CONTEXT
        || (is_context(scope) && context_of(subject) == context_of(scope))
}

/// Checks a subject, or a context, before the first record names it.
pub(crate) fn check_name(subject: &str) -> Result<(), ApiError> {
    let (_, name) = split(subject);
    let why = if subject.len() > NAME_BYTES_MAX {
        format!("a subject has at most {NAME_BYTES_MAX} bytes")
    } else if subject.contains(char::is_control) {
        format!("the subject {subject:?} has a control character")
    } else if matches!(name, "__GLOBAL" | "__EMPTY") || subject.starts_with(":*:") {
        format!("the subject {subject} is reserved; choose another name")
    } else {
        return Ok(());
    };
    Err(Code::InvalidSubject.because(why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_has_one_spelling_and_one_topic() {
        for (context, given, subject, topic) in [
            (".", "a-value", "a-value", "a"),
            (".", "a-key-key", "a-key-key", "a-key"),
            (".", "a:b", "a:b", "a:b"),
            (".x", "a-key", ":.x:a-key", "x.a"),
            (".x", ":.:a", "a", "a"),
            (".x", ":.y:a", ":.y:a", "y.a"),
            (".", ":.::.y:a", ":.y:a", "y.a"),
            (".", ":.y", ":.y:", "y."),
        ] {
            let qualified = qualify(context, given);
            assert_eq!((&*qualified, &*topic_of(&qualified)), (subject, topic));
        }
    }
}
