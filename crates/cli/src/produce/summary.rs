//! Formats how many records `produce` has written to each partition.

use tidelog_admin::{
    produce::report::{Produced, ProducedPartition},
    text::{NONE, count},
};

use crate::output::{Align, format_table};

/// Formats the report as one line, plus a table if several partitions were written.
pub(super) fn to_text(Produced { topic, records, partitions }: &Produced) -> String {
    if *records == 0 {
        return format!("nothing was written to {topic}\n");
    }
    let are = if *records == 1 { "is" } else { "are" };
    let mut text = format!("{} {are} in {topic}", count(*records, "record"));
    if let [only] = partitions[..] {
        text += &format!(": partition {}", only.partition);
        text += &match only.first_offset.zip(only.last_offset) {
            Some((first, last)) if first == last => format!(", offset {first}"),
            Some((first, last)) => format!(", offsets {first} to {last}"),
            None => String::new(),
        };
        return text + "\n";
    }
    text += "\n";
    let columns = [
        ("partition", Align::Right),
        ("records", Align::Right),
        ("first offset", Align::Right),
        ("last offset", Align::Right),
    ];
    let row = |written: &ProducedPartition| {
        let offsets = [written.first_offset, written.last_offset];
        let [first, last] = offsets.map(|it| it.map_or(NONE.to_owned(), |it| it.to_string()));
        vec![written.partition.to_string(), written.records.to_string(), first, last]
    };
    text + &format_table(&columns, partitions.iter().map(row))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tidelog_admin::produce::report::Written;

    use super::*;

    #[test]
    fn the_report_shows_the_records_per_partition() {
        let mut written = BTreeMap::new();
        assert_eq!(to_text(&Produced::new("t", &written)), "nothing was written to t\n");
        written.entry(2).or_insert(Written::default()).add(7, 1);
        assert_eq!(
            to_text(&Produced::new("t", &written)),
            "1 record is in t: partition 2, offset 7\n"
        );
        written.entry(2).or_insert(Written::default()).add(10, 3);
        assert_eq!(
            to_text(&Produced::new("t", &written)),
            "4 records are in t: partition 2, offsets 7 to 12\n"
        );
        written.entry(3).or_insert(Written::default()).add(-1, 1);
        let table = "PARTITION  RECORDS  FIRST OFFSET  LAST OFFSET\n        \
                     2        4             7           12\n        \
                     3        1             -            -\n";
        assert_eq!(to_text(&Produced::new("t", &written)), format!("5 records are in t\n{table}"));
    }
}
