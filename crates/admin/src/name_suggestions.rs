//! "Did you mean" suggestions for a topic, group or setting that doesn't exist.

use strsim::normalized_damerau_levenshtein;

use crate::command_error::{Exit, Failure};

/// The maximum number of names suggested.
const NAMES_MAX: usize = 3;
/// The minimum similarity at which a name counts as a likely typo; 1 means identical.
const SIMILARITY_MIN: f64 = 0.6;
/// The longest name that is compared. A comparison takes memory for each pair of characters.
const NAME_BYTES_MAX: usize = 255;

/// Builds the error for an unknown name, with similar names as a tip.
pub fn unknown<'a>(kind: &str, name: &str, names: impl IntoIterator<Item = &'a str>) -> Failure {
    let failure = Failure::new(Exit::NotFound, format!("there is no {kind} {name}"));
    let near = nearest(name, names);
    if near.is_empty() {
        failure
    } else {
        failure.tip(format!("did you mean {}?", near.join(", ")))
    }
}

/// Returns the most similar names, best match first.
fn nearest<'a>(name: &str, names: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
    let lower = name.to_lowercase();
    let similarity = |other: &'a str| {
        let other_lower = other.to_lowercase();
        // A substring also matches: the user may have left out a prefix or a version.
        let is_substring = other_lower.contains(&lower) || lower.contains(&other_lower);
        let is_substring = is_substring && lower.len().min(other_lower.len()) > 2;
        let similarity = normalized_damerau_levenshtein(&lower, &other_lower);
        (if is_substring { similarity.max(SIMILARITY_MIN) } else { similarity }, other)
    };
    let mut near: Vec<(f64, &str)> = names
        .into_iter()
        .filter(|other| name.len().max(other.len()) <= NAME_BYTES_MAX)
        .map(similarity)
        .filter(|(similarity, _)| *similarity >= SIMILARITY_MIN)
        .collect();
    near.sort_by(|(a, left), (b, right)| b.total_cmp(a).then(left.cmp(right)));
    near.into_iter().take(NAMES_MAX).map(|(_, name)| name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_names_are_suggested_best_first() {
        let names = ["orders", "orders-v2", "order-items", "payments", "a"];
        for (name, expected) in [
            ("ordres", &["orders"][..]),
            ("Orders", &["orders", "orders-v2"]),
            ("order", &["orders", "order-items", "orders-v2"]),
            ("invoices", &[]),
            ("b", &[]),
            ("pay", &["payments"]),
            ("data", &[]),
        ] {
            assert_eq!(nearest(name, names), expected, "{name}");
        }
    }
}
