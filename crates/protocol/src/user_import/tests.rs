//! Tests transactions, damage and mistaken input. `tests/smoke` imports files that Kafka wrote.

use super::*;
use crate::batch::builder::BatchBuilder;

/// Builds a segment with a batch for each word: `+USER`, `-USER`, or a transaction's record.
fn segment(words: &str) -> Vec<u8> {
    let batches = (0_i64..).zip(words.split(' ')).flat_map(|(offset, word)| {
        let value = match word.as_bytes() {
            [b'+', user] => vec![1, 11, 0, 2, *user, 1, 2, 7, 2, 8, 2, 9, 0, 0, 16, 0, 0],
            [b'-', user] => vec![1, 22, 0, 2, *user, 1, 0],
            b"begin" => vec![1, 23, 0, 0],
            b"end" => vec![1, 24, 0, 0],
            b"abort" => vec![1, 25, 0, 0],
            b"newer" => vec![1, 22, 1, 2, b'a', 1, 0],
            b"other" => vec![1, 99, 7],
            text => text.to_vec(),
        };
        let batch = BatchBuilder::new(0).record(0, None, Some(&value)).build();
        [&offset.to_be_bytes()[..], &batch[8..]].concat()
    });
    batches.collect()
}

/// Returns the concatenated names of the users, or `None` for an error.
fn replay(segment: &[u8]) -> Option<String> {
    let mut log = MetadataLog::default();
    log.replay_segment(0, segment).ok()?;
    Some(log.finish().unwrap().into_keys().collect())
}

#[test]
fn only_ended_transactions_count_and_unknown_records_of_users_fail() {
    for (words, expected) in [
        ("+a other +b -a -c", Some("b")),
        ("+a begin -a +b end +c", Some("bc")),
        ("+a begin -a +b abort +c", Some("ac")),
        ("+a begin -a +b", Some("a")),
        ("+a abort", None),
        ("begin begin", None),
        ("+a newer", None),
        ("+a text", None),
    ] {
        assert_eq!(replay(&segment(words)).as_deref(), expected, "{words}");
    }
}

#[test]
fn no_flipped_bit_revives_a_deleted_user() {
    let intact = segment("+a +b -a");
    for bit in 0..intact.len() * 8 {
        let mut damaged = intact.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(replay(&damaged).is_none_or(|users| users == "b"), "bit {bit}");
    }
}

#[test]
fn only_the_last_segment_may_have_a_torn_tail() {
    let whole = segment("+a +b");
    for end in whole.len() / 2..whole.len() {
        assert_eq!(replay(&whole[..end]).as_deref(), Some("a"));
        let mut log = MetadataLog::default();
        log.replay_segment(0, &whole[..end]).unwrap();
        assert!(matches!(log.replay_segment(2, std::io::empty()), Err(LogError::Missing(1))));
    }
}

#[test]
fn a_credential_from_zookeeper_is_read_whole_or_fails() {
    let line = "Configs for user-principal 'a' are \
        SCRAM-SHA-256=salt=AQ==,stored_key=Ag==,server_key=Aw==,iterations=4096\r\n";
    assert_eq!(Vec::from_iter(parse_zookeeper_users(line).unwrap().into_keys()), ["a"]);
    let of_broker = "SCRAM credential configs for user-principal 'a' are \
        SCRAM-SHA-256=iterations=4096\n";
    for (text, expected) in [
        (line.trim_end(), "line 1 has no line break"),
        (&line[1..], "line 1 doesn't begin"),
        (&line.repeat(2), "line 2 repeats"),
        (&line.replace("256", "1"), "line 1 has a malformed"),
        (&line.replace("Ag==", "A"), "line 1 has a malformed"),
        (of_broker, "line 1 has no keys"),
    ] {
        let error = parse_zookeeper_users(text).unwrap_err();
        assert!(error.starts_with(expected), "{text}: {error}");
    }
}
