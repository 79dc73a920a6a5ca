//! Remembers submitted forms, so that a repeated request gets the result of the first.

use std::{
    hash::{BuildHasher as _, RandomState},
    num::NonZeroUsize,
    sync::{Arc, Mutex},
};

use lru::LruCache;
use tidelog_base::lock;

use crate::{page::PageError, visit::Visit};

/// How many submissions a node remembers.
const REMEMBERED_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("it is positive");

/// The URL or the error that has resulted from applying a form. A request holds the lock while it
/// runs, so that a second click waits for the first.
pub(super) type Submission = Arc<tokio::sync::Mutex<Option<Result<String, PageError>>>>;

/// The latest submissions of all users.
pub(crate) struct Submissions {
    by_request: Mutex<LruCache<u64, Submission>>,
    hasher: RandomState,
}

impl Submissions {
    pub fn new() -> Submissions {
        let by_request = Mutex::new(LruCache::new(REMEMBERED_MAX));
        Submissions { by_request, hasher: RandomState::new() }
    }

    /// Finds the earlier request of this user with the same token and the same fields. A request
    /// without a token repeats none.
    pub(super) fn find(&self, visit: &Visit, token: &str) -> Submission {
        if token.is_empty() {
            return Submission::default();
        }
        let key = self.hasher.hash_one((&visit.user.name, &visit.path, &visit.form));
        Arc::clone(lock(&self.by_request).get_or_insert(key, Submission::default))
    }
}

/// Returns a random token for one rendering of a form.
pub(super) fn new_token() -> String {
    format!("{:x}", RandomState::new().hash_one(()))
}
