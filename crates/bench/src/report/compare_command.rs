//! `tidelog bench compare`: prints how a report differs from a baseline, and fails on a regression.

use std::{
    io::{self, Write},
    path::PathBuf,
    process::ExitCode,
};

use anyhow::Result;
use clap::Args;

use super::{Report, comparison::Comparison};

/// The exit code for reports that cannot be compared.
const INCOMPARABLE: u8 = 2;

/// The arguments of `tidelog bench compare`.
#[derive(Debug, Clone, Args)]
pub struct CompareArgs {
    /// The baseline JSON report, written by --report
    #[arg(value_name = "BASE.json")]
    pub base: PathBuf,
    /// The JSON report to compare with the baseline
    #[arg(value_name = "NEW.json")]
    pub new: PathBuf,
    /// Exit with 1 if a figure is worse by more than this, such as 10%, and not by chance
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    pub fail_over: Option<f64>,
}

/// Prints how the new report differs from the baseline. Exits with 1 if a regression exceeds the
/// limit, and with 2 if the reports cannot be compared.
///
/// # Errors
/// When standard output is closed.
pub fn run(args: &CompareArgs) -> Result<ExitCode> {
    let read = || Ok((Report::read(&args.base)?, Report::read(&args.new)?));
    let compared = read().and_then(|(base, new)| Comparison::of(&base, &new));
    let comparison = match compared {
        Ok(comparison) => comparison,
        Err(error) => {
            writeln!(io::stderr(), "cannot compare: {error:#}")?;
            return Ok(ExitCode::from(INCOMPARABLE));
        }
    };
    io::stdout().write_all(comparison.to_text(args.fail_over).as_bytes())?;
    let failed = args.fail_over.is_some_and(|limit| comparison.fails(limit));
    Ok(if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Parses `10%` or `10` as 0.1.
fn parse_percent(text: &str) -> Result<f64, String> {
    let number = text.strip_suffix('%').unwrap_or(text).trim().parse::<f64>();
    let percent = number.ok().filter(|percent| percent.is_finite() && *percent >= 0.0);
    let percent = percent.ok_or_else(|| format!("{text:?}: expected a percentage such as 10%"))?;
    Ok(percent / 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_a_percentage() {
        for (text, share) in [("10%", 0.1), ("2.5", 0.025), ("0%", 0.0)] {
            assert_eq!(parse_percent(text), Ok(share), "{text}");
        }
        for text in ["", "%", "-1%", "ten", "inf"] {
            assert!(parse_percent(text).is_err(), "{text}");
        }
    }
}
