//! Selects topics by regular expressions, for `topic list`, `topic delete` and `mirror`.

use regex::bytes::{Regex, RegexBuilder};
use tidelog_admin::{
    command_error::{Exit, Failure},
    text::shell_word,
};

/// Explains the usual reason why a pattern matches nothing.
pub(super) const PATTERN_TIP: &str =
    "a regular expression must match the whole name: 'test-.*' matches all that begin with test-";

/// Regular expressions that match whole topic names, as in Kafka's tools and in rpk.
pub(crate) struct TopicPatterns(Vec<Regex>);

impl TopicPatterns {
    pub fn parse(patterns: &[String]) -> Result<TopicPatterns, Failure> {
        // Topic names are ASCII.
        let build = |pattern: &str| RegexBuilder::new(pattern).unicode(false).build();
        let anchored = |pattern: &String| {
            // Without the first check, `a)|(b` would escape the anchors.
            build(pattern).and_then(|_| build(&format!("^(?:{pattern})$"))).map_err(|error| {
                let error = error.to_string();
                let why = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
                let what = format!("{} is not a regular expression: {why}", shell_word(pattern));
                Failure::new(Exit::Usage, what).tip(PATTERN_TIP)
            })
        };
        patterns.iter().map(anchored).collect::<Result<_, _>>().map(TopicPatterns)
    }

    pub fn matches(&self, topic: &str) -> bool {
        self.0.iter().any(|pattern| pattern.is_match(topic.as_bytes()))
    }
}

/// Rejects a name that must be meant as a pattern, because no topic can have it.
pub(super) fn reject_patterns(names: &[String]) -> Result<(), Failure> {
    let Some(name) = names.iter().find(|it| it.contains(['*', '?', '+', '|', '[', '^'])) else {
        return Ok(());
    };
    let tip = format!("for a pattern, add --regex; {PATTERN_TIP}");
    Err(Failure::new(Exit::NotFound, format!("there is no topic {name}")).tip(tip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_whole_names() {
        let topics = ["a", "ab", "b", "test-1", "my-test-1", "test-x"];
        for (patterns, expected) in [
            (&["a"][..], "a"),
            (&["a|b"], "a b"),
            (&["^a.*$"], "a ab"),
            (&[r"test-\d+", "b"], "b test-1"),
            (&["(?i)TEST-.*"], "test-1 test-x"),
            (&["test-*", ""], ""),
        ] {
            let patterns = Vec::from_iter(patterns.iter().map(ToString::to_string));
            let parsed = TopicPatterns::parse(&patterns).expect("valid patterns");
            let matched = Vec::from_iter(topics.into_iter().filter(|it| parsed.matches(it)));
            assert_eq!(matched.join(" "), expected, "{patterns:?}");
        }
    }

    #[test]
    fn an_invalid_pattern_is_named_with_the_cause() {
        for (pattern, cause) in
            [("a)|(b", "unopened group"), ("*", "repetition operator missing expression")]
        {
            let failure = TopicPatterns::parse(&[pattern.to_owned()]).err().expect("invalid");
            let expected = format!("tidelog: '{pattern}' is not a regular expression: {cause}\n");
            assert!(failure.to_string().starts_with(&expected), "{failure}");
        }
    }
}
