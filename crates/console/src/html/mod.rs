//! The building blocks of pages. They render JSON, and show a missing value as unknown.

pub(crate) mod charts;
pub(crate) mod forms;
pub(crate) mod layout;
pub(crate) mod table;
pub(crate) mod text;

use serde_json::Value;

/// Returns the items of an array, and none for any other value.
pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a string's text, and an empty one for any other value.
pub(crate) fn string(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
