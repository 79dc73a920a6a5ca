//! Reads another cluster's end offsets from the output of `tidelog topic describe -o json`.

use std::{collections::BTreeMap, fs::File, io, path::Path};

use anyhow::{Context as _, bail};
use serde::Deserialize;
use tidelog_security::text_file::as_utf8;
use tidelog_types::Offset;

/// The end offsets of each topic's partitions.
#[derive(Debug, PartialEq, Eq)]
pub struct EndOffsets(BTreeMap<String, BTreeMap<i32, Offset>>);

#[derive(Deserialize)]
struct DescribedTopic {
    topic: String,
    partitions: Vec<DescribedPartition>,
}

#[derive(Deserialize)]
struct DescribedPartition {
    partition: i32,
    end: Option<i64>,
}

impl EndOffsets {
    /// # Errors
    /// If the file can't be read, has another format, or lacks a partition's end.
    pub fn read(path: &Path) -> anyhow::Result<EndOffsets> {
        let json = File::open(path).and_then(|file| io::read_to_string(as_utf8(file)));
        let parsed = json.map_err(Into::into).and_then(|json| EndOffsets::parse(json.as_bytes()));
        parsed.with_context(|| format!("cannot read the end offsets in {}", path.display()))
    }

    fn parse(json: &[u8]) -> anyhow::Result<EndOffsets> {
        let described: Vec<DescribedTopic> = serde_json::from_slice(json)
            .context("expected the output of `tidelog topic describe TOPIC... -o json`")?;
        let mut topics = BTreeMap::new();
        for DescribedTopic { topic, partitions } in described {
            let mut ends = BTreeMap::new();
            for DescribedPartition { partition, end } in partitions {
                let Some(end @ 0..) = end else {
                    bail!(
                        "{topic}-{partition} has no end offset; describe the topics again once it \
                         has a leader"
                    );
                };
                ends.insert(partition, Offset(end));
            }
            topics.insert(topic, ends);
        }
        Ok(EndOffsets(topics))
    }

    pub fn has_topic(&self, topic: &str) -> bool {
        self.0.contains_key(topic)
    }

    pub fn partition_count(&self, topic: &str) -> usize {
        self.0.get(topic).map_or(0, BTreeMap::len)
    }

    /// A partition that the other cluster lacks counts as empty.
    pub fn end(&self, topic: &str, partition: i32) -> Offset {
        self.0.get(topic).and_then(|ends| ends.get(&partition)).copied().unwrap_or(Offset::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_partition_is_empty_but_a_missing_end_is_an_error() {
        let parse = |partitions: &str| {
            let json = format!(r#"[{{"topic":"a","bytes":1,"partitions":[{partitions}]}}]"#);
            EndOffsets::parse(json.as_bytes()).map_err(|error| error.to_string())
        };
        let ends = parse(r#"{"partition":0,"start":2,"end":7}"#).unwrap();
        assert_eq!([ends.end("a", 0), ends.end("a", 1)], [Offset(7), Offset::ZERO]);
        for (partitions, expected) in [
            (r#"{"partition":3,"end":null}"#, "a-3 has no end offset"),
            (r#"{"partition":3,"end":-1}"#, "a-3 has no end offset"),
            ("7", "expected the output of"),
        ] {
            assert!(parse(partitions).unwrap_err().starts_with(expected), "{partitions}");
        }
    }
}
