//! Reproducible randomness: `TIDELOG_SEED=<number>` replays the seed that a test printed.

use std::{
    env,
    time::{SystemTime, UNIX_EPOCH},
};

/// A small random number generator (splitmix64), not cryptographically secure.
pub struct Random(u64);

impl Random {
    /// Seeds from `TIDELOG_SEED`, or else from the clock, and prints the seed for a replay.
    pub fn new(test: &str) -> Random {
        let seed = seed_from_env().unwrap_or_else(from_clock);
        eprintln!("{test}: TIDELOG_SEED={seed}");
        Random(seed)
    }

    /// Creates a generator with a fixed seed.
    pub fn from_seed(seed: u64) -> Random {
        Random(seed)
    }

    /// Returns the next 64 random bits.
    pub fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }

    /// Returns a random number in `0..end`.
    pub fn below(&mut self, end: u64) -> u64 {
        assert!(end > 0, "nothing lies below 0");
        self.bits() % end
    }

    /// Returns a random index in `0..len`.
    pub fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).expect("an index fits a usize")
    }
}

/// Returns the seed in `TIDELOG_SEED`, if it is set.
pub fn seed_from_env() -> Option<u64> {
    env::var("TIDELOG_SEED").ok().map(|text| text.parse().expect("TIDELOG_SEED is a number"))
}

fn from_clock() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock after 1970");
    u64::from(now.subsec_nanos()) ^ now.as_secs()
}
