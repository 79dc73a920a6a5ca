//! Prints a finished report and writes it to the requested files.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, Result};

use crate::{
    args::OutputArgs,
    report::{Report, report_command::draw},
};

/// Checks before the run that the output files are writable. Leaves no new file behind, because a
/// failed run has no report.
///
/// # Errors
/// The error names the file and the I/O error.
pub(crate) fn check(files: &[&Option<PathBuf>]) -> Result<()> {
    files.iter().copied().flatten().try_for_each(|path| {
        let existed = path.exists();
        let opened = fs::OpenOptions::new().create(true).append(true).open(path);
        let removed = opened.and_then(|_| if existed { Ok(()) } else { fs::remove_file(path) });
        removed.with_context(|| format!("cannot write {}", path.display()))
    })
}

/// Prints a report and writes the requested files. The exit code is 0 only if the report has no
/// errors or inconsistencies.
///
/// # Errors
/// When standard output is closed, or a file cannot be written.
pub(crate) fn finish(report: &Report, args: &OutputArgs) -> Result<ExitCode> {
    io::stdout().write_all(report.to_text().as_bytes())?;
    if let Some(path) = &args.report {
        write_json(report, path)?;
    }
    draw(std::slice::from_ref(report), args.html.as_deref(), args.svg.as_deref())?;
    Ok(if report.is_clean() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn write_json(report: &Report, path: &Path) -> Result<()> {
    let json = serde_json::to_string_pretty(report)?;
    fs::write(path, json + "\n").with_context(|| format!("cannot write {}", path.display()))
}
