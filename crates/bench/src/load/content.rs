//! What records hold: values of text, and keys of which some may come more often than others.

use std::collections::BTreeSet;

use rand::{
    Rng, SeedableRng,
    distr::{Distribution, Uniform},
    rngs::StdRng,
};
use rand_distr::Zipf;
use tidelog_client::partition_of_key;

use crate::args::{KeyDistribution, LoadArgs};

/// Words that values are made of.
const WORDS: usize = 1000;
/// The nth most frequent of words and keys comes n times less often than the first, as in languages
/// and in most things that are counted.
const ZIPF_EXPONENT: f64 = 1.0;

/// Writes text such as logs and events hold: words of a vocabulary, the common ones more often.
pub(crate) struct Text {
    random: StdRng,
    words: Vec<String>,
    rank: Zipf<f64>,
}

impl Text {
    pub fn new(seed: u64) -> Text {
        let mut random = StdRng::seed_from_u64(seed);
        let word = |_| {
            let letters = random.random_range(2..=10);
            (0..letters).map(|_| char::from(random.random_range(b'a'..=b'z'))).collect()
        };
        let words = (0..WORDS).map(word).collect();
        let rank = Zipf::new(WORDS as f64, ZIPF_EXPONENT).expect("lawful parameters");
        Text { random, words, rank }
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

/// Draws keys.
pub(crate) struct Keys {
    random: StdRng,
    number: Number,
}

enum Number {
    Uniform(Uniform<u64>),
    Zipf(Zipf<f64>),
}

impl Keys {
    /// Bytes of each key.
    pub const BYTES: usize = 12;

    /// # Panics
    /// For an empty range.
    pub fn new(args: &LoadArgs, seed: u64) -> Keys {
        let range = args.key_range;
        let lawful = "a range is not empty";
        let number = match args.key_distribution {
            KeyDistribution::None | KeyDistribution::Uniform => {
                Number::Uniform(Uniform::new(0, range).expect(lawful))
            }
            KeyDistribution::Zipf => {
                Number::Zipf(Zipf::new(range as f64, ZIPF_EXPONENT).expect(lawful))
            }
        };
        Keys { random: StdRng::seed_from_u64(seed), number }
    }

    pub fn next(&mut self) -> Vec<u8> {
        let number = match &self.number {
            Number::Uniform(number) => number.sample(&mut self.random),
            Number::Zipf(rank) => rank.sample(&mut self.random) as u64 - 1,
        };
        Keys::key(number)
    }

    fn key(number: u64) -> Vec<u8> {
        format!("{number:0width$}", width = Keys::BYTES).into_bytes()
    }

    /// The partitions that keys of a range go to.
    pub fn partitions(range: u64, partitions: usize) -> BTreeSet<usize> {
        let mut reached = BTreeSet::new();
        let mut numbers = 0..range;
        while reached.len() < partitions
            && let Some(number) = numbers.next()
        {
            reached.insert(partition_of_key(&Keys::key(number), partitions));
        }
        reached
    }
}

#[cfg(test)]
mod tests {
    use tidelog_protocol::compression::compress;
    use tidelog_types::Compression;

    use super::*;

    #[test]
    fn text_compresses_as_logs_do() {
        let mut text = Text::new(1);
        let values: Vec<u8> = (0..100).flat_map(|_| text.value(100)).collect();
        for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
            let ratio = values.len() as f64 / compress(codec, &values).len() as f64;
            assert!((1.3..4.0).contains(&ratio), "{codec:?}: {ratio}");
        }
    }
}
