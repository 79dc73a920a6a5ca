//! Tests that start so many clients that each takes the whole machine.

mod group_positions;
