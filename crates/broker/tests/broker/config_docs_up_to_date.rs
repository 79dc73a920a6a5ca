//! Keeps `docs/configuration.md` in step with the tables that settings are read by.

use std::{env, fs, path::Path};

use tidelog_broker::config::config_doc;

const REGENERATE: &str =
    "TIDELOG_REGENERATE=1 cargo test -p tidelog-broker --test broker config_docs";

#[test]
fn the_documentation_lists_every_setting() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/configuration.md");
    let document = fs::read_to_string(&path).expect("docs/configuration.md is readable");
    let expected = with_part(&document, "common", &config_doc::common_table());
    let expected = with_part(&expected, "generated", &config_doc::tables());
    if env::var_os("TIDELOG_REGENERATE").is_some() {
        fs::write(&path, expected).expect("docs/configuration.md is writable");
        return;
    }
    assert!(document == expected, "docs/configuration.md is stale; run\n    {REGENERATE}");
}

/// Replaces the text between the two comments with this name.
fn with_part(document: &str, name: &str, part: &str) -> String {
    let [begin, end] = ["begin", "end"].map(|edge| format!("<!-- {name}: {edge} -->\n"));
    let (head, rest) = document.split_once(&begin).expect("the generated part begins");
    let (_, tail) = rest.split_once(&end).expect("the generated part ends");
    [head, &begin, part, &end, tail].concat()
}
