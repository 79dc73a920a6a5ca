//! The search that the console and `consume --filter` share.

use std::collections::BTreeSet;

use memchr::memmem::Finder;

use crate::{
    Content, DecodedRecord, Field, Format, RecordPart,
    condition::{self, Condition},
    json,
};

/// Text that a record must contain, or a condition on one of its fields.
#[derive(Debug, Clone)]
pub struct Filter {
    /// The spellings of the text in plain text, in canonical JSON, and in bytes that are hex.
    in_text: Spellings,
    in_json: Spellings,
    in_hex: Spellings,
    /// For each spelling, its pieces between JSON's punctuation. Whatever bytes turn out to be,
    /// they match only if they have all pieces of a spelling, or an optional escape.
    pieces: Vec<Spellings>,
    condition: Option<Condition>,
    text: String,
}

#[derive(Debug, Clone)]
struct Spellings(Vec<Finder<'static>>);

impl Filter {
    /// Prepares a search. Any text is valid, and the empty one matches every record.
    #[must_use]
    pub fn new(text: &str) -> Filter {
        let plain = [text.to_owned(), unescape(text)];
        // The text may begin outside a string or inside one, or be a string's unescaped content.
        let in_json = plain.iter().flat_map(|text| {
            let inside = json::canonical_part(&format!("\"{text}"))[1..].to_owned();
            [text.clone(), json::canonical_part(text), inside, json::escape(text)]
        });
        let in_json = Spellings::new(in_json.map(String::into_bytes));
        let in_hex = Spellings::new([text.as_bytes().to_vec()].into_iter().chain(parse_hex(text)));
        let in_text = Spellings::new(plain.into_iter().map(String::into_bytes));
        let all = [&in_json, &in_hex, &in_text].into_iter().flat_map(|spellings| &spellings.0);
        let pieces = BTreeSet::from_iter(all.map(Finder::needle)).into_iter().map(|spelling| {
            Spellings::new(spelling.split(|byte| json::is_punctuation(*byte)).map(<[u8]>::to_vec))
        });
        let pieces = pieces.collect();
        let condition = Condition::parse(text);
        Filter { in_text, in_json, in_hex, pieces, condition, text: text.to_owned() }
    }

    /// Returns whether every record matches.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    /// Returns the text that a page should highlight.
    #[must_use]
    pub fn highlighted(&self) -> &str {
        self.condition.as_ref().map_or(&self.text, |condition| &condition.wanted)
    }

    /// Returns a message if the search begins like a condition, but isn't understood as one.
    #[must_use]
    pub fn mistake(&self) -> Option<String> {
        let advice = condition::mistake(&self.text)?;
        Some(format!("the condition {} is not understood: {advice}", self.text))
    }

    /// Returns a message for an empty result, if the text may have been meant as a condition.
    #[must_use]
    pub fn suggestion(&self) -> Option<String> {
        if self.condition.is_some() {
            return None;
        }
        let meant = condition::with_part(&self.text)?;
        Some(format!("{} was searched as text; to compare a field, write {meant}", self.text))
    }

    /// Returns whether the search needs this part of a record to be decoded.
    #[must_use]
    pub fn reads(&self, part: RecordPart) -> bool {
        self.condition.as_ref().is_none_or(|condition| condition.reads(part))
    }

    /// Returns whether the record meets the condition or contains the text. A line of a log may
    /// contain `key=a` too.
    #[must_use]
    pub fn matches(&self, record: &DecodedRecord<'_>) -> bool {
        self.is_empty()
            || self.condition.as_ref().is_some_and(|condition| condition.holds(record))
            || record.key.iter().chain(&record.value).any(|field| self.is_in(field))
            || self.is_in_headers(record)
    }

    fn is_in_headers(&self, record: &DecodedRecord<'_>) -> bool {
        let is_in = |bytes: &[u8]| self.is_in(&Field::new(bytes, Format::Auto));
        let mut headers = record.raw.headers.iter();
        headers.any(|(name, value)| is_in(&name) || value.is_some_and(|value| is_in(&value)))
    }

    fn is_in(&self, field: &Field<'_>) -> bool {
        // Checking JSON takes ten times as long as this.
        if field.is_undetected()
            && !self.pieces.iter().any(|pieces| pieces.all_occur_in(field.bytes))
            && !json::has_optional_escape(field.bytes)
        {
            return false;
        }
        match field.content() {
            Content::Text(text) => self.in_text.occur_in(text.as_bytes()),
            Content::Json(json) => self.in_json.occur_in(json.as_bytes()),
            Content::Integer(number) => self.in_text.occur_in(number.to_string().as_bytes()),
            Content::Hex => self.in_hex.occur_in(field.bytes),
        }
    }
}

impl Spellings {
    fn new(all: impl Iterator<Item = Vec<u8>>) -> Spellings {
        let distinct = BTreeSet::from_iter(all.filter(|bytes| !bytes.is_empty()));
        Spellings(distinct.iter().map(|bytes| Finder::new(bytes).into_owned()).collect())
    }

    fn occur_in(&self, bytes: &[u8]) -> bool {
        self.0.iter().any(|finder| finder.find(bytes).is_some())
    }

    fn all_occur_in(&self, bytes: &[u8]) -> bool {
        self.0.iter().all(|finder| finder.find(bytes).is_some())
    }
}

/// Reverts the escapes with which pages show control characters, such as `\r` and `\u{1b}`.
fn unescape(text: &str) -> String {
    let mut parts = text.split('\\');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        // Any other backslash stands for itself.
        let (letter, rest) = split_escape(part).unwrap_or(('\\', part));
        plain.push(letter);
        plain += rest;
    }
    plain
}

/// Returns the character that the text after a backslash stands for, and the rest.
fn split_escape(text: &str) -> Option<(char, &str)> {
    if let Some(rest) = text.strip_prefix('r') {
        return Some(('\r', rest));
    }
    let (digits, rest) = text.strip_prefix("u{")?.split_once('}')?;
    let code = u32::from_str_radix(digits, 16).ok()?;
    Some((char::from_u32(code)?, rest))
}

/// Parses pairs of hex digits, with any whitespace between the digits.
pub(crate) fn parse_hex(text: &str) -> Option<Vec<u8>> {
    let mut digits = text.chars().filter(|letter| !letter.is_whitespace());
    let mut bytes = Vec::new();
    while let Some(high) = digits.next() {
        let low = digits.next()?;
        bytes.push((16 * high.to_digit(16)? + low.to_digit(16)?) as u8);
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use tidelog_protocol::batch::{builder::BatchBuilder, record_iterator::Records};

    use super::*;
    use crate::{Formats, decode_each};

    const ORDER: &str = r#"{"status" : "paid", "name":"M\u00fcller", "note":"say \"hi\", a b",
        "total":2.50, "id":9007199254740993, "a.b":null, "items":[{"sku":"x"},{"sku":"y"}]}"#;

    async fn is_found(value: &[u8], text: &str) -> bool {
        let mut batch = BatchBuilder::new(0);
        batch.push_with_headers(0, Some(b"customer-7"), Some(value), &[("trace", Some(b"4bf9"))]);
        let records = Records::open(&batch.entry(), 1 << 20).expect("a valid batch").keyed();
        let (records, mut is_found) = (Vec::from_iter(records.flatten()), false);
        let visit = |_, it: &DecodedRecord<'_>| is_found = Filter::new(text).matches(it);
        decode_each(None, Formats::default(), ("t", &records), visit).await;
        is_found
    }

    #[tokio::test]
    async fn every_part_of_the_shown_json_is_found() {
        let shown = json::indent(&json::canonical(ORDER.as_bytes()).unwrap());
        for line in shown.lines().chain([&*shown, &shown.replace('\n', "")]) {
            assert!(is_found(ORDER.as_bytes(), line).await, "{line}");
        }
    }

    #[tokio::test]
    async fn text_and_fields_match_whatever_the_spacing_and_the_escapes() {
        let order = ORDER.as_bytes();
        for (value, text, expected) in [
            (order, "Müller", true),
            (order, r"M\u00FCller", true),
            (order, r#"status": "paid"#, true),
            (order, r#"say "hi""#, true),
            (order, "pa id", false),
            (order, "PAID", false),
            (order, " \n", false),
            (order, "value.status=paid", true),
            (order, r#" value.name = "M\u00fcller" "#, true),
            (order, "value.status=pai", false),
            (order, "value.name=paid", false),
            (order, "value.sku=x", false),
            (order, "value.total=2.5", true),
            (order, "value.id=9007199254740992", false),
            (order, "value.a.b=null", true),
            (order, "value.items.sku=y", true),
            (order, "value.items.1.sku=y", true),
            (order, "value.items.0.sku=y", false),
            (order, "key=customer-7", true),
            (order, "key=customer", false),
            (order, "header.trace=4bf9", true),
            (order, "header.other=4bf9", false),
            (order, "4bf", true),
            (b"level=info key=a", "key=a", true),
            (b"some text \x1b[0m\r", r"\u{1b}[0m\r", true),
            (b"\xff\x00text", "ff 00", true),
            (b"\xff\x00text", "text", true),
            (b"\xff\x00text", "00 ff", false),
        ] {
            assert_eq!(is_found(value, text).await, expected, "{text}");
        }
    }

    #[tokio::test]
    async fn skipping_bytes_before_they_are_checked_changes_no_result() {
        let values: [&[u8]; 8] = [
            ORDER.as_bytes(),
            br#"{ "status" : "paid", "total" : [ 2.50 , true ], "note": "a\t\"b\" , c" }"#,
            br#"{"st\u0061tus":"p\u0061id","note":"a\/b"}"#,
            br#"{"status":"paid","total":2.50"#,
            br#"{"status":"pa id","total":"2.5"} "#,
            b"status: paid, a/b\r",
            b"\0\xff{\"status\":\"paid\"}",
            b"[ ]",
        ];
        let searches = r#"paid|"status":"paid"|status": "paid|:[2.50,true]|[]|a/b|a\/b|a\t\"b|b\r|
            "b" , c|00 ff|value.status=paid|value.status!=paid|value.total=2.5|value.total=true|
            value.note=a/b|value.note="a\t\"b\" , c"|value.total>1|value.status=pa id"#;
        let mut batch = BatchBuilder::new(0);
        values.iter().for_each(|value| batch.push(0, None, Some(value)));
        let records =
            Vec::from_iter(Records::open(&batch.entry(), 1 << 20).unwrap().keyed().flatten());
        for search in searches.split('|').map(str::trim_start) {
            let (filter, mut found) = (Filter::new(search), 0);
            decode_each(None, Formats::default(), ("t", &records), |index, record| {
                let is_match = filter.matches(record);
                record.value.as_ref().unwrap().content();
                assert_eq!(is_match, filter.matches(record), "{search} in value {index}");
                found += usize::from(is_match);
            })
            .await;
            assert!(found > 0, "{search}");
        }
    }

    #[tokio::test]
    async fn numbers_and_times_compare_by_their_value_and_other_strings_as_text() {
        let value = br#"{"total":"12.50","n":1e2,"zip":"01234","status":"paid","none":null,
            "at":"2026-12-22T12:00:01.250Z","tags":["a"],"customer":{}}"#;
        let found = "total=12.5 total==12.500 total>5 total<=12.5 n=100 n>99.9 zip=01234 \
            status==paid status='paid' status!=new status>new none!=a customer!=null tags!=null \
            at>2026-12-22T12:00:01Z at=2026-12-22T13:00:01.25+01:00 at>=2026-12-22 \
            at>2026-12-22T13:00+01:00";
        let not_found = "total='12.5' total>12.5 total!=12.5 n<100 zip=1234 status!=paid status>5 \
            none!=null none<1 absent!=a tags!=a at<2026-12-22T12:00:01Z";
        for (conditions, expected) in [(found, true), (not_found, false)] {
            for text in conditions.split(' ').map(|it| format!("value.{it}")) {
                assert_eq!(is_found(value, &text).await, expected, "{text}");
                assert_eq!(Filter::new(&text).mistake(), None);
            }
        }
    }

    #[test]
    fn what_only_looks_like_a_condition_gets_a_message() {
        for (text, expected) in [
            ("value.status~paid", "the operators are"),
            ("value.status =~ paid", "the operators are"),
            ("value.status<>new", "the operators are"),
            ("value.status: paid", "the operators are"),
            ("value.status LIKE pa%", "the operators are"),
            ("value.items[0].sku=a", "only names, indexes and dots"),
            ("value.a=1 AND value.b=2", "one condition"),
            ("value.a='x'||value.b='y'", "one condition"),
            ("value.a=1,value.b>2", "one condition"),
            ("status=paid", "write value.status=paid"),
            ("$.total > 5", "write value.total > 5"),
            ("value.genre=rock and roll", ""),
            ("value.sign='<>'", ""),
            ("key=YQ==", ""),
            ("value.serializer", ""),
            ("value is missing", ""),
            ("<b>", ""),
        ] {
            let filter = Filter::new(text);
            let message = filter.mistake().or(filter.suggestion()).unwrap_or_default();
            let is_right = message.contains(expected) && message.is_empty() == expected.is_empty();
            assert!(is_right, "{text}: {message}");
        }
    }
}
