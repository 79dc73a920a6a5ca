//! The confirmation prompt shown before an irreversible change.

use std::io::{self, IsTerminal as _};

use dialoguer::{Confirm, Error, console::Term};

use crate::{
    command_error::{Exit, Failure},
    output::note,
};

/// Asks the user for confirmation. Scripts pass `--yes` instead.
///
/// # Errors
/// Fails if the user declines or there is no terminal. `unchanged` becomes the error message.
pub(crate) fn confirm(question: &str, unchanged: &str) -> Result<(), Failure> {
    if !(io::stdin().is_terminal() && io::stderr().is_terminal()) {
        return Err(Failure::new(
            Exit::Usage,
            format!("{unchanged}: there is no terminal to ask on"),
        )
        .tip("--yes skips the question"));
    }
    let confirmed = Confirm::new().with_prompt(question).default(false).interact_opt();
    match confirmed {
        Ok(Some(true)) => Ok(()),
        Ok(_) => Err(Failure::new(Exit::Failed, unchanged)),
        Err(Error::IO(error)) if error.kind() == io::ErrorKind::Interrupted => {
            // The prompt hid the cursor and left the line unfinished.
            let _ = Term::stderr().show_cursor();
            note("");
            Err(Failure::Silent(Exit::Interrupted))
        }
        Err(error) => Err(Failure::new(Exit::Failed, format!("{unchanged}: {error}"))),
    }
}
