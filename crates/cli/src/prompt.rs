//! The confirmation that a command needs before it changes the cluster.

use std::io::{self, IsTerminal as _};

use clap::Args;
use dialoguer::{Confirm, Error, console::Term};
use tidelog_admin::{
    command_error::{Exit, Failure},
    text::printable,
};

use crate::output::note;

/// The flags of a command that previews a change before it makes it.
#[derive(Debug, Clone, Copy, Args)]
pub struct ChangeArgs {
    /// Show the preview and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Don't ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

impl ChangeArgs {
    /// Returns whether to make the change that was just previewed: false for `--dry-run`.
    ///
    /// # Errors
    /// As [`confirm`].
    pub(crate) fn should_apply(self, question: &str) -> Result<bool, Failure> {
        if self.dry_run {
            note("dry run: nothing was changed");
            return Ok(false);
        }
        if !self.yes {
            confirm(question, "nothing was changed")?;
        }
        Ok(true)
    }
}

/// Asks the user for confirmation. Scripts pass `--yes` instead.
///
/// # Errors
/// Fails if the user declines or there is no terminal. `unchanged` becomes the error message.
pub(crate) fn confirm(question: &str, unchanged: &str) -> Result<(), Failure> {
    if !(io::stdin().is_terminal() && io::stderr().is_terminal()) {
        return Err(Failure::new(
            Exit::Usage,
            format!("{unchanged}: there is no terminal for the confirmation prompt"),
        )
        .tip("--yes skips the confirmation"));
    }
    let confirmed = Confirm::new().with_prompt(printable(question)).default(false).interact_opt();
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
