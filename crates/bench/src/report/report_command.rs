//! `tidelog bench report`: renders saved reports as text, HTML or SVG.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, Result};
use clap::Args;

use super::{Report, page, picture, read_all, side_by_side};

/// The arguments of `tidelog bench report`.
#[derive(Debug, Clone, Args)]
pub struct ReportArgs {
    /// Reports that --report wrote. Several are shown side by side, with their labels
    #[arg(required = true, value_name = "FILE.json")]
    pub files: Vec<PathBuf>,
    /// Write an HTML page with charts to this file
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// Write an SVG chart to this file
    #[arg(long, value_name = "FILE")]
    pub svg: Option<PathBuf>,
}

/// Prints the reports, and writes the HTML and SVG files if requested.
///
/// # Errors
/// When a report cannot be read or a file not be written.
pub fn run(args: &ReportArgs) -> Result<ExitCode> {
    let reports = read_all(&args.files)?;
    let text = match reports.as_slice() {
        [report] => report.to_text(),
        several => side_by_side(several),
    };
    io::stdout().write_all(text.as_bytes())?;
    draw(&reports, args.html.as_deref(), args.svg.as_deref())?;
    Ok(ExitCode::SUCCESS)
}

/// Writes the HTML page and the SVG image to the paths that are given.
///
/// # Errors
/// When a report is damaged or a file cannot be written.
pub fn draw(reports: &[Report], html: Option<&Path>, svg: Option<&Path>) -> Result<()> {
    let write = |path: &Path, text: String| {
        fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
    };
    if let Some(path) = html {
        write(path, page(reports)?)?;
    }
    if let Some(path) = svg {
        write(path, picture(reports))?;
    }
    Ok(())
}
