//! Remembers the sizes of a fetch session's latest responses, which limit the records in flight.

use std::collections::VecDeque;

use tidelog_peers::PIPELINE_DEPTH_MAX;

/// The bytes of records in each of a session's latest responses, newest first.
#[derive(Debug, Default)]
pub(crate) struct SentResponses(VecDeque<usize>);

impl SentResponses {
    pub fn on_sent(&mut self, bytes: usize) {
        self.0.truncate(PIPELINE_DEPTH_MAX - 1);
        self.0.push_front(bytes);
    }

    /// Returns the bytes of records in the last `count` responses.
    pub fn bytes_of_last(&self, count: usize) -> usize {
        self.0.iter().take(count).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_responses_that_a_follower_can_have_in_flight_are_counted() {
        let mut sent = SentResponses::default();
        assert_eq!(sent.bytes_of_last(3), 0);
        for bytes in [1000].into_iter().chain([1; PIPELINE_DEPTH_MAX - 2]).chain([20, 300]) {
            sent.on_sent(bytes);
        }
        let counted = [0, 1, 2, PIPELINE_DEPTH_MAX, 1000].map(|count| sent.bytes_of_last(count));
        assert_eq!(counted, [0, 300, 320, 350, 350]);
    }
}
