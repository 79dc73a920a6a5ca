//! Tests that start so many clients that they run one at a time.

mod group_positions;
