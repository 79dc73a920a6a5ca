//! Prints the preview of a change of settings.

use tidelog_admin::{
    command_error::{Exit, Failure},
    config::preview::{Preview, Row},
    text::{SHOWN_MAX, abbreviated_list, printable},
};

use crate::{
    connection_flags::for_this_cluster,
    output::{self, Align, format_table},
};

fn show_names(names: &[String]) -> String {
    match abbreviated_list(names) {
        list if names.len() > SHOWN_MAX => format!("{list} ({} in all)", names.len()),
        list => list,
    }
}

/// Prints the table to standard output, and the warnings to standard error.
pub(crate) fn print_preview(preview: &Preview) -> Result<(), Failure> {
    if !preview.rows.is_empty() {
        let columns = ["setting", "old", "new", preview.kind].map(|name| (name, Align::Left));
        let row = |(row, names): (&Row, &Vec<String>)| {
            let Row { key, old_readable, new_readable, .. } = row.clone();
            vec![key, old_readable, new_readable, show_names(names)]
        };
        output::text(&format_table(&columns, preview.rows.iter().map(row)))?;
    }
    for (warning, names) in preview.warnings() {
        let warning = for_this_cluster(warning.clone());
        let kind = format!("{}{}", preview.kind, if names.len() == 1 { "" } else { "s" });
        output::note(&printable(&format!("warning: {kind} {}: {warning}", show_names(names))));
    }
    Ok(())
}

/// Returns the refusal of a confirmed change whose preview no longer holds.
pub(crate) fn stale_preview(what: &str) -> Failure {
    let why = format!("did not change {what}: the cluster has changed since the preview");
    Failure::new(Exit::Failed, why).tip("run the command again for a new preview")
}
