//! Repeats a check until it passes, for `--wait`.

use std::time::{Duration, Instant};

use clap::Args;
use tidelog_admin::{
    command_error::{Exit, Failure},
    text::printable,
};
use tokio::time::sleep;

use crate::output::note;

/// The delay between two checks.
const INTERVAL: Duration = Duration::from_millis(500);

/// The flag of a command that can wait for its check to pass.
#[derive(Debug, Clone, Copy, Args)]
pub struct WaitArgs {
    /// Repeat the check until it passes, for at most DURATION (10m by default)
    #[arg(
        long,
        value_name = "DURATION",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "10m",
        value_parser = tidelog_base::parse_duration
    )]
    pub wait: Option<Duration>,
}

impl WaitArgs {
    /// Runs `check` until `waits_for` returns no reason to wait or the time is up, and returns the
    /// last result. Without `--wait`, it runs once. An unreachable cluster is a reason to wait.
    pub(crate) async fn until<T>(
        self,
        mut check: impl AsyncFnMut() -> Result<T, Failure>,
        waits_for: impl Fn(&T) -> Option<String>,
    ) -> Result<T, Failure> {
        let (start, mut noted) = (Instant::now(), String::new());
        loop {
            let result = check().await;
            let reason = match &result {
                Ok(value) => waits_for(value),
                Err(Failure::Message { exit: Exit::Unavailable, message, .. }) => {
                    Some(message.clone())
                }
                Err(_) => None,
            };
            let has_time = start.elapsed() < self.wait.unwrap_or_default();
            let Some(reason) = reason.filter(|_| has_time) else { return result };
            if reason != noted {
                note(&format!("waiting: {}", printable(&reason)));
                noted = reason;
            }
            sleep(INTERVAL).await;
        }
    }
}
