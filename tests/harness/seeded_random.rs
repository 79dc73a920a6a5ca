//! Reproducible randomness: `TIDELOG_SEED=<number>` replays the seed that a test printed.

/// A small random number generator (splitmix64), not cryptographically secure.
pub struct Random(u64);

impl Random {
    /// Seeds from the run's seed, which it prints, and from a name, so that tests differ.
    pub fn new(test: &str) -> Random {
        let mix = |seed: u64, byte| Random(seed ^ u64::from(byte)).bits();
        Random(test.bytes().fold(tidelog_testkit::seed(), mix))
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
