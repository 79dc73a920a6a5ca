//! Prints a command's preview for `-o json`, as one object when the command ends.
//!
//! Meanwhile the command's text goes to standard error, where the user reads it before a prompt.

use std::sync::atomic::{AtomicBool, Ordering};

use serde::Serialize;
use tidelog_admin::{command_error::Failure, text::format_json};

use crate::{common_args::Output, output, prompt::ChangeArgs};

/// Whether standard output is reserved for a preview. A process runs one command.
static IS_COLLECTING: AtomicBool = AtomicBool::new(false);

#[derive(Serialize)]
struct Previewed<P> {
    dry_run: bool,
    #[serde(flatten)]
    preview: P,
}

/// Runs a command that fills in its preview. The default preview says that nothing would change;
/// `None` has no keys. A command that fails before it has filled in anything prints no JSON.
pub(crate) async fn run<P: Serialize + Default>(
    (format, change): (Output, ChangeArgs),
    command: impl AsyncFnOnce(&mut P) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut preview = P::default();
    IS_COLLECTING.store(format == Output::Json, Ordering::Relaxed);
    let result = command(&mut preview).await;
    IS_COLLECTING.store(false, Ordering::Relaxed);
    if format == Output::Table {
        return result;
    }
    let as_json = |preview| format_json(&Previewed { dry_run: change.dry_run, preview });
    let json = as_json(preview);
    if result.is_err() && json == as_json(P::default()) {
        return result;
    }
    result.and(output::text(&json))
}

/// Returns whether standard output is reserved for a preview.
pub(crate) fn is_collecting() -> bool {
    IS_COLLECTING.load(Ordering::Relaxed)
}
