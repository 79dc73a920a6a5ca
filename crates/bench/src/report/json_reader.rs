//! Reads reports from JSON files, with a clear error for a file that is not a valid report.

use std::{fs::File, io, path::Path};

use anyhow::{Context, Result, anyhow, bail};
use serde::Deserialize;
use tidelog_security::text_file::as_utf8;

use super::{Report, SCHEMA};

/// The version field that reports of every schema have.
#[derive(Deserialize)]
struct Versioned {
    schema: Option<u32>,
}

impl Report {
    /// Reads a JSON file written by `--report`.
    ///
    /// # Errors
    /// When the file is unreadable, corrupt, not a report, or of another schema version.
    pub fn read(path: &Path) -> Result<Report> {
        let name = path.display();
        let text = File::open(path)
            .map(as_utf8)
            .and_then(io::read_to_string)
            .with_context(|| format!("cannot read {name}"))?;
        Report::parse(&text).with_context(|| format!("{name} cannot be used"))
    }

    fn parse(text: &str) -> Result<Report> {
        let versioned: Versioned = serde_json::from_str(text)
            .map_err(|_| anyhow!("the file is not a report, or is truncated"))?;
        match versioned.schema {
            None => bail!("the file is not a report of this tool: it has no `schema` field"),
            Some(schema) if schema != SCHEMA => bail!(
                "the report has schema {schema} and this version reads schema {SCHEMA}: measure \
                 again, or use the version that wrote it"
            ),
            Some(_) => Report::parse_known(text).context("it is damaged"),
        }
    }

    fn parse_known(text: &str) -> Result<Report> {
        let report: Report = serde_json::from_str(text).map_err(|error| {
            let error = error.to_string();
            // Drop the line and column from the message: reports are not edited by hand.
            anyhow!(error.split(" at line ").next().unwrap_or_default().to_owned())
        })?;
        let mut measured = report.runs.iter().flat_map(|run| run.operations.values());
        measured.try_for_each(|measured| measured.latencies().map(drop))?;
        Ok(report)
    }
}

/// Reads several reports and makes their names unique, by appending the file name to any name that
/// is shared.
///
/// # Errors
/// When any report cannot be read.
pub fn read_all(paths: &[impl AsRef<Path>]) -> Result<Vec<Report>> {
    let reports: Vec<Report> =
        paths.iter().map(|path| Report::read(path.as_ref())).collect::<Result<_>>()?;
    let label = |(report, path): (&Report, &_)| {
        let (name, path): (&str, &Path) = (report.name(), AsRef::as_ref(path));
        let shared = reports.iter().filter(|other| other.name() == name).count() > 1;
        let file = path.file_stem().unwrap_or_default().to_string_lossy();
        if shared { format!("{name} ({file})") } else { name.to_owned() }
    };
    let labels: Vec<String> = reports.iter().zip(paths).map(label).collect();
    Ok(reports.into_iter().zip(labels).map(|(report, label)| Report { label, ..report }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{Machine, Operation, OperationResult, Run};

    #[test]
    fn an_invalid_report_file_is_rejected_with_the_reason() {
        let older = format!("the report has schema 1 and this version reads schema {SCHEMA}: ");
        let cases = [
            ("", "the file is not a report, or is truncated"),
            ("{\"schema\": 2, \"label\"", "the file is not a report, or is truncated"),
            ("{\"runs\": []}", "the file is not a report of this tool: it has no `schema` field"),
            ("{\"schema\": 1}", &older),
            ("{\"schema\": 2}", "it is damaged: missing field `label`"),
        ];
        for (text, expected) in cases {
            let refused = format!("{:#}", Report::parse(text).expect_err(text));
            assert!(!refused.contains(" at line "), "{refused}");
            assert!(refused.starts_with(expected), "{text}: {refused}");
        }
    }

    #[test]
    fn an_undecodable_histogram_is_reported_as_corruption() {
        let broken = OperationResult { histogram: "AAAA".to_owned(), ..OperationResult::default() };
        let operations = [(Operation::Produce, broken)].into();
        let report = Report {
            schema: SCHEMA,
            label: String::new(),
            storage: None,
            version: String::new(),
            started_ms: 0,
            settings: [].into(),
            machine: Machine::default(),
            features: [].into(),
            runs: vec![Run { operations, ..Run::default() }],
        };
        let refused = Report::parse(&serde_json::to_string(&report).unwrap()).unwrap_err();
        let refused = format!("{refused:#}");
        assert!(refused.starts_with("it is damaged: a damaged histogram: "), "{refused}");
    }
}
