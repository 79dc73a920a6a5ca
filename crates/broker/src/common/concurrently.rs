//! Runs asynchronous work on many items, a bounded number at a time.

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::task::yield_now;

/// Work that never waits must still leave the thread to clients, after this many items.
const ITEMS_PER_TURN: usize = 64;

/// Returns the results in the order of their completion. An item is taken only when its turn comes.
pub(crate) async fn concurrently<T, F: Future>(
    items: impl IntoIterator<Item = T>,
    limit: usize,
    work: impl Fn(T) -> F,
) -> Vec<F::Output> {
    let (mut items, mut running) = (items.into_iter(), FuturesUnordered::new());
    let mut results = Vec::new();
    loop {
        running.extend(items.by_ref().take(limit - running.len()).map(&work));
        let Some(result) = running.next().await else { return results };
        results.push(result);
        if results.len().is_multiple_of(ITEMS_PER_TURN) {
            yield_now().await;
        }
    }
}
