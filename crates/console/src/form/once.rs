//! Remembers submitted forms, so that a form that is sent again doesn't take effect again.

use std::{
    hash::{BuildHasher as _, RandomState},
    num::NonZeroUsize,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use lru::LruCache;
use tidelog_base::lock;

use crate::{page::PageError, visit::Visit};

/// How many submissions a node remembers.
const REMEMBERED_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("it is positive");
/// Until this long after a result, the same request counts as the second half of a double click.
const DOUBLE_CLICK_MAX: Duration = Duration::from_secs(5);

/// The last change that one rendering of a form has attempted. A request holds the lock while it
/// runs, so that a second click waits for the first.
pub(super) type Submission = Arc<tokio::sync::Mutex<Option<Attempt>>>;

/// A change that was attempted.
pub(super) struct Attempt {
    /// The digest of all fields.
    pub fields: u64,
    /// The URL that shows the change, or the error after which it may still take effect.
    pub result: Result<String, PageError>,
    pub ended: Instant,
}

/// How a request relates to the last attempt of its form.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Repetition {
    /// Its fields differ.
    Edited,
    /// It gets the attempt's result.
    DoubleClick,
    /// The user has gone back or reloaded, and may or may not want the change again.
    Resent,
}

impl Attempt {
    pub fn compare(&self, fields: u64, arrived: Instant) -> Repetition {
        if fields != self.fields {
            Repetition::Edited
        } else if arrived <= self.ended + DOUBLE_CLICK_MAX {
            Repetition::DoubleClick
        } else {
            Repetition::Resent
        }
    }
}

/// The latest submissions of all users.
pub(crate) struct Submissions {
    by_token: Mutex<LruCache<u64, Submission>>,
    hasher: RandomState,
}

impl Submissions {
    pub fn new() -> Submissions {
        let by_token = Mutex::new(LruCache::new(REMEMBERED_MAX));
        Submissions { by_token, hasher: RandomState::new() }
    }

    /// Finds this user's earlier requests with the same token. One without a token repeats none.
    pub(super) fn find(&self, visit: &Visit, token: &str) -> Submission {
        if token.is_empty() {
            return Submission::default();
        }
        let key = self.hasher.hash_one((&visit.user.name, &visit.path, token));
        Arc::clone(lock(&self.by_token).get_or_insert(key, Submission::default))
    }
}

/// Returns a random token for one rendering of a form.
pub(super) fn new_token() -> String {
    format!("{:x}", RandomState::new().hash_one(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_fields_at_about_the_same_time_are_a_double_click() {
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        let attempt = Attempt { fields: 7, result: Ok(String::new()), ended: at(10) };
        for (fields, arrived, expected) in [
            (7, at(0), Repetition::DoubleClick),
            (7, at(15), Repetition::DoubleClick),
            (7, at(16), Repetition::Resent),
            (8, at(10), Repetition::Edited),
        ] {
            assert_eq!(attempt.compare(fields, arrived), expected);
        }
    }
}
