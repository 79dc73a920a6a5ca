//! Collects a command's previews for `-o json`, and prints them as one object when it ends.
//!
//! Meanwhile the command's text goes to standard error, where the user reads it before a prompt.

use std::sync::Mutex;

use serde_json::{Value, json};
use tidelog_admin::command_error::Failure;
use tidelog_base::lock;

use crate::{common_args::Output, output, prompt::ChangeArgs};

/// The object so far. A process runs one command.
static PREVIEW: Mutex<Option<Value>> = Mutex::new(None);

/// Runs a command that previews a change. `lists` names the fields that are empty if nothing would
/// change. A command that fails before its preview prints no JSON.
pub(crate) async fn run(
    (format, change): (Output, ChangeArgs),
    lists: &[&str],
    command: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    if format == Output::Table {
        return command.await;
    }
    let mut empty = json!({ "dry_run": change.dry_run });
    lists.iter().for_each(|name| empty[name] = json!([]));
    *lock(&PREVIEW) = Some(empty.clone());
    let result = command.await;
    let preview = lock(&PREVIEW).take();
    match preview {
        Some(preview) if result.is_ok() || preview != empty => result.and(output::json(&preview)),
        _ => result,
    }
}

/// Adds the fields of an object to the preview, if there is one.
pub(crate) fn add(fields: impl FnOnce() -> Value) {
    if let Some(Value::Object(preview)) = &mut *lock(&PREVIEW)
        && let Value::Object(fields) = fields()
    {
        preview.extend(fields);
    }
}

/// Returns whether standard output is reserved for a preview.
pub(crate) fn is_collecting() -> bool {
    lock(&PREVIEW).is_some()
}
