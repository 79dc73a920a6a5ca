//! Generates record contents: text values, and keys with a uniform or Zipf distribution.

use std::collections::BTreeSet;

use rand::{
    Rng, SeedableRng,
    distr::{Distribution, Uniform},
    rngs::{SmallRng, StdRng},
};
use rand_distr::Zipf;
use tidelog_client::partition_of_key;

use crate::args::{KeyDistribution, LoadArgs};

/// The size of the vocabulary from which values are generated.
const WORDS: usize = 1000;
/// With exponent 1, the nth most frequent word or key occurs n times less often than the first, as
/// in natural language and most real data.
const ZIPF_EXPONENT: f64 = 1.0;

/// Generates log-like text from a vocabulary with Zipf-distributed word frequencies.
pub(crate) struct TextGenerator {
    /// `StdRng` would delay the start of an unoptimised build by seconds.
    random: SmallRng,
    words: Vec<String>,
    rank: Zipf<f64>,
}

impl TextGenerator {
    pub fn new(seed: u64) -> TextGenerator {
        let mut random = StdRng::seed_from_u64(seed);
        let word = |_| {
            let letters = random.random_range(2..=10);
            (0..letters).map(|_| char::from(random.random_range(b'a'..=b'z'))).collect()
        };
        let words = (0..WORDS).map(word).collect();
        let rank = Zipf::new(WORDS as f64, ZIPF_EXPONENT)
            .expect("the Zipf distribution's parameters must be valid");
        TextGenerator { random: SmallRng::seed_from_u64(seed), words, rank }
    }

    pub fn value(&mut self, bytes: usize) -> Vec<u8> {
        let mut value = Vec::with_capacity(bytes + 16);
        while value.len() < bytes {
            let rank = self.rank.sample(&mut self.random) as usize;
            value.extend_from_slice(self.words[rank - 1].as_bytes());
            value.push(b' ');
        }
        value.truncate(bytes);
        value
    }
}

/// Generates record keys with the configured distribution.
pub(crate) struct KeyGenerator {
    random: StdRng,
    number: KeySampler,
}

enum KeySampler {
    Uniform(Uniform<u64>),
    Zipf(Zipf<f64>),
}

impl KeyGenerator {
    /// Bytes of each key.
    pub const BYTES: usize = 12;

    /// # Panics
    /// If the key range is empty.
    pub fn new(args: &LoadArgs, seed: u64) -> KeyGenerator {
        let range = args.key_range;
        let non_empty = "the key range must not be empty";
        let number = match args.key_distribution {
            KeyDistribution::None | KeyDistribution::Uniform => {
                KeySampler::Uniform(Uniform::new(0, range).expect(non_empty))
            }
            KeyDistribution::Zipf => {
                KeySampler::Zipf(Zipf::new(range as f64, ZIPF_EXPONENT).expect(non_empty))
            }
        };
        KeyGenerator { random: StdRng::seed_from_u64(seed), number }
    }

    pub fn next(&mut self) -> Vec<u8> {
        let number = match &self.number {
            KeySampler::Uniform(number) => number.sample(&mut self.random),
            KeySampler::Zipf(rank) => rank.sample(&mut self.random) as u64 - 1,
        };
        KeyGenerator::key(number)
    }

    fn key(number: u64) -> Vec<u8> {
        format!("{number:0width$}", width = KeyGenerator::BYTES).into_bytes()
    }

    /// Returns the partitions that the keys `0..range` map to.
    pub fn partitions(range: u64, partitions: usize) -> BTreeSet<usize> {
        let mut reached = BTreeSet::new();
        let mut numbers = 0..range;
        while reached.len() < partitions
            && let Some(number) = numbers.next()
        {
            reached.insert(partition_of_key(&KeyGenerator::key(number), partitions));
        }
        reached
    }
}

#[cfg(test)]
mod tests {
    use tidelog_protocol::batch::compression::compress;
    use tidelog_types::Compression;

    use super::*;

    #[test]
    fn text_compresses_as_logs_do() {
        let mut text = TextGenerator::new(1);
        let values: Vec<u8> = (0..100).flat_map(|_| text.value(100)).collect();
        for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
            let ratio = values.len() as f64 / compress(codec, &values).len() as f64;
            assert!((1.3..4.0).contains(&ratio), "{codec:?}: {ratio}");
        }
    }
}
